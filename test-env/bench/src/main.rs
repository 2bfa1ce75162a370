//! Nanoseconds per rejected packet: onemac's rules beside the bare drop, XDP and the older recipes.
//!
//! One run, one device, one injector; every contender in turn, round after round: a ratio is the median of the rounds'
//! ratios, so that a machine that is slower for a while slows both sides. A figure is the processor time of the single thread.
//! Only rejected clients are timed: a witness behind each contender's rules first shows which clients it rejects.
//! docs/figures.md has the results.

mod bpf;
mod contender;
mod frame;
mod lab;
mod measure;
mod product;
mod report;
mod xdp;

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Result, ensure};
use clap::Parser;
use onemac_testkit::{progress, say};

use crate::bpf::Refused;
use crate::contender::Contender;
use crate::frame::Transport;
use crate::lab::Lab;
use crate::measure::Effort;

/// Command-line arguments.
#[derive(Parser, Debug)]
#[command(
    name = "reject",
    about = "Measures the nanoseconds per rejected packet and checks them against the targets"
)]
struct Args {
    /// Print the results as JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Smoke test: few frames, no targets checked.
    #[arg(long)]
    quick: bool,
    /// Rounds per ruleset.
    #[arg(long, default_value_t = 31)]
    rounds: usize,
    /// Frames per round.
    #[arg(long, default_value_t = 100_000)]
    frames: u32,
    /// Frames passed to the network stack at once, as in one NAPI poll; at most 256.
    #[arg(long, default_value_t = 64)]
    batch: u32,
    /// Transport protocol of the frames.
    #[arg(long, value_enum, default_value = "udp")]
    transport: Transport,
    /// CPU to run on (default: the last one).
    #[arg(long)]
    core: Option<usize>,
    /// The iptables variant for the older recipes: nft (Debian's own) or legacy.
    #[arg(long, default_value = "nft", value_parser = ["nft", "legacy"])]
    iptables: String,
    /// Measure the emulation of xt_cluster, as on a kernel that lacks it.
    #[arg(long)]
    emulate_xt_cluster: bool,
    /// Measure the cost of connection tracking for accepted packets. No targets are checked.
    #[arg(long)]
    accepted: bool,
    /// Measure onemac's XDP program next to one that only drops.
    #[arg(long, conflicts_with_all = ["accepted", "tries"])]
    xdp: bool,
    /// Also measure this nft file (device "service"; it must let some of 10.0.0.0/8 pass and drop others, or with
    /// --accepted all).
    #[arg(long = "try", value_name = "FILE")]
    tries: Vec<PathBuf>,
}

/// Exit code if the measurement is impossible here, as in automake's tests.
const NOT_RUN: u8 = 77;

fn main() -> ExitCode {
    match run(&Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("reject: {error:#}");
            if error.downcast_ref::<Refused>().is_some() {
                ExitCode::from(NOT_RUN)
            } else {
                ExitCode::FAILURE
            }
        }
    }
}

/// Returns true if every promise held, or none was judged.
fn run(args: &Args) -> Result<bool> {
    ensure!((1..=256).contains(&args.batch), "--batch {}: must be 1 to 256", args.batch);
    ensure!(args.rounds > 0 && args.frames > 0, "--rounds and --frames must be at least 1");
    let _line = progress::show();
    let (rounds, frames) = if args.quick { (2, 20_000) } else { (args.rounds, args.frames) };
    let effort = Effort { rounds, frames, batch: args.batch, transport: args.transport };
    // The product prints its rules before there is a namespace: it needs none for this.
    let ours = if args.accepted || args.xdp { Vec::new() } else { contender::ours()? };
    let lab = Lab::enter()?;
    lab::pin(args.core)?;
    let (figures, promises) = if args.xdp {
        xdp::measure(&lab, effort)?
    } else if args.accepted {
        (measure::accepted(&lab, &contender::accepting(&args.tries)?, effort)?, Vec::new())
    } else {
        let mut contenders = contender::rivals(&args.iptables, args.emulate_xt_cluster)?;
        contenders.extend(ours);
        contenders.extend(contender::ours_by_port());
        for file in &args.tries {
            contenders.push(Contender::from_file(file)?);
        }
        let figures = measure::all(&lab, &contenders, effort)?;
        let promises = report::promises(&figures)?;
        (figures, promises)
    };
    let judged = !args.quick && !promises.is_empty();
    let outcome = report::Outcome { figures, promises, effort, judged };
    if args.json {
        say!("{}", outcome.json()?);
    } else {
        say!("{}", outcome.table().trim_end());
    }
    Ok(outcome.held())
}
