//! `test-env/sim`: runs the simulator and reports invariant violations.

#![forbid(unsafe_code)]

use std::process::ExitCode;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, ValueEnum};
use onemac_core::node::{Mutation, Partition, RULES};
use onemac_sim::clock::MS;
use onemac_sim::config::Config;
use onemac_sim::fault::{PlannedFault, plan};
use onemac_sim::run::run_to_end;
use onemac_sim::scenarios::violations;
use onemac_sim::shorten::shorten;
use onemac_sim::summary::{Runs, Series, Summary, run_all};
use onemac_sim::world::Severity;
use onemac_testkit::progress;

/// Number of other seeds with which the faults of a failing run are replayed.
const REPLAY_SEEDS: u64 = 100;

/// Runs the protocol under randomly generated faults and reports whether an invariant is violated.
#[derive(Parser)]
#[command(name = "test-env/sim")]
struct Arguments {
    /// Number of runs.
    #[arg(long, default_value_t = 2000)]
    seeds: u64,
    /// The first seed. A given seed always produces exactly the same run.
    #[arg(long, default_value_t = 0)]
    from: u64,
    /// Number of hosts in every run, from 2 to 10. By default the seed decides: 2 in four out of
    /// ten runs, otherwise 3 to 9.
    #[arg(long, value_parser = clap::value_parser!(u8).range(2..=10))]
    hosts: Option<u8>,
    /// Partition policy. By default the seed decides, and every fourth run uses `majority`.
    #[arg(long)]
    policy: Option<Policy>,
    /// Only do runs in which an admin edits files, issues commands and restarts agents. By default,
    /// one run in ten is of this kind.
    #[arg(long, conflicts_with = "policy")]
    admin: bool,
    /// Only do runs with faults that never heal, or with a power cut and an outdated secret. By
    /// default, about one run in seven is of this kind.
    #[arg(long, conflicts_with = "admin")]
    persistent: bool,
    /// Only runs in which a hypervisor freezes one host.
    #[arg(long, conflicts_with_all = ["admin", "persistent", "relay"])]
    pauses: bool,
    /// Do the separate series of runs behind a router that answers one ARP request per second. It
    /// checks only safety and recovery.
    #[arg(long, conflicts_with_all = ["admin", "persistent", "pauses", "relay"])]
    rate_limited: bool,
    /// Do the separate series of runs with `slow_start`, `balance: load` and random load.
    #[arg(long, conflicts_with_all = ["admin", "persistent", "pauses", "rate_limited", "relay"])]
    shares: bool,
    /// Do the separate series of runs with `link: relay`, in which the router has a neighbour
    /// cache.
    #[arg(long, conflicts_with_all = ["policy", "admin", "persistent", "without", "threads", "no_shrink"])]
    relay: bool,
    /// Number of runs to execute in parallel. Defaults to one per CPU.
    #[arg(long)]
    threads: Option<usize>,
    /// Stop starting new runs after this many violations.
    #[arg(long, default_value_t = 20)]
    enough: usize,
    /// Print the full trace of the first seed's run. A failing run is first reduced to a minimal
    /// set of faults.
    #[arg(long)]
    tell: bool,
    /// Do not reduce a failing run to a minimal set of faults, which can take a minute.
    #[arg(long)]
    no_shrink: bool,
    /// Disable a protocol rule, to verify that the simulator detects the resulting violation.
    #[arg(long, value_name = "RULE", value_parser = rules())]
    without: Option<Mutation>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Policy {
    Serve,
    Majority,
}

/// Returns a parser for the rule names used in docs/internals.
fn rules() -> impl TypedValueParser<Value = Mutation> {
    PossibleValuesParser::new(RULES.iter().map(|(name, _)| *name))
        .try_map(|name| Mutation::without(&name))
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let threads = arguments
        .threads
        .or_else(|| std::thread::available_parallelism().ok().map(usize::from));
    let series = Series {
        from: arguments.from,
        seeds: if arguments.tell { 1 } else { arguments.seeds },
        hosts: arguments.hosts.map(usize::from),
        partition: arguments.policy.map(|p| match p {
            Policy::Serve => Partition::Serve,
            Policy::Majority => Partition::Majority,
        }),
        runs: match (arguments.admin, arguments.persistent) {
            (true, _) => Runs::Admin,
            (_, true) => Runs::Persistent,
            _ if arguments.pauses => Runs::Pauses,
            _ if arguments.rate_limited => Runs::RateLimited,
            _ if arguments.shares => Runs::Shares,
            _ => Runs::Mixed,
        },
        mutation: arguments.without,
        threads: threads.unwrap_or(1),
        max_violations: arguments.enough,
    };
    if arguments.relay {
        return run_relay_series(&series, arguments.tell);
    }
    let begun = std::time::Instant::now();
    let shown = progress::show();
    let summary = run_all(&series, |done| {
        if done.is_multiple_of(100) {
            progress::set_message(format!("{done} of {} runs", series.seeds));
        }
    });
    drop(shown);
    let tell = |config: &Config, plan: &[PlannedFault]| {
        if arguments.tell {
            run_to_end(config, plan, true)
                .trace
                .iter()
                .for_each(|line| println!("{line}"));
        }
    };
    let worst = summary
        .violations
        .iter()
        .min_by_key(|(_, violation)| violation.severity);
    if let Some((seed, violation)) = worst.filter(|_| !arguments.no_shrink) {
        let config = series.config(*seed);
        let (short, how) = shorten(&config, &plan(&config), violation);
        tell(&config, &short);
        describe(&config);
        println!("{violation}\nthe same with fewer faults:");
        short.iter().for_each(|planned| println!("{planned}"));
        println!("{how}");
        // Any change to the core makes a seed produce a different run, but this fault list can
        // still show whether the bug is fixed.
        let others = violations(REPLAY_SEEDS, config.mutation, &short, &config);
        println!(
            "with other random schedules the same faults violate an invariant in {} of \
             {REPLAY_SEEDS} runs\n",
            others.len()
        );
    } else if arguments.tell {
        let config = series.config(series.from);
        tell(&config, &plan(&config));
        describe(&config);
    }
    print(&summary, begun.elapsed().as_secs_f64());
    if summary.violations.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn describe(config: &Config) {
    println!(
        "seed {}: {} hosts, policy {:?}, heartbeat {:?}, lease {:?}, gossip apart {}, router \
         {:?}, a client every {} ms",
        config.seed,
        config.hosts,
        config.partition,
        config.timing.heartbeat,
        config.timing.lease,
        config.own_network,
        config.router,
        config.frames_every_ms
    );
}

fn run_relay_series(series: &Series, tell: bool) -> ExitCode {
    let violation = |seed| {
        let (trace, violation) = onemac_sim::relay::run(seed, series.hosts, None, tell);
        trace.iter().for_each(|line| println!("{line}"));
        violation.inspect(|violation| println!("seed {seed} {violation}"))
    };
    let seeds = series.from..series.from + series.seeds;
    let count = seeds
        .filter_map(violation)
        .take(series.max_violations)
        .count();
    println!("{count} violations");
    if count == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

fn print(summary: &Summary, seconds: f64) {
    let at = |part: usize| {
        let healed = &summary.healed;
        healed
            .get((healed.len() * part / 1000).min(healed.len().saturating_sub(1)))
            .copied()
            .unwrap_or(0)
    };
    println!(
        "{} runs, {:.0} s of cluster time in {seconds:.1} s",
        summary.runs,
        summary.lasted as f64 / 1e9
    );
    println!(
        "{} faults, {} datagrams, {} kernel changes, {} lost leases",
        summary.counts.faults.values().sum::<u64>(),
        summary.counts.datagrams,
        summary.counts.commits,
        summary.counts.lost_leases
    );
    let kinds: Vec<String> = summary
        .counts
        .faults
        .iter()
        .map(|(kind, count)| format!("{kind} {count}"))
        .collect();
    println!("faults by kind: {}", kinds.join(", "));
    println!(
        "{} runs with one host's faults, or an operator's commands, alone",
        summary.counts.impact_checked
    );
    println!(
        "{} lists of connections asked for, {} taken in, {} too late",
        summary.counts.list_requests, summary.counts.lists, summary.counts.late_lists
    );
    println!(
        "healed: median {:.2}, 99 % {:.2}, all {:.2} of the bound; slowest {:.0} ms",
        f64::from(at(500)) / 1000.0,
        f64::from(at(990)) / 1000.0,
        f64::from(at(1000)) / 1000.0,
        summary.slowest as f64 / MS as f64
    );
    let excused = summary.excused;
    println!(
        "{} total partitions with an owner on either side, {:.0} s in all",
        excused.times,
        excused.lasted as f64 / 1e9
    );
    for (severity, title) in [
        (Severity::Safety, "safety violations"),
        (Severity::PermanentOutage, "permanent outages"),
        (Severity::Disruption, "disruptions of a healthy host"),
        (Severity::TimeBound, "exceeded time bounds"),
    ] {
        let runs = || {
            summary
                .violations
                .iter()
                .filter(|(_, violation)| violation.severity == severity)
        };
        println!("{} {title}", runs().count());
        runs().for_each(|(seed, violation)| println!("  seed {seed} {violation}"));
    }
}
