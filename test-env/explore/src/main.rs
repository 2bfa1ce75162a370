//! `test-env/explore-all`: explores all states and reports a broken promise.

use std::collections::HashSet;
use std::process::ExitCode;
use std::time::Duration;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, ValueEnum};
use onemac_core::node::{Mutation, Partition, RULES};
use onemac_core::time::Timing;
use onemac_explore::config::Config;
use onemac_explore::search::{Order, search, tell};
use onemac_explore::step::Kind;
use onemac_testkit::progress;

/// Goes every way that a hand-over between two hosts and its reversal can go, and says whether a promise was broken.
#[derive(Parser)]
#[command(name = "test-env/explore-all")]
struct Arguments {
    /// How many faults may happen.
    #[arg(long, default_value_t = 2)]
    faults: u8,
    /// Kinds of faults [all].
    #[arg(long, value_delimiter = ',')]
    kinds: Vec<Kind>,
    /// Explore one combination of faults after the other: together these are all ways, and each takes less memory.
    #[arg(long)]
    by_kinds: bool,
    /// No kind of fault happens twice.
    #[arg(long)]
    each_once: bool,
    /// The operator gives no admin commands.
    #[arg(long)]
    no_commands: bool,
    /// Behaviour of a part of the cluster that has lost the rest.
    #[arg(long, value_enum, default_value_t = Policy::Serve)]
    policy: Policy,
    /// Longest delay of a report or of a kernel's change, in half heartbeats.
    #[arg(long, default_value_t = 1)]
    slow: u64,
    /// The heartbeat in milliseconds.
    #[arg(long, default_value_t = 110)]
    heartbeat: u64,
    /// The lease in milliseconds.
    #[arg(long, default_value_t = 550)]
    lease: u64,
    /// Stop after this many thousand states.
    #[arg(long, default_value_t = 400_000)]
    most: usize,
    /// Look at the nearest states first: the story is as short as can be, for more memory.
    #[arg(long)]
    nearest: bool,
    /// Leave out a rule of the protocol, to see it noticed.
    #[arg(long, value_name = "RULE", value_parser = rules())]
    without: Option<Mutation>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Policy {
    Serve,
    Majority,
}

/// The rules by the names that docs/protocol.md gives them. Without `incarnations` a host's next report may count as earlier than
/// its last one, and states are told apart by the order of reports alone: see [`onemac_explore::store::Store::live`].
fn rules() -> impl TypedValueParser<Value = Mutation> {
    let rules = RULES.iter().filter(|(_, rule)| *rule != Mutation::NoIncarnations);
    PossibleValuesParser::new(rules.map(|(name, _)| *name)).try_map(|name| Mutation::without(&name))
}

/// All choices of `many` kinds, with repetition.
fn choices(kinds: &[Kind], many: usize) -> Vec<Vec<Kind>> {
    match kinds.split_first() {
        _ if many == 0 => vec![Vec::new()],
        None => Vec::new(),
        Some((&first, rest)) => {
            let with = choices(kinds, many - 1).into_iter().map(|choice| [vec![first], choice].concat());
            with.chain(choices(rest, many)).collect()
        }
    }
}

/// Explores, and prints the result; returns whether all promises held.
fn explore(config: &Config, order: Order, most: usize) -> bool {
    let shown = progress::show();
    let outcome = search(config, order, most, |outcome| {
        progress::tell(format!("{} states, up to {} steps deep", outcome.states, outcome.depth));
    });
    drop(shown);
    if let Some((violation, way)) = &outcome.broken {
        tell(config, way).iter().for_each(|line| println!("{line}"));
        println!("\nbroken after {} steps: {}: {}", way.len(), violation.promise, violation.text);
    }
    println!(
        "{} states, {} transitions, up to {} steps deep, {:.1} s",
        outcome.states,
        outcome.transitions,
        outcome.depth,
        outcome.took.as_secs_f64()
    );
    match (&outcome.broken, outcome.ended) {
        (Some(_), _) => {}
        (None, true) => println!("the search ended: every promise holds in every state"),
        (None, false) => println!("the search did NOT end: there are more states than it was allowed"),
    }
    outcome.ended
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let ms = Duration::from_millis;
    let kinds = match arguments.kinds.is_empty() {
        true => Kind::ALL.to_vec(),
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
    let order = if arguments.nearest { Order::Nearest } else { Order::Deepest };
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
