//! Runs four real agents for hours through maintenance operations, host failures, reloads,
//! restarts, commands and floods. No resource may leak, no query may be answered twice, and no
//! connection may break unless its host fails.
//!
//! Run it with `test-env/bench/soak`.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use onemac_test_env::Lab;
use onemac_test_env::soak::{Soak, plan};
use onemac_testkit::{progress, say};

/// Runs four hosts through random operations, failures and floods, and fails on resource leaks,
/// duplicate replies or broken connections.
#[derive(Args)]
pub struct Options {
    /// Duration in minutes.
    #[arg(long, value_name = "N", default_value_t = 120)]
    minutes: u64,
    /// Run for 45 seconds only.
    #[arg(long)]
    quick: bool,
    /// Seed for all random choices.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// CPU limit for the whole run, in percent of one CPU.
    #[arg(
        long,
        value_name = "PERCENT",
        default_value_t = 18,
        default_value_if("quick", "true", "100")
    )]
    cpu: u32,
    /// Print each event.
    #[arg(long)]
    verbose: bool,
}

pub fn run(options: Options) -> Result<ExitCode> {
    let _line = progress::show();
    let (whole, period) = match options.quick {
        true => (Duration::from_secs(45), Duration::from_secs(15)),
        false => (Duration::from_mins(options.minutes), Duration::from_mins(5)),
    };
    let lab = Lab::build(&plan())?;
    let mut soak = Soak::start(
        &lab,
        options.seed,
        f64::from(options.cpu) / 100.0,
        options.verbose,
    )?;
    while let Some(left) = whole
        .checked_sub(soak.elapsed())
        .filter(|left| !left.is_zero())
    {
        soak.run_period(period.min(left))?;
    }
    let (done, failures) = soak.finish();
    let done: Vec<String> = done
        .iter()
        .map(|(what, times)| format!("{what} {times}"))
        .collect();
    say!("Events: {}", done.join(", "));
    for failure in &failures {
        eprintln!("Failed: {failure}");
    }
    if failures.is_empty() {
        say!("No resource leaks, duplicate replies or unexpectedly broken connections.");
        return Ok(ExitCode::SUCCESS);
    }
    Ok(ExitCode::FAILURE)
}
