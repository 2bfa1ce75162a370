//! Upgrades a cluster one host at a time and then downgrades it again, under a load of long-lived
//! connections, new connections and queries. A drain, a reload and a host failure are tested while
//! both releases are serving.
//!
//! Run it with `test-env/release-tests/upgrade`, which passes the two binaries in `ONEMAC_BIN` and
//! `ONEMAC_NEXT_BIN`.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Result;
use clap::Args;
use onemac_test_env::clients::numbered::{Clients, Load, Results};
use onemac_test_env::clients::tcp::Load as Connections;
use onemac_test_env::clients::tcp::trial::{self, COLUMN_HEADERS, Traffic};
use onemac_test_env::moves::{Change, Operation, Operator, Script};
use onemac_test_env::{Lab, Plan};
use onemac_testkit::{progress, say};

/// Upgrades four hosts one at a time under load and rolls them back. Fails on broken connections or
/// duplicate replies.
#[derive(Args)]
pub struct Options {
    /// Number of long-lived connections. A fifth as many new ones are opened each second.
    #[arg(long, value_name = "N", default_value_t = 500)]
    connections: usize,
    /// Queries per second.
    #[arg(long, value_name = "N", default_value_t = 2000)]
    queries: u32,
    /// The link modes, each of which gets a run of its own.
    #[arg(
        long,
        value_name = "MODE,...",
        value_delimiter = ',',
        default_value = "unicast,relay"
    )]
    link: Vec<String>,
    /// A lease other than the default, for a kernel on which the older release would lose that.
    #[arg(long, value_name = "DURATION")]
    lease: Option<String>,
    /// Only upgrades and rolls back two hosts, and has no target that depends on the machine's speed.
    #[arg(long)]
    short: bool,
}

/// Returns a script in which each host is upgraded and rolled back. `Upgrade` does both, in turns.
fn script() -> Script {
    use Operation::{Drain, Reload, Restart, Resume, Upgrade};

    // While both releases are running, hosts of each are drained, and all reload a changed config.
    let mut moves = vec![Upgrade(1), Upgrade(2)];
    moves.extend([Drain(1), Resume(1), Drain(3), Resume(3)]);
    moves.extend([Reload(Change::Weight(4, 2)), Upgrade(3), Upgrade(4)]);

    // The old release finds other slices than it left: more on h4, and none on h2.
    moves.extend([Drain(2), Upgrade(4), Upgrade(2)]);
    // So does the new release, when it returns.
    moves.extend([Resume(2), Upgrade(4), Upgrade(2)]);

    moves.extend([
        Upgrade(4),
        Upgrade(1),
        Reload(Change::Weight(4, 1)),
        Restart(2),
    ]);
    moves.extend([Upgrade(3), Upgrade(2)]);
    Script { seed: 1, moves }
}

/// Returns the script of `--short`, in which each release takes over the other's state twice.
fn short_script() -> Script {
    use Operation::{Drain, Reload, Resume, Upgrade};

    // Slices move in both directions between the releases, and both reload a changed config.
    let mut moves = vec![Upgrade(1), Drain(1), Resume(1)];
    moves.extend([Reload(Change::Weight(2, 2)), Upgrade(2)]);

    // The old release finds other slices than it left: all on h1, and none on h2.
    moves.extend([Drain(2), Upgrade(1), Upgrade(2), Resume(2)]);
    Script { seed: 1, moves }
}

/// Sends numbered queries while the script's operations run on the cluster.
fn queries(plan: &Plan, script: &Script, per_second: u32) -> Result<(Results, Duration)> {
    let lab = Lab::build(plan)?;
    let mut operator = Operator::prepare(&lab, script.seed)?;
    lab.start_responders()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let interval = Duration::from_millis(100);
    let each = u16::try_from(per_second / 20)?;
    let clients = Clients::start(
        lab.clients(),
        Load {
            v4: each,
            v6: each,
            interval,
        },
    )?;
    let began = Instant::now();
    for what in &script.moves {
        operator.perform(*what, None)?;
    }
    Ok((clients.stop()?, began.elapsed()))
}

pub fn run(options: Options) -> Result<ExitCode> {
    let _line = progress::show();

    let mut missed = Vec::new();
    for link in &options.link {
        let hosts = if options.short { 2 } else { 4 };
        let mut plan = Plan::hosts(hosts).default_timing().link(link);
        plan.config.lease.clone_from(&options.lease);

        say!("\nlink: {link}");
        for target in missed_targets(&plan, &options)? {
            missed.push(format!("link: {link}: {target}"));
        }
    }

    for target in &missed {
        eprintln!("Target missed: {target}");
    }
    Ok(if missed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

fn missed_targets(plan: &Plan, options: &Options) -> Result<Vec<String>> {
    let script = if options.short {
        short_script()
    } else {
        script()
    };
    let load = Connections {
        interval: Duration::from_millis(100),
        ..Connections::with_connections(options.connections)
    };
    let traffic = Traffic {
        load,
        newcomers: u32::try_from(options.connections.div_ceil(5))?,
        seed: script.seed,
    };
    let mut missed = Vec::new();

    say!("{} connections\n{COLUMN_HEADERS}", options.connections);
    let report = trial::run_operations(plan, &script, traffic, |row| {
        say!("{row}");
        let outcome = if options.short {
            row.ensure_no_failures()
        } else {
            row.ensure_no_disruption()
        };
        missed.extend(outcome.err().map(|error| error.to_string()));
        Ok(())
    })?;
    say!("Final state: {report}");
    if options.short {
        return Ok(missed);
    }

    let death = trial::run_host_failure(
        plan,
        &[Operation::Upgrade(1), Operation::Upgrade(3)],
        traffic,
    )?;
    say!("\nFailure of a host with the old release in a mixed cluster: {death}");
    missed.extend(
        death
            .ensure_clients_reset(0)
            .err()
            .map(|error| error.to_string()),
    );

    let (results, took) = queries(plan, &script, options.queries)?;
    say!(
        "\n{} queries during the same operations in {:.0} s, {} lost",
        results.sent(),
        took.as_secs_f64(),
        results.lost()
    );
    missed.extend(
        results
            .ensure_no_duplicates("an upgrade")
            .err()
            .map(|error| error.to_string()),
    );
    Ok(missed)
}
