//! Measures the queries that a failed nameserver loses, with onemac and with keepalived, and what
//! early takeover costs a cluster without a failed host.
//!
//! Run it with `test-env/bench/dns-failover`.

mod costs;
mod faults;
mod pair;

use std::panic::resume_unwind;
use std::path::PathBuf;
use std::thread::{self, sleep};
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use onemac_test_env::median;
use onemac_testkit::{progress, say};

use crate::target::Target;
use faults::{Fault, Site};
use pair::{Link, Setup, Victim};

/// The targets, in seconds of lost queries.
const POWER_CUT_WITH_FLOODING: f64 = 0.3;
const SERVER_CRASH: f64 = 0.2;

/// Time for the agents' first probes.
const WARM_UP: Duration = Duration::from_secs(2);
/// The runs begin at different points of this period, and thus of all heartbeats, advertisements
/// and checks.
const PHASES: Duration = Duration::from_millis(1100);

/// Measures the queries that a failed nameserver loses, and what early takeover costs.
#[derive(Args)]
pub struct Options {
    /// Runs of each fault, each with new pairs.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 3,
        default_value_if("quick", "true", "1")
    )]
    #[arg(value_parser = clap::value_parser!(u32).range(1..))]
    runs: u32,
    /// Run only these parts.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    #[arg(default_value = "faults,healthy,overload")]
    only: Vec<Part>,
    /// Also measure this onemac binary.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
    /// Smoke test: one run, and a tenth of the other durations.
    #[arg(long)]
    quick: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Part {
    Faults,
    Healthy,
    Overload,
}

/// A setup, and the seconds of queries that it has lost in each run of each of [`Fault::ALL`].
struct Row {
    setup: Setup,
    lost_s: [Vec<f64>; Fault::ALL.len()],
}

pub fn run(options: &Options) -> Result<()> {
    let _line = progress::show();
    let baseline = options.baseline.as_deref();
    let shortening = if options.quick { 10 } else { 1 };

    if options.only.contains(&Part::Faults) {
        let rows = measure_faults(options)?;
        print_table(&rows);
        for target in rows.iter().flat_map(Row::targets) {
            say!("{target}");
        }
    }
    if options.only.contains(&Part::Healthy) {
        costs::healthy(baseline, shortening)?;
    }
    if options.only.contains(&Part::Overload) {
        costs::overloaded(baseline, shortening)?;
    }
    Ok(())
}

fn setups(options: &Options) -> Vec<Setup> {
    let mut setups = Vec::new();
    for (link, victim) in [
        (Link::Flooding, Victim::Receiver),
        (Link::Relay, Victim::Other),
        (Link::Relay, Victim::Receiver),
    ] {
        let with_binary = |baseline| Setup::Onemac {
            link,
            victim,
            baseline,
        };
        setups.push(with_binary(None));
        if options.baseline.is_some() {
            setups.push(with_binary(options.baseline.clone()));
        }
    }

    setups.extend([1000, 100].map(|adverts_ms| Setup::Keepalived { adverts_ms }));
    setups
}

fn measure_faults(options: &Options) -> Result<Vec<Row>> {
    let setups = setups(options);
    let empty_row = |setup: &Setup| Row {
        setup: setup.clone(),
        lost_s: Default::default(),
    };
    let mut rows: Vec<Row> = setups.iter().map(empty_row).collect();

    for run in 0..options.runs {
        for (column, fault) in Fault::ALL.into_iter().enumerate() {
            progress::set_stage(
                &format!("{fault}, run"),
                run as usize + 1,
                options.runs as usize,
            );
            let delay = WARM_UP + PHASES * run / options.runs;

            let losses = strike_all(&setups, fault, delay)?;
            for (row, lost) in rows.iter_mut().zip(losses) {
                row.lost_s[column].push(lost.as_secs_f64());
            }
        }
    }
    Ok(rows)
}

/// Starts a pair for each setup, and lets the fault strike all of them at once.
fn strike_all(setups: &[Setup], fault: Fault, delay: Duration) -> Result<Vec<Duration>> {
    let sites = Site::start_all(setups)?;
    sleep(delay);

    thread::scope(|scope| {
        let trials = sites
            .iter()
            .map(|site| scope.spawn(move || site.strike(fault)));
        let trials: Vec<_> = trials.collect();

        let mut losses = Vec::new();
        for (trial, setup) in trials.into_iter().zip(setups) {
            let lost = trial.join().unwrap_or_else(|panic| resume_unwind(panic));
            losses.push(lost.with_context(|| format!("{setup}, {fault}"))?);
        }
        Ok(losses)
    })
}

fn print_table(rows: &[Row]) {
    let headings = Fault::ALL.map(|fault| format!("{:>19}", fault.to_string()));
    say!(
        "{:<40}{}",
        "seconds of lost queries: median (worst)",
        headings.concat()
    );

    for row in rows {
        let cells = row.lost_s.each_ref().map(|runs| {
            let worst = runs.iter().copied().fold(0.0, f64::max);
            format!("{:>12.2} ({worst:.2})", median(runs.clone()))
        });
        say!("{:<40}{}", row.setup.to_string(), cells.concat());
    }
}

impl Row {
    fn targets(&self) -> Vec<Target> {
        let Setup::Onemac {
            link,
            baseline: None,
            ..
        } = self.setup
        else {
            return Vec::new();
        };

        let mut targets = Vec::new();
        for (fault, runs) in Fault::ALL.into_iter().zip(&self.lost_s) {
            let at_most = match (fault, link) {
                (Fault::PowerCut, Link::Flooding) => POWER_CUT_WITH_FLOODING,
                (Fault::ServerCrash, _) => SERVER_CRASH,
                _ => continue,
            };
            let description = format!("{}, {fault}, median seconds lost", self.setup);
            targets.push(Target::new(description, median(runs.clone()), at_most));
        }
        targets
    }
}
