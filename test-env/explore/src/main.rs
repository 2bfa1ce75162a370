//! `test-env/explore-all`: explores all states and reports any invariant violation.

#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, ValueEnum};
use onemac_core::node::{Mutation, Partition, RULES};
use onemac_core::time::Timing;
use onemac_explore::config::Config;
use onemac_explore::search::{Order, describe_path, search};
use onemac_explore::step::FaultKind;
use onemac_testkit::progress;

/// Explores every execution of a handover between two hosts and its reversal, and reports whether an invariant is
/// violated.
#[derive(Parser)]
#[command(name = "test-env/explore-all")]
struct Arguments {
    /// Maximum number of faults.
    #[arg(long, default_value_t = 2)]
    faults: u8,
    /// Kinds of fault to inject. Defaults to all kinds.
    #[arg(long, value_delimiter = ',')]
    kinds: Vec<FaultKind>,
    /// Explore one combination of faults at a time. This covers the same executions but uses less memory.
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
    /// Maximum delay of a report or a kernel update, in half heartbeats.
    #[arg(long, default_value_t = 1)]
    slow: u64,
    /// Heartbeat interval in milliseconds.
    #[arg(long, default_value_t = 110)]
    heartbeat: u64,
    /// Lease duration in milliseconds.
    #[arg(long, default_value_t = 550)]
    lease: u64,
    /// Stop after this many thousand states.
    #[arg(long, default_value_t = 400_000)]
    most: usize,
    /// Search breadth-first. This finds the shortest possible trace but uses more memory.
    #[arg(long)]
    nearest: bool,
    /// Disable a protocol rule, to verify that the search detects the resulting violation.
    #[arg(long, value_name = "RULE", value_parser = rules())]
    without: Option<Mutation>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Policy {
    Serve,
    Majority,
}

/// Returns a parser for the rule names used in docs/protocol.md.
///
/// The `incarnations` rule cannot be disabled. Without it, a host's next report may be ordered before its previous one,
/// and the search distinguishes states only by the order of reports (see [`onemac_explore::store::Store::live`]).
fn rules() -> impl TypedValueParser<Value = Mutation> {
    let rules = RULES.iter().filter(|(_, rule)| *rule != Mutation::NoIncarnations);
    PossibleValuesParser::new(rules.map(|(name, _)| *name)).try_map(|name| Mutation::without(&name))
}

/// Returns all combinations of `many` fault kinds, with repetition.
fn choices(kinds: &[FaultKind], many: usize) -> Vec<Vec<FaultKind>> {
    match kinds.split_first() {
        _ if many == 0 => vec![Vec::new()],
        None => Vec::new(),
        Some((&first, rest)) => {
            let with = choices(kinds, many - 1).into_iter().map(|choice| [vec![first], choice].concat());
            with.chain(choices(rest, many)).collect()
        }
    }
}

/// Runs the search, prints the result, and returns whether all invariants held.
fn explore(config: &Config, order: Order, most: usize) -> bool {
    let shown = progress::show();
    let outcome = search(config, order, most, |outcome| {
        progress::set_message(format!("{} states, up to {} steps deep", outcome.states, outcome.depth));
    });
    drop(shown);
    if let Some((violation, way)) = &outcome.violation {
        describe_path(config, way).iter().for_each(|line| println!("{line}"));
        println!("\nbroken after {} steps: {}: {}", way.len(), violation.invariant, violation.text);
    }
    println!(
        "{} states, {} transitions, up to {} steps deep, {:.1} s",
        outcome.states,
        outcome.transitions,
        outcome.depth,
        outcome.elapsed.as_secs_f64()
    );
    match (&outcome.violation, outcome.exhausted) {
        (Some(_), _) => {}
        (None, true) => println!("the search ended: every promise holds in every state"),
        (None, false) => println!("the search did NOT end: there are more states than it was allowed"),
    }
    outcome.exhausted
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let ms = Duration::from_millis;
    let kinds = match arguments.kinds.is_empty() {
        true => FaultKind::ALL.to_vec(),
        false => arguments.kinds,
    };
    let config = Config {
        timing: Timing { heartbeat: ms(arguments.heartbeat), lease: ms(arguments.lease) },
        partition: match arguments.policy {
            Policy::Serve => Partition::Serve,
            Policy::Majority => Partition::Majority,
        },
        mutation: arguments.without,
        faults: arguments.faults,
        kinds,
        once: arguments.each_once,
        commands: !arguments.no_commands,
        slow: arguments.slow,
    };
    let order = if arguments.nearest { Order::BreadthFirst } else { Order::DepthFirst };
    let all_well = match arguments.by_kinds {
        false => explore(&config, order, arguments.most * 1000),
        true => choices(&config.kinds, config.faults.into()).into_iter().all(|kinds| {
            println!("{kinds:?}:");
            // A kind that is listed twice may happen twice.
            let once = kinds.iter().collect::<HashSet<_>>().len() == kinds.len();
            explore(&Config { kinds, once, ..config.clone() }, order, arguments.most * 1000)
        }),
    };
    if all_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
