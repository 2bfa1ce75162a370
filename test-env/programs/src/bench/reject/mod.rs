//! Measures the cost per rejected packet of onemac's rules, compared with a bare drop rule, XDP and
//! the older recipes.
//!
//! All contenders use the same interface and injector, and take turns over many rounds within a
//! single run. Each reported ratio is the median of the per-round ratios, so a temporary slowdown
//! of the machine affects both sides equally. Costs are in nanoseconds of CPU time on a single
//! thread. Only rejected clients are timed. They are identified beforehand by an observer chain
//! placed after each contender's rules.

mod bpf;
mod contender;
mod frame;
mod injector;
mod lab;
mod measure;
mod product;
mod report;
mod tap;
mod xdp;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use clap::Args;
use onemac_testkit::{progress, say};

use self::contender::Contender;
use self::frame::Transport;
use self::lab::Lab;
use self::measure::RunParams;

/// Measures the nanoseconds per rejected packet and compares them with the targets.
#[derive(Args)]
pub struct Options {
    /// Print the results as JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Run a smoke test with few frames.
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
    /// The iptables variant for the older recipes: nft (Debian's default) or legacy.
    #[arg(long, default_value = "nft", value_parser = ["nft", "legacy"])]
    iptables: String,
    /// Measure the emulation of xt_cluster, as on a kernel that lacks it.
    #[arg(long)]
    emulate_xt_cluster: bool,
    /// Measure the cost of connection tracking for accepted packets.
    #[arg(long)]
    accepted: bool,
    /// Compare onemac's XDP program with one that drops every frame.
    #[arg(long, conflicts_with_all = ["accepted", "tries"])]
    xdp: bool,
    /// Also measure this nft file. It must use the interface "service", and must pass some clients
    /// in 10.0.0.0/8 and drop others. With --accepted, it must pass all of them.
    #[arg(long = "try", value_name = "FILE")]
    tries: Vec<PathBuf>,
}

pub fn run(args: Options) -> Result<()> {
    ensure!(
        (1..=256).contains(&args.batch),
        "--batch {}: must be 1 to 256",
        args.batch
    );
    ensure!(
        args.rounds > 0 && args.frames > 0,
        "--rounds and --frames must be at least 1"
    );
    let _line = progress::show();
    let (rounds, frames) = if args.quick {
        (2, 20_000)
    } else {
        (args.rounds, args.frames)
    };
    let effort = RunParams {
        rounds,
        frames,
        batch: args.batch,
        transport: args.transport,
    };
    // Generate onemac's rules before entering the namespace, which is not needed for this step.
    let ours = if args.accepted || args.xdp {
        Vec::new()
    } else {
        contender::onemac_contenders()?
    };
    let lab = Lab::enter()?;
    lab::pin(args.core)?;
    if lab.tap.is_some() {
        eprintln!(
            "reject: this kernel refuses live frames in BPF_PROG_RUN, so the frames are written \
             to a tap device"
        );
    }
    let (figures, targets) = if args.xdp {
        xdp::measure(&lab, effort)?
    } else if args.accepted {
        (
            measure::accepted(&lab, &contender::accepting_contenders(&args.tries)?, effort)?,
            Vec::new(),
        )
    } else {
        let mut contenders =
            contender::baseline_contenders(&args.iptables, args.emulate_xt_cluster)?;
        // With a tap device, a drop in the driver is the zero point of all other results.
        contenders.retain(|contender| lab.tap.is_none() || !contender.is_xdp());
        contenders.extend(ours);
        contenders.extend(contender::multi_service_contenders());
        for file in &args.tries {
            contenders.push(Contender::from_file(file)?);
        }
        let figures = measure::all(&lab, &contenders, effort)?;
        let targets = report::evaluate_targets(&figures)?;
        (figures, targets)
    };
    let outcome = report::Outcome {
        figures,
        targets,
        effort,
    };
    if args.json {
        say!("{}", outcome.json()?);
    } else {
        say!("{}", outcome.table().trim_end());
    }
    Ok(())
}
