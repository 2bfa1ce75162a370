//! Executes a series of runs and summarises their results.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use onemac_core::node::{Mutation, Partition};

use crate::clock::SimTime;
use crate::config::{Config, Router, ShareChanges};
use crate::fault::plan;
use crate::run::run_to_end;
use crate::world::{Counts, ToleratedOverlaps, Violation};

/// The kinds of runs in a series.
#[derive(Clone, Copy, Debug)]
pub enum Runs {
    /// The seed decides.
    Mixed,
    /// Only admin runs.
    Admin,
    /// Only runs whose faults never heal.
    Persistent,
    /// Only runs in which one host is frozen.
    Pauses,
    /// Mixed runs behind [`Router::RateLimited`].
    RateLimited,
    /// Mixed runs with [`ShareChanges::Random`].
    Shares,
}

/// Specifies which runs to execute.
#[derive(Clone, Debug)]
pub struct Series {
    /// First seed.
    pub from: u64,
    /// Number of seeds.
    pub seeds: u64,
    /// Number of hosts, or `None` to let the seed decide.
    pub hosts: Option<usize>,
    /// Partition policy, or `None` to let the seed decide.
    pub partition: Option<Partition>,
    /// The kinds of runs.
    pub runs: Runs,
    /// Protocol rule to disable, if any.
    pub mutation: Option<Mutation>,
    /// Number of threads.
    pub threads: usize,
    /// Number of violations after which no new runs are started.
    pub max_violations: usize,
}

impl Series {
    /// Returns the parameters of the run for a seed.
    pub fn config(&self, seed: u64) -> Config {
        let config = match self.runs {
            Runs::Mixed => Config::from_seed(seed, self.hosts, self.partition),
            Runs::RateLimited => Config {
                router: Router::RateLimited,
                ..Config::from_seed(seed, self.hosts, self.partition)
            },
            Runs::Shares => Config {
                shares: ShareChanges::Random,
                ..Config::from_seed(seed, self.hosts, self.partition)
            },
            Runs::Admin => Config::admin_from_seed(seed, self.hosts),
            Runs::Pauses => Config::pauses_from_seed(seed, self.hosts),
            Runs::Persistent => Config::persistent_from_seed(seed, self.hosts, self.partition),
        };
        Config {
            mutation: self.mutation,
            ..config
        }
    }
}

/// Results of the runs.
#[derive(Clone, Debug, Default)]
pub struct Summary {
    /// Number of runs.
    pub runs: u64,
    /// Event counters.
    pub counts: Counts,
    /// Simulated duration of all runs.
    pub lasted: u128,
    /// Split brain that was tolerated because of a partition.
    pub excused: ToleratedOverlaps,
    /// Sorted recovery times, measured from the end of the faults until every client was served, in
    /// thousandths of the bound.
    pub healed: Vec<u32>,
    /// The longest recovery time.
    pub slowest: SimTime,
    /// The most severe violation of each run that had any, sorted by seed.
    pub violations: Vec<(u64, Violation)>,
}

/// Executes all runs, periodically calling `progress` with the number of completed runs.
pub fn run_all(series: &Series, progress: impl Fn(u64) + Sync) -> Summary {
    let next = AtomicU64::new(0);
    let total = Mutex::new(Summary::default());
    let work = || {
        loop {
            let n = next.fetch_add(1, Ordering::Relaxed);
            if n >= series.seeds {
                return;
            }
            let seed = series.from + n;
            let config = series.config(seed);
            let outcome = run_to_end(&config, &plan(&config), false);
            let Ok(mut total) = total.lock() else { return };
            total.runs += 1;
            for (kind, count) in &outcome.counts.faults {
                *total.counts.faults.entry(kind.clone()).or_default() += count;
            }
            total.counts.impact_checked += outcome.counts.impact_checked;
            total.counts.datagrams += outcome.counts.datagrams;
            total.counts.router_probes += outcome.counts.router_probes;
            total.counts.lost_leases += outcome.counts.lost_leases;
            total.counts.commits += outcome.counts.commits;
            total.counts.list_requests += outcome.counts.list_requests;
            total.counts.lists += outcome.counts.lists;
            total.counts.late_lists += outcome.counts.late_lists;
            total.lasted += u128::from(outcome.lasted);
            total.excused.times += outcome.excused.times;
            total.excused.lasted += outcome.excused.lasted;
            if let Some(healed) = outcome.healed {
                total
                    .healed
                    .push((healed * 1000 / config.recovery_bound()) as u32);
                total.slowest = total.slowest.max(healed);
            }
            if let Some(violation) = outcome.violation {
                total.violations.push((seed, violation));
                if total.violations.len() >= series.max_violations {
                    next.store(series.seeds, Ordering::Relaxed);
                }
            }
            progress(total.runs);
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..series.threads.max(1) {
            scope.spawn(work);
        }
    });
    let mut total = total.into_inner().unwrap_or_default();
    total.violations.sort_by_key(|(seed, _)| *seed);
    total.healed.sort_unstable();
    total
}
