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
use onemac_sim::world::{Severity, Violation};
use onemac_testkit::progress;

/// Number of other seeds with which the faults of a failing run are replayed.
const REPLAY_SEEDS: u64 = 100;

/// The flags that select a kind of run.
const OTHER_SERIES: [&str; 6] = [
    "admin",
    "persistent",
    "pauses",
    "rate_limited",
    "shares",
    "relay_events",
];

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
    #[arg(long, conflicts_with_all = ["admin", "persistent", "relay_events"])]
    pauses: bool,
    /// Do the separate series of runs behind a router that answers one ARP request per second. It
    /// checks only safety and recovery.
    #[arg(long, conflicts_with_all = ["admin", "persistent", "pauses", "relay_events"])]
    rate_limited: bool,
    /// Only do runs with `slow_start`, `balance: load` and random load. By default, about one run
    /// in seven has them.
    #[arg(long, conflicts_with_all = ["admin", "persistent", "pauses", "rate_limited", "relay_events"])]
    shares: bool,
    /// Do the separate series of runs with DNS checks, in which servers crash too and the hosts take
    /// over queries early.
    #[arg(long, conflicts_with_all = OTHER_SERIES, conflicts_with = "without_vips")]
    nameservers: bool,
    /// Do the separate series of runs without `vips`, in which an active/standby service has
    /// `addresses` on the service interface.
    #[arg(long, conflicts_with_all = OTHER_SERIES)]
    without_vips: bool,
    /// Do the runs with `link: relay` instead of flooding. A seed has the same faults in both.
    #[arg(long, conflicts_with = "relay_events")]
    relay: bool,
    /// Do the separate series of runs with `link: relay`, in which one thing happens to one host and
    /// the bounds are tighter.
    #[arg(
        long,
        conflicts_with_all = ["policy", "admin", "persistent", "without", "threads", "no_shrink"]
    )]
    relay_events: bool,
    /// Leave out health checks, tracked links, persistent drains and short stop timeouts.
    #[arg(long, conflicts_with = "relay_events")]
    no_local_features: bool,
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

impl Arguments {
    fn series(&self) -> Series {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let partition = self.policy.map(|policy| match policy {
            Policy::Serve => Partition::Serve,
            Policy::Majority => Partition::Majority,
        });

        Series {
            from: self.from,
            seeds: if self.tell { 1 } else { self.seeds },
            hosts: self.hosts.map(usize::from),
            partition,
            runs: self.runs(),
            has_local_features: !self.no_local_features,
            is_relay_mode: self.relay,
            defect: None,
            mutation: self.without,
            threads: self.threads.unwrap_or(cpus),
            max_violations: self.enough,
        }
    }

    fn runs(&self) -> Runs {
        if self.admin {
            Runs::Admin
        } else if self.persistent {
            Runs::Persistent
        } else if self.pauses {
            Runs::Pauses
        } else if self.rate_limited {
            Runs::RateLimited
        } else if self.shares {
            Runs::Shares
        } else if self.nameservers {
            Runs::Nameservers
        } else if self.without_vips {
            Runs::WithoutVips
        } else {
            Runs::Mixed
        }
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let violations = if arguments.relay_events {
        run_relay_series(&arguments)
    } else {
        run_series(&arguments)
    };

    if violations == 0 {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// Runs the series, prints its results, and returns the number of violations.
fn run_series(arguments: &Arguments) -> usize {
    let series = arguments.series();
    let started_at = std::time::Instant::now();

    let progress_line = progress::show();
    let summary = run_all(&series, |done| {
        if done.is_multiple_of(100) {
            progress::set_message(format!("{done} of {} runs", series.seeds));
        }
    });
    drop(progress_line);

    let worst = summary
        .violations
        .iter()
        .min_by_key(|(_, violation)| violation.severity);
    if let Some((seed, violation)) = worst
        && !arguments.no_shrink
    {
        print_reduced_run(&series.config(*seed), violation, arguments.tell);
    } else if arguments.tell {
        let config = series.config(series.from);
        print_trace(&config, &plan(&config));
        print_config(&config);
    }

    print_counts(&summary, started_at.elapsed().as_secs_f64());
    print_recovery(&summary);
    print_violations(&summary);
    summary.violations.len()
}

/// Runs the relay series, prints its violations, and returns their number.
fn run_relay_series(arguments: &Arguments) -> usize {
    let series = arguments.series();
    let mut count = 0;

    for seed in series.from..series.from + series.seeds {
        if count >= series.max_violations {
            break;
        }

        let (trace, violation) = onemac_sim::relay::run(seed, series.hosts, None, arguments.tell);
        for line in trace {
            println!("{line}");
        }
        if let Some(violation) = violation {
            println!("seed {seed} {violation}");
            count += 1;
        }
    }

    println!("{count} violations");
    count
}

fn print_reduced_run(config: &Config, violation: &Violation, with_trace: bool) {
    let (reduced_plan, reduced_violation) = shorten(config, &plan(config), violation);
    if with_trace {
        print_trace(config, &reduced_plan);
    }

    print_config(config);
    println!("{violation}\nthe same with fewer faults:");
    for planned in &reduced_plan {
        println!("{planned}");
    }
    println!("{reduced_violation}");

    // Any change to the core makes a seed produce a different run, but this fault list can still
    // show whether the bug is fixed.
    let failures = violations(REPLAY_SEEDS, config.mutation, &reduced_plan, config).len();
    println!(
        "with other random schedules the same faults violate an invariant in {failures} of \
         {REPLAY_SEEDS} runs\n"
    );
}

fn print_trace(config: &Config, plan: &[PlannedFault]) {
    for line in run_to_end(config, plan, true).trace {
        println!("{line}");
    }
}

fn print_config(config: &Config) {
    println!(
        "seed {}: {} hosts, policy {:?}, heartbeat {:?}, lease {:?}, gossip network {}, router \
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

    println!(
        "releases {:?}, changing shares {:?}, reloads move ports {}, service change {:?}",
        config.releases(),
        config.shares,
        config.reloads_move_ports,
        config.service_change
    );
    println!("{:?}", config.local);
    if let Some(relay) = config.relay {
        println!("{relay:?}");
    }
}

fn print_counts(summary: &Summary, seconds: f64) {
    let counts = &summary.counts;
    println!(
        "{} runs, {:.0} s of cluster time in {seconds:.1} s",
        summary.runs,
        summary.lasted as f64 / 1e9
    );
    println!(
        "{} faults, {} datagrams, {} kernel changes, {} lost leases",
        counts.faults.values().sum::<u64>(),
        counts.datagrams,
        counts.commits,
        counts.lost_leases
    );

    let kinds: Vec<String> = counts
        .faults
        .iter()
        .map(|(kind, count)| format!("{kind} {count}"))
        .collect();
    println!("faults by kind: {}", kinds.join(", "));

    println!(
        "{} runs with one host's faults, or an operator's commands, alone",
        counts.impact_checked
    );
    println!(
        "{} connection lists requested, {} received, {} too late",
        counts.list_requests, counts.lists, counts.late_lists
    );
    println!(
        "{} times a host became active, {} stops timed out, {} starts with a persistent drain",
        counts.activations, counts.stop_timeouts, counts.drained_starts
    );
    println!("{} early takeovers", counts.early_takeovers);
}

fn print_recovery(summary: &Summary) {
    println!(
        "healed: median {:.2}, 99 % {:.2}, all {:.2} of the bound; slowest {:.0} ms",
        summary.recovery_percentile(50),
        summary.recovery_percentile(99),
        summary.recovery_percentile(100),
        summary.slowest as f64 / MS as f64
    );

    let excused = summary.excused;
    println!(
        "{} total partitions with an owner on either side, {:.0} s in all",
        excused.times,
        excused.lasted as f64 / 1e9
    );
}

fn print_violations(summary: &Summary) {
    for (severity, title) in [
        (Severity::Safety, "safety violations"),
        (Severity::PermanentOutage, "permanent outages"),
        (Severity::Disruption, "disruptions of a healthy host"),
        (Severity::TimeBound, "exceeded time bounds"),
    ] {
        let mut violations = summary.violations.clone();
        violations.retain(|(_, violation)| violation.severity == severity);

        println!("{} {title}", violations.len());
        for (seed, violation) in violations {
            println!("  seed {seed} {violation}");
        }
    }
}
