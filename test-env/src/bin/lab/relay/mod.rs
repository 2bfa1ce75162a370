//! Measures what `link: relay` costs: CPU time per relayed packet, and the outage when the receiving host fails.
//!
//! Run it with `test-env/bench/relay`.

mod outage;
mod packet_cost;

use anyhow::{Result, ensure};
use clap::Args;
use onemac_testkit::progress;

/// Compares relay mode with kernel IP forwarding (CPU cost) and with `link: unicast` (failover).
#[derive(Args)]
pub struct Options {
    /// Rounds per forwarding path. 0 skips the packet cost.
    #[arg(long, value_name = "N", default_value_t = 31, default_value_if("quick", "true", "3"))]
    rounds: usize,
    /// Frames per round.
    #[arg(long, value_name = "N", default_value_t = 20_000, default_value_if("quick", "true", "2000"))]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    frames: u32,
    /// Power failures per setup. 0 skips the failover.
    #[arg(long, value_name = "N", default_value_t = 5, default_value_if("quick", "true", "1"))]
    runs: u32,
    /// Smoke test: no targets checked.
    #[arg(long)]
    quick: bool,
}

pub fn run(options: Options) -> Result<()> {
    let _line = progress::show();
    let mut missed = Vec::new();
    // The packet cost comes last, because it pins this thread to one CPU and agents started later would inherit that.
    if options.runs > 0 {
        missed.extend(outage::compare(options.runs)?);
    }
    if options.rounds > 0 {
        missed.extend(packet_cost::compare(options.rounds, options.frames as usize)?);
    }
    ensure!(options.quick || missed.is_empty(), "targets missed: {}", missed.join("; "));
    Ok(())
}
