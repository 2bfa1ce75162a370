//! Executes a series of runs and summarises their results.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};

use onemac_core::node::{Mutation, Partition};
use onemac_decisions::defect::Defect;

use crate::clock::SimTime;
use crate::config::{Config, Router, ShareChanges};
use crate::fault::plan;
use crate::run::{Outcome, run_to_end};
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
    /// Mixed runs [with nameservers](Config::with_nameservers), whose queries are taken over early.
    Nameservers,
    /// Mixed runs of clusters [without `vips`](Config::without_vips).
    WithoutVips,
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
    /// Whether the runs have [local features](crate::config::LocalFeatures). Seeds that were pinned
    /// without them need `false`.
    pub has_local_features: bool,
    /// Whether the cluster uses `link: relay` instead of flooding.
    pub is_relay_mode: bool,
    /// Bug to give to the agents outside their cores, if any.
    pub defect: Option<Defect>,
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
            Runs::Mixed | Runs::Nameservers | Runs::WithoutVips => {
                Config::from_seed(seed, self.hosts, self.partition)
            }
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

        let mut config = Config {
            mutation: self.mutation,
            defect: self.defect,
            ..config.with_random_features()
        };
        if self.has_local_features {
            config = config.with_local_features();
        }
        if self.is_relay_mode {
            config = config.in_relay_mode();
        }

        match self.runs {
            Runs::Nameservers => config.with_nameservers(),
            Runs::WithoutVips => config.without_vips(),
            _ => config,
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

impl Summary {
    /// Returns a percentile of the recovery times, as a fraction of the bound.
    pub fn recovery_percentile(&self, percent: usize) -> f64 {
        let rank = self.healed.len() * percent / 100;
        let permille = self.healed.get(rank).or(self.healed.last());
        permille.map_or(0.0, |permille| f64::from(*permille) / 1000.0)
    }

    fn add(&mut self, config: &Config, outcome: Outcome) {
        self.runs += 1;
        self.counts.add(&outcome.counts);
        self.lasted += u128::from(outcome.lasted);
        self.excused.times += outcome.excused.times;
        self.excused.lasted += outcome.excused.lasted;

        if let Some(recovery_time) = outcome.healed {
            let permille = recovery_time * 1000 / config.recovery_bound();
            self.healed.push(permille as u32);
            self.slowest = self.slowest.max(recovery_time);
        }

        if let Some(violation) = outcome.violation {
            self.violations.push((config.seed, violation));
        }
    }
}

/// Executes all runs, periodically calling `progress` with the number of completed runs.
pub fn run_all(series: &Series, progress: impl Fn(u64) + Sync) -> Summary {
    let next_run = AtomicU64::new(0);
    let summary = Mutex::new(Summary::default());

    std::thread::scope(|scope| {
        for _ in 0..series.threads.max(1) {
            scope.spawn(|| run_worker(series, &next_run, &summary, &progress));
        }
    });

    let mut summary = summary.into_inner().unwrap_or_default();
    summary.violations.sort_by_key(|(seed, _)| *seed);
    summary.healed.sort_unstable();
    summary
}

/// Executes runs until none is left, or the series has found enough violations.
fn run_worker(
    series: &Series,
    next_run: &AtomicU64,
    summary: &Mutex<Summary>,
    progress: impl Fn(u64),
) {
    loop {
        let number = next_run.fetch_add(1, Ordering::Relaxed);
        if number >= series.seeds {
            return;
        }

        let config = series.config(series.from + number);
        let outcome = run_to_end(&config, &plan(&config), false);
        let has_failed = outcome.violation.is_some();

        let Ok(mut summary) = summary.lock() else {
            return;
        };
        summary.add(&config, outcome);
        if has_failed && summary.violations.len() >= series.max_violations {
            next_run.store(series.seeds, Ordering::Relaxed);
        }
        progress(summary.runs);
    }
}
