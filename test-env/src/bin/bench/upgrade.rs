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
    /// Number of long-lived connections.
    #[arg(long, value_name = "N", default_value_t = 500)]
    connections: usize,
    /// Queries per second.
    #[arg(long, value_name = "N", default_value_t = 2000)]
    queries: u32,
}

/// Returns a script in which each host switches binaries twice. While both releases are running,
/// hosts of each release are drained and all hosts reload a changed configuration.
fn script() -> Script {
    let mixed = [
        Operation::Drain(1),
        Operation::Resume(1),
        Operation::Drain(3),
        Operation::Resume(3),
        Operation::Reload(Change::Weight(4, 2)),
    ];
    let mut moves = vec![Operation::Upgrade(1), Operation::Upgrade(2)];
    moves.extend(mixed);
    moves.extend([
        Operation::Upgrade(3),
        Operation::Upgrade(4),
        Operation::Drain(2),
        Operation::Resume(2),
    ]);
    moves.extend([
        Operation::Upgrade(4),
        Operation::Upgrade(1),
        Operation::Reload(Change::Weight(4, 1)),
        Operation::Restart(2),
    ]);
    moves.extend([Operation::Upgrade(3), Operation::Upgrade(2)]);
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
    let (plan, script) = (Plan::hosts(4).default_timing(), script());
    let load = Connections {
        interval: Duration::from_millis(100),
        ..Connections::with_connections(options.connections)
    };
    let traffic = Traffic {
        load,
        newcomers: 100,
        seed: script.seed,
    };
    let mut missed = Vec::new();

    say!("{} connections\n{COLUMN_HEADERS}", options.connections);
    let report = trial::run_operations(&plan, &script, traffic, |row| {
        say!("{row}");
        missed.extend(
            row.ensure_no_disruption()
                .err()
                .map(|error| error.to_string()),
        );
        Ok(())
    })?;
    say!("Final state: {report}");

    let death = trial::run_host_failure(
        &plan,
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

    let (results, took) = queries(&plan, &script, options.queries)?;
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
    for goal in &missed {
        eprintln!("Target missed: {goal}");
    }
    Ok(if missed.is_empty() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}
