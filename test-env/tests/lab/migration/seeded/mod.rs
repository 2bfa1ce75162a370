//! Draws a keepalived.conf and everyday events from a seed, and plays them on a pair under keepalived
//! and on the imported pair. After each event, it compares who answers, how long clients have waited,
//! the interfaces that show the VIP, and the scripts that each host has started. [`differences`] lists
//! what may differ.
//!
//! `ONEMAC_MIGRATION_SEEDS` replaces every test's seed with another, such as `17`, or with a range,
//! such as `1-16`. A seed gives the same config and events on every machine.

mod clients;
mod comparison;
mod config;
mod differences;
mod event;
mod node;
mod outcome;
mod pair;
mod scripts;
mod starvation;

use std::thread;

use anyhow::{Result, ensure};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::seeds_from_env;

use self::comparison::Scenario;

const SEEDS: &str = "ONEMAC_MIGRATION_SEEDS";
/// How many seeds of a range run at a time. Each has two labs, which mostly wait.
const PARALLEL_SEEDS: usize = 4;

macro_rules! tests {
    ($($name:ident = $seed:expr),*) => {
        $(
            #[test]
            #[ignore = "needs root"]
            fn $name() -> anyhow::Result<()> {
                super::try_seeds($seed)
            }
        )*
    };
}

/// The seeds that CI runs.
const FIXED_SEEDS: [u64; 4] = [3, 4, 9, 32];

mod fixed {
    use super::FIXED_SEEDS;

    tests! { first = FIXED_SEEDS[0], second = FIXED_SEEDS[1], third = FIXED_SEEDS[2], fourth = FIXED_SEEDS[3] }
}

mod more {
    tests! {
        seed_11 = 11, seed_12 = 12, seed_13 = 13, seed_14 = 14, seed_15 = 15, seed_16 = 16,
        seed_17 = 17, seed_18 = 18, seed_19 = 19, seed_20 = 20, seed_21 = 21, seed_22 = 22
    }
}

/// A change to the draws gives the seeds other scenarios.
#[test]
fn fixed_seeds_have_every_action_and_pace() {
    use self::config::Pace::{Hung, Quick, Slow};
    use self::event::Action::{Boot, Fail, PowerCut, Recover, Reload, Restart, Stop};

    let scenarios = FIXED_SEEDS.map(Scenario::draw);

    // Only the import of a pair with a check has `addresses`.
    assert!(scenarios.iter().any(|it| !it.config.checks.is_empty()));
    for pace in [Quick, Slow, Hung] {
        let mut notifiers = scenarios.iter().flat_map(|it| &it.config.notifiers);
        assert!(notifiers.any(|it| it.pace == pace), "{pace:?}");
    }
    for action in [Fail(0), Recover(0), PowerCut, Boot, Stop, Restart, Reload] {
        let mut events = scenarios.iter().flat_map(|it| &it.events);
        assert!(events.any(|it| it.action == action), "{action:?}");
    }
}

fn try_seeds(default: u64) -> Result<()> {
    let seeds: Vec<u64> = seeds_from_env(SEEDS, default..=default)?.collect();

    let mut failed = Vec::new();
    for batch in seeds.chunks(PARALLEL_SEEDS) {
        thread::scope(|scope| {
            let start = |&seed| (seed, scope.spawn(move || passes(seed)));
            let runs: Vec<_> = batch.iter().map(start).collect();
            for (seed, run) in runs {
                if !run.join().unwrap_or(false) {
                    failed.push(seed);
                }
            }
        });
    }

    ensure!(failed.is_empty(), "these seeds failed: {failed:?}");
    Ok(())
}

fn passes(seed: u64) -> bool {
    let scenario = Scenario::draw(seed);
    let result = retry_on_disturbance(|| scenario.compare());
    match &result {
        Ok(description) => println!("{SEEDS}={seed} passed with\n{description}"),
        Err(error) => eprintln!("{SEEDS}={seed} failed with\n{error:?}\n"),
    }
    result.is_ok()
}
