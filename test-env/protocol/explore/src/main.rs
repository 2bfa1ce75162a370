//! `test-env/explore-all`: explores all states and reports any invariant violation.

#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, ValueEnum};
use onemac_core::node::{Mutation, Partition, RULES};
use onemac_core::time::Timing;
use onemac_explore::config::{Config, Schedule};
use onemac_explore::search::{Order, describe_path, search};
use onemac_explore::step::FaultKind;
use onemac_testkit::progress;

/// Explores every execution of a handover and its reversal in a cluster with one slice, and reports
/// whether an invariant is violated.
#[derive(Parser)]
#[command(name = "test-env/explore-all")]
struct Arguments {
    /// Number of hosts: 2 or 3.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(2..=3))]
    hosts: u8,
    /// The orders of events to try within each half heartbeat. Defaults to `reports` for two hosts
    /// and `reads` for three.
    #[arg(long, value_enum)]
    schedule: Option<Schedule>,
    /// Maximum number of faults. Defaults to 2 for two hosts and 1 for three.
    #[arg(long)]
    faults: Option<u8>,
    /// Kinds of fault to inject. Defaults to all kinds.
    #[arg(long, value_delimiter = ',')]
    kinds: Vec<FaultKind>,
    /// Explore one combination of faults at a time. This covers the same executions but uses less
    /// memory.
    #[arg(long)]
    by_kinds: bool,
    /// Inject each kind of fault at most once.
    #[arg(long)]
    each_once: bool,
    /// Do not issue admin commands.
    #[arg(long)]
    no_commands: bool,
    /// How hosts behave when a network partition separates them from the rest of the cluster.
    #[arg(long, value_enum, default_value_t = Policy::Serve)]
    policy: Policy,
    /// Maximum delay of a report or a kernel update, in half heartbeats. Defaults to 1 for two
    /// hosts and 0 for three.
    #[arg(long, alias = "slow")]
    max_delay: Option<u8>,
    /// Heartbeat interval in milliseconds.
    #[arg(long, default_value_t = 110)]
    heartbeat: u64,
    /// Lease duration in milliseconds.
    #[arg(long, default_value_t = 550)]
    lease: u64,
    /// Stop after this many states.
    #[arg(long, default_value_t = 400_000_000)]
    max_states: usize,
    /// Search breadth-first. This finds the shortest possible trace but uses more memory.
    #[arg(long)]
    shortest: bool,
    /// Disable a protocol rule, to verify that the search detects the resulting violation.
    #[arg(long, value_name = "RULE", value_parser = rules())]
    without: Option<Mutation>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Policy {
    Serve,
    Majority,
}

/// Returns a parser for the rule names used in docs/internals.
///
/// The `incarnations` rule cannot be disabled. Without it, a host's next report may be ordered
/// before its previous one, and the search distinguishes states only by the order of reports (see
/// [`onemac_explore::numbering`]).
fn rules() -> impl TypedValueParser<Value = Mutation> {
    let rules = RULES
        .iter()
        .filter(|(_, rule)| *rule != Mutation::NoIncarnations);
    PossibleValuesParser::new(rules.map(|(name, _)| *name)).try_map(|name| Mutation::without(&name))
}

/// Returns all combinations of `count` fault kinds, with repetition.
fn combinations(kinds: &[FaultKind], count: usize) -> Vec<Vec<FaultKind>> {
    match kinds.split_first() {
        _ if count == 0 => vec![Vec::new()],
        None => Vec::new(),
        Some((&first, rest)) => {
            let with_first = combinations(kinds, count - 1)
                .into_iter()
                .map(|more| [vec![first], more].concat());
            with_first.chain(combinations(rest, count)).collect()
        }
    }
}

/// Runs the search, prints the result, and returns whether all invariants held.
fn explore(config: &Config, order: Order, max_states: usize) -> bool {
    let spinner = progress::show();
    let outcome = search(config, order, max_states, |outcome| {
        progress::set_message(format!(
            "{} states, up to {} steps deep",
            outcome.states, outcome.depth
        ));
    });
    drop(spinner);

    if let Some((violation, path)) = &outcome.violation {
        for line in describe_path(config, path) {
            println!("{line}");
        }
        println!(
            "\ninvariant violated after {} steps: {violation}",
            path.len()
        );
    }

    println!(
        "{} states, {} transitions, up to {} steps deep, {:.1} s",
        outcome.states,
        outcome.transitions,
        outcome.depth,
        outcome.elapsed.as_secs_f64()
    );
    if outcome.exhausted {
        println!("search complete: all invariants hold in every state");
    } else if outcome.violation.is_none() {
        println!("search INCOMPLETE: raise --max-states, or narrow it with --by-kinds");
    }
    outcome.exhausted
}

/// Runs one search for each combination of fault kinds, until one of them fails.
fn explore_by_kinds(config: &Config, order: Order, max_states: usize) -> bool {
    for kinds in combinations(&config.kinds, config.faults.into()) {
        let names: Vec<String> = kinds.iter().map(ToString::to_string).collect();
        println!("{}:", names.join(", "));

        // A kind that is listed twice may happen twice.
        let once = kinds.iter().collect::<HashSet<_>>().len() == kinds.len();
        let config = Config {
            kinds,
            once,
            ..config.clone()
        };
        if !explore(&config, order, max_states) {
            return false;
        }
    }
    true
}

impl Arguments {
    /// Returns the kinds of fault to inject, or exits if one of them is impossible.
    fn fault_kinds(&self) -> Vec<FaultKind> {
        let possible = FaultKind::all(self.hosts);
        if let Some(kind) = self.kinds.iter().find(|kind| !possible.contains(kind)) {
            let message =
                format!("the fault kind '{kind}' needs --hosts 3; with two hosts, use 'cut'");
            Arguments::command()
                .error(ErrorKind::ArgumentConflict, message)
                .exit();
        }

        if self.kinds.is_empty() {
            possible
        } else {
            self.kinds.clone()
        }
    }

    fn config(&self) -> Config {
        let is_pair = self.hosts == 2;
        let default_schedule = if is_pair {
            Schedule::Reports
        } else {
            Schedule::Reads
        };

        Config {
            hosts: self.hosts,
            schedule: self.schedule.unwrap_or(default_schedule),
            timing: Timing {
                heartbeat: Duration::from_millis(self.heartbeat),
                lease: Duration::from_millis(self.lease),
            },
            partition: match self.policy {
                Policy::Serve => Partition::Serve,
                Policy::Majority => Partition::Majority,
            },
            mutation: self.without,
            faults: self.faults.unwrap_or(if is_pair { 2 } else { 1 }),
            kinds: self.fault_kinds(),
            once: self.each_once,
            commands: !self.no_commands,
            max_delay: self.max_delay.map_or(is_pair.into(), u64::from),
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let config = arguments.config();
    let order = if arguments.shortest {
        Order::BreadthFirst
    } else {
        Order::DepthFirst
    };

    let passed = if arguments.by_kinds {
        explore_by_kinds(&config, order, arguments.max_states)
    } else {
        explore(&config, order, arguments.max_states)
    };
    if passed {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
