//! Measures the time until the last client of a failed host is served again, over a series of power cuts and for two
//! timing configurations.
//!
//! Run it with `test-env/bench/healing`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use onemac_test_env::dns::Prober;
use onemac_test_env::{Lab, Plan};
use onemac_testkit::{progress, say};
use serde::Serialize;

/// Number of clients per address family, and the interval between a client's queries.
const CLIENTS: u16 = 100;
const QUERY_INTERVAL: Duration = Duration::from_millis(50);

/// A timing configuration and the target for its median failover time.
struct Timing {
    heartbeat_ms: u32,
    lease_ms: u32,
    goal: Duration,
}

const TIMINGS: [Timing; 2] = [
    Timing { heartbeat_ms: 100, lease_ms: 800, goal: Duration::from_millis(1500) },
    Timing { heartbeat_ms: 50, lease_ms: 250, goal: Duration::from_millis(600) },
];

#[derive(Serialize)]
struct Measurements {
    heartbeat_ms: u32,
    lease_ms: u32,
    goal_ms: u128,
    /// Time from each power cut until the last client was served again, sorted.
    healing_ms: Vec<u128>,
    median_ms: u128,
    answered_twice: usize,
}

/// Measures failover time, from a power failure until the last client is served again. Targets: 1,500 ms with an 800 ms
/// lease, 600 ms with a 250 ms lease.
#[derive(Args)]
pub struct Options {
    /// Power failures per timing.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Measure the second failure among three hosts, instead of the first among four.
    #[arg(long)]
    second: bool,
    /// Smoke test: one run, no targets checked.
    #[arg(long)]
    quick: bool,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
}

pub fn run(options: Options) -> Result<()> {
    let Options { runs, second, quick, json } = options;
    let runs = if quick { 1 } else { runs.into() };
    let _line = progress::show();
    let mut missed = false;
    for timing in &TIMINGS {
        let figures = measure(timing, runs, second)?;
        missed |= figures.median_ms > figures.goal_ms || figures.answered_twice > 0;
        match json {
            true => say!("{}", serde_json::to_string(&figures)?),
            false => say!(
                "heartbeat {} ms, lease {} ms: failover in {} ms (median of {runs}; {} to {}), target {} ms; \
                 {} duplicate replies",
                figures.heartbeat_ms,
                figures.lease_ms,
                figures.median_ms,
                figures.healing_ms.first().copied().unwrap_or_default(),
                figures.healing_ms.last().copied().unwrap_or_default(),
                figures.goal_ms,
                figures.answered_twice
            ),
        }
    }
    if missed && runs > 1 {
        bail!("a target was missed");
    }
    Ok(())
}

/// Cuts the power of each host in turn, waiting for all hosts to serve again between cuts.
fn measure(timing: &Timing, runs: usize, second: bool) -> Result<Measurements> {
    let hosts = if second { 3 } else { 4 };
    let mut plan = Plan::hosts(hosts);
    plan.config.heartbeat = Some(format!("{}ms", timing.heartbeat_ms));
    plan.config.lease = Some(format!("{}ms", timing.lease_ms));
    let lab = Lab::start(&plan)?;
    let prober = Prober::new(lab.clients(), CLIENTS, CLIENTS);
    let (mut healing_ms, mut answered_twice) = (Vec::new(), 0);
    for run in 0..runs {
        progress::set_stage("power failure", run + 1, runs);
        let [victim, first] = [run, run + 1].map(|number| lab.host(1 + number % usize::from(hosts)));
        if second {
            first.power_off()?;
            lab.wait_settled()?;
        }
        let watch = prober.watch(QUERY_INTERVAL)?;
        // Cut the power at a different phase of the heartbeat interval in each run.
        std::thread::sleep(QUERY_INTERVAL * 6 + Duration::from_millis(7 * run as u64));
        let cut = Instant::now();
        victim.power_off()?;
        lab.wait_settled()?;
        std::thread::sleep(QUERY_INTERVAL * 10);
        let log = watch.stop()?;
        let (healed, _) = log.recovery_time(cut).context("some clients were never served again")?;
        healing_ms.push(healed.as_millis());
        answered_twice += log.duplicates().len();
        victim.power_on()?;
        if second {
            first.power_on()?;
        }
        lab.wait_settled()?;
    }
    healing_ms.sort_unstable();
    Ok(Measurements {
        heartbeat_ms: timing.heartbeat_ms,
        lease_ms: timing.lease_ms,
        goal_ms: timing.goal.as_millis(),
        median_ms: (healing_ms[(runs - 1) / 2] + healing_ms[runs / 2]) / 2,
        healing_ms,
        answered_twice,
    })
}
