//! Full-scale benchmark of TCP connections during maintenance operations and a host failure, and of
//! DNS queries during the same operations. The results are printed as tables.
//!
//! Run it with `test-env/bench/connections`.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Args;
use onemac_test_env::Plan;
use onemac_test_env::clients::tcp::Load;
use onemac_test_env::clients::tcp::trial::{self, COLUMN_HEADERS, Traffic};
use onemac_test_env::moves::{Kind, Operation, Script};
use onemac_testkit::{progress, say};

use crate::target::Target;

/// Target for the time from a client's first packet after `timing.reset_after` until its reset.
const RESET_TARGET_MS: f64 = 1000.0;

/// Measures how drains, joins, reloads, restarts and a host failure affect open connections, new
/// connections and DNS queries.
#[derive(Args)]
pub struct Options {
    /// Number of long-lived connections.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 2000,
        default_value_if("quick", "true", "300")
    )]
    connections: usize,
    /// New connections per second.
    #[arg(long, value_name = "N", default_value_t = 100)]
    newcomers: u32,
    /// Number of operations (drain, resume, reload and so on).
    #[arg(
        long,
        value_name = "N",
        default_value_t = 40,
        default_value_if("quick", "true", "10")
    )]
    moves: usize,
    /// Queries per second.
    #[arg(
        long,
        value_name = "N",
        default_value_t = 10_000,
        default_value_if("quick", "true", "2000")
    )]
    queries: u32,
    /// Number of hosts.
    #[arg(long, value_name = "N", default_value_t = 4)]
    hosts: u8,
    /// Random seed for operations and clients.
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Interval between bytes sent on each connection, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100)]
    every: u64,
    /// Kinds of operations (default: all).
    #[arg(long, value_delimiter = ',', value_parser = kind)]
    kinds: Vec<Kind>,
    /// Run only this part.
    #[arg(long, value_parser = ["moves", "failure", "dns"])]
    only: Option<String>,
    /// Use 300 connections, 10 operations and 2,000 queries per second.
    #[arg(long)]
    quick: bool,
    /// Print the operations and exit.
    #[arg(long)]
    script: bool,
}

impl Options {
    fn should_run(&self, part: &str) -> bool {
        self.only.as_deref().is_none_or(|only| only == part)
    }

    fn load(&self, connections: usize) -> Load {
        Load {
            interval: Duration::from_millis(self.every),
            ..Load::with_connections(connections)
        }
    }

    fn traffic(&self) -> Traffic {
        Traffic {
            load: self.load(self.connections),
            newcomers: self.newcomers,
            seed: self.seed,
        }
    }
}

fn kind(name: &str) -> Result<Kind> {
    let all = Kind::ALL.map(|kind| kind.to_string()).join(", ");
    let found = Kind::ALL.into_iter().find(|kind| kind.to_string() == name);
    found.with_context(|| format!("expected one of: {all}"))
}

pub fn run(options: Options) -> Result<ExitCode> {
    let kinds = if options.kinds.is_empty() {
        &Kind::ALL[..]
    } else {
        &options.kinds
    };
    let script = Script::random(options.seed, options.hosts, options.moves, kinds);
    if options.script {
        print!("{script}");
        return Ok(ExitCode::SUCCESS);
    }
    let _line = progress::show();
    let mut failures = Vec::new();
    if options.should_run("moves") {
        failures.extend(moves(&options, &script)?);
    }
    if options.should_run("failure") {
        // The second run covers the case where other hosts hold connections in the failed host's
        // slices.
        let drained = [
            Operation::Drain(3),
            Operation::Drain(1),
            Operation::Resume(3),
        ];
        for (before, when) in [
            (&[][..], ""),
            (&drained, " whose slices have connections on other hosts"),
        ] {
            // Keep the total number of connections the same in both runs.
            let crowds = 1 + before.len();
            let traffic = Traffic {
                load: options.load(options.connections / crowds),
                ..options.traffic()
            };
            let report = trial::run_host_failure(
                &Plan::hosts(options.hosts).default_timing(),
                before,
                traffic,
            )?;
            say!("\nFailure of a host{when}: {report}");
            let reset_ms = report.slowest_reset_after_wait.as_millis() as f64;
            say!(
                "{}",
                Target::new("slowest reset in ms", reset_ms, RESET_TARGET_MS)
            );
            failures.extend(
                report
                    .ensure_clients_reset(usize::MAX)
                    .err()
                    .map(|error| error.to_string()),
            );
        }
    }
    if options.should_run("dns") {
        failures.extend(queries(&options, &script)?);
    }
    for failure in &failures {
        eprintln!("Failed: {failure}");
    }
    Ok(if failures.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn moves(options: &Options, script: &Script) -> Result<Vec<String>> {
    let Options {
        connections,
        newcomers,
        hosts,
        seed,
        ..
    } = options;
    say!(
        "{connections} connections, {newcomers} new ones per second, {hosts} hosts, {} operations \
         (seed {seed})\n{COLUMN_HEADERS}",
        script.moves.len()
    );
    let mut failures = Vec::new();
    let report = trial::run_operations(
        &Plan::hosts(options.hosts).default_timing(),
        script,
        options.traffic(),
        |row| {
            say!("{row}");
            failures.extend(
                row.ensure_no_disruption()
                    .err()
                    .map(|error| error.to_string()),
            );
            Ok(())
        },
    )?;
    say!("Final state: {report}");
    Ok(failures)
}

/// The totals for one kind of operation.
#[derive(Default)]
struct QueryTotals {
    operations: u32,
    sent: u64,
    lost: u64,
}

/// Reports the number of queries sent and lost for each kind of operation.
fn queries(options: &Options, script: &Script) -> Result<Vec<String>> {
    say!(
        "\n{} queries per second during {} operations",
        options.queries,
        script.moves.len()
    );
    let mut by_kind: BTreeMap<Kind, QueryTotals> = BTreeMap::new();
    let mut failures = Vec::new();
    let calm = |counts| {
        say!("{:<32} {counts}", "baseline");
        Ok(())
    };
    trial::run_queries(
        &Plan::hosts(options.hosts).default_timing(),
        script,
        options.queries,
        calm,
        |row| {
            let (what, counts) = (row.done.operation, row.counts);
            say!("{:<32} {counts}", what.to_string());

            let totals = by_kind.entry(what.kind()).or_default();
            totals.operations += 1;
            totals.sent += counts.sent;
            totals.lost += counts.lost;

            if row.must_be_lossless() && counts.lost > 0 {
                failures.push(format!("{what}: {} queries lost", counts.lost));
            }
            Ok(())
        },
    )?;

    say!("\n{:<8} {:>5} {:>9} {:>7}", "kind", "times", "sent", "lost");
    for (kind, totals) in &by_kind {
        say!(
            "{kind:<8} {:>5} {:>9} {:>7}",
            totals.operations,
            totals.sent,
            totals.lost
        );
    }

    let sent: u64 = by_kind.values().map(|totals| totals.sent).sum();
    let lost: u64 = by_kind.values().map(|totals| totals.lost).sum();
    say!("In total, {lost} of {sent} queries were lost.");
    Ok(failures)
}
