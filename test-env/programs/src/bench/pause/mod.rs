//! Pauses one host of a pair for various times, and compares what clients lose between onemac and
//! keepalived.
//!
//! Run it with `test-env/bench/pause`.

mod trial;

use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Args, ValueEnum};
use onemac_test_env::Queue;
use onemac_testkit::{progress, say};

pub use trial::count_broken;
use trial::{Outcome, Setup};

/// The longest pause that the paused host's connections must survive.
const TOLERATED_PAUSE: Duration = Duration::from_secs(3);

/// Pauses one host of a pair, and measures broken connections and the outage for new ones.
#[derive(Args)]
pub struct Options {
    /// Lengths of the pauses in seconds.
    #[arg(long, value_name = "S,S", value_delimiter = ',', value_parser = seconds, default_value = "0.5,1,2,3,5,10")]
    pauses: Vec<Duration>,
    /// The setups to measure. The default is all of them.
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    setups: Vec<Setup>,
    /// Frames that wait for the paused host. The default is the queue length of a tap device.
    #[arg(long, value_name = "N", default_value_t = 1000)]
    queue: usize,
    /// Pauses per row, each with a new pair.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..))]
    runs: u16,
    /// Pairs that run side by side.
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
    jobs: u16,
    /// Print the agents' logs after every pause, and not only after a failure.
    #[arg(long)]
    logs: bool,
}

/// Parses the length of a pause.
pub fn seconds(text: &str) -> Result<Duration> {
    let seconds = text
        .parse()
        .ok()
        .filter(|seconds| (0.0..=60.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .context("expected a number of seconds from 0 to 60, such as 0.5")
}

/// The results of all runs with one setup and one length of pause.
struct Row {
    setup: Setup,
    pause: Duration,
    outcomes: Vec<Outcome>,
}

pub fn run(options: Options) -> Result<ExitCode> {
    let shown = progress::show();
    let rows = measure(&options)?;
    drop(shown);
    say!(
        "| Setup | Pause | Broken on the paused host | Broken on the other host | Outage for new \
         connections | New connections delayed after the pause | New connections failed \
         |\n|---|---|---|---|---|---|---|"
    );
    rows.iter().for_each(Row::print);
    say!("");
    let target = |name: &str, is_met: fn(&Row) -> bool| {
        let missed = rows
            .iter()
            .filter(|row| row.setup != Setup::Keepalived && !is_met(row));
        let missed: Vec<String> = missed
            .map(|row| format!("{}, {:?}", row.setup, row.pause))
            .collect();
        match missed.is_empty() {
            true => say!("Met: {name}."),
            false => say!("MISSED: {name} ({}).", missed.join("; ")),
        }
        missed.is_empty()
    };
    let required = [
        target("no connection breaks in a pause of up to 3 s", |row| {
            row.pause > TOLERATED_PAUSE || row.sum(|it| it.broken[0]) == 0
        }),
        target("no connection of the other host breaks", |row| {
            row.sum(|it| it.broken[1]) == 0
        }),
        target("no query is answered twice", |row| {
            row.sum(|it| it.duplicates) == 0
        }),
    ];
    target("the other host keeps its lease", |row| {
        row.sum(|it| it.peer_lost_lease.into()) == 0
    });
    target(
        "new connections succeed from 1 s into the pause, or 0.3 s with the fast timing",
        |row| {
            row.outage() <= row.setup.outage_target() && row.sum(|it| it.failed_after_failover) == 0
        },
    );
    Ok(if required.contains(&false) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

fn measure(options: &Options) -> Result<Vec<Row>> {
    let setups = if options.setups.is_empty() {
        Setup::value_variants()
    } else {
        &options.setups
    };
    let rows_of = |&setup| {
        options.pauses.iter().map(move |&pause| Row {
            setup,
            pause,
            outcomes: Vec::new(),
        })
    };
    let mut rows: Vec<Row> = setups.iter().flat_map(rows_of).collect();
    let mut trials: Vec<usize> = (0..options.runs).flat_map(|_| 0..rows.len()).collect();
    // Pairs with the same pause take about the same time, so none waits long for the others of its
    // batch.
    trials.sort_by_key(|row| rows[*row].pause);
    let batches = trials.chunks(options.jobs.into());
    for (number, batch) in batches.clone().enumerate() {
        progress::set_stage("batch", number + 1, batches.len());
        let outcomes: Vec<Result<Outcome>> = thread::scope(|scope| {
            let start = |row: &usize| {
                let Row { setup, pause, .. } = rows[*row];
                scope.spawn(move || {
                    trial::run(setup, pause, Queue(options.queue), options.logs)
                        .with_context(|| format!("{setup}, {pause:?}"))
                })
            };
            let threads: Vec<_> = batch.iter().map(start).collect();
            threads
                .into_iter()
                .map(|it| {
                    it.join()
                        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
                })
                .collect()
        });
        for (row, outcome) in batch.iter().zip(outcomes) {
            rows[*row].outcomes.push(outcome?);
        }
    }
    Ok(rows)
}

impl Row {
    fn sum(&self, figure: impl Fn(&Outcome) -> usize) -> usize {
        self.outcomes.iter().map(figure).sum()
    }

    fn outage(&self) -> Duration {
        self.outcomes
            .iter()
            .map(|outcome| outcome.outage)
            .max()
            .unwrap_or_default()
    }

    fn print(&self) {
        let [paused, other] = [0, 1].map(|host| {
            format!(
                "{} of {}",
                self.sum(|it| it.broken[host]),
                self.sum(|it| it.connections[host])
            )
        });
        say!(
            "| {} | {} s | {paused} | {other} | {:.2} s | {} | {} of {} |",
            self.setup,
            self.pause.as_secs_f64(),
            self.outage().as_secs_f64(),
            self.sum(|it| it.delayed_after_pause),
            self.sum(|it| it.failed),
            self.sum(|it| it.attempts),
        );
    }
}
