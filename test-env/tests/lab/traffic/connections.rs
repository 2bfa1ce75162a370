//! Tests that neither operator actions nor failures of other hosts break connections on a live
//! host, and that clients of a failed host are reset once `timing.reset_after` has passed.
//!
//! These tests are smaller in scale than `test-env/bench/connections`, which gives stronger
//! evidence.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Counts;
use onemac_test_env::clients::tcp::trial::{self, FailoverReport, Traffic};
use onemac_test_env::clients::tcp::{ConnectionPool, Load};
use onemac_test_env::measure::machine::retry_on_disturbance;
use onemac_test_env::moves::{Kind, Operation, Script};
use onemac_test_env::{Lab, Plan, addr, ensure_on_time};
use parking_lot::Mutex;

/// Ensures that only one cluster runs at a time. Otherwise, CPU starvation would look like packet
/// loss.
static ALONE: Mutex<()> = Mutex::new(());

const TRAFFIC: Traffic = Traffic {
    load: Load {
        connections: 300,
        ..Load::DEFAULT
    },
    newcomers: 50,
    seed: 1,
};

/// Returns a plan with a lease long enough to survive the stalls of a second or two that occur on
/// virtual machines. With the default lease, all hosts would have to rejoin. The benchmark uses the
/// default.
fn plan_with_long_lease(hosts: u8) -> Plan {
    Plan::hosts(hosts).lease("3s")
}

#[test]
#[ignore = "needs root"]
fn moves_keep_connections_and_accept_new_clients() -> Result<()> {
    retry_on_disturbance(|| moves(&plan_with_long_lease(4), 12))
}

#[test]
#[ignore = "needs root"]
fn moves_keep_connections_in_multicast_modes() -> Result<()> {
    addr::MULTICAST_MODES
        .into_iter()
        .try_for_each(|link| retry_on_disturbance(|| moves(&plan_with_long_lease(4).link(link), 4)))
}

fn moves(plan: &Plan, count: usize) -> Result<()> {
    let _alone = ALONE.lock();
    // Covers each kind of move at least once.
    let script = Script::random(1, 4, count, &Kind::ALL);
    let report = trial::run_operations(plan, &script, TRAFFIC, |row| {
        eprintln!("{row}");
        row.ensure_no_disruption()
    })?;
    ensure!(
        report.lost() == 0 && report.alive == 0 && report.sent == report.answered,
        "{report}"
    );
    Ok(())
}

/// Returns the number of late resets to tolerate. If the machine stalls at the wrong moment, the
/// surviving hosts rejoin and slices move again after the failover, so up to one client in ten may
/// be reset late. The benchmark allows none.
fn tolerated_late_resets(death: &FailoverReport) -> usize {
    death.had / 10
}

#[test]
#[ignore = "needs root"]
fn failover_resets_only_clients_of_failed_host() -> Result<()> {
    let _alone = ALONE.lock();
    let death = trial::run_host_failure(&plan_with_long_lease(4), &[], TRAFFIC)?;
    eprintln!("{death}");
    death.ensure_clients_reset(tolerated_late_resets(&death))
}

/// Two hosts are drained in turn and keep their connections, so the failing host's slices have
/// connections on itself, on those two hosts, or on all three. Its successors must not reset
/// connections that are on other hosts.
#[test]
#[ignore = "needs root"]
fn failover_spares_connections_on_previous_owners() -> Result<()> {
    let _alone = ALONE.lock();
    let load = Load {
        connections: 300,
        addresses: 150,
        ..Load::DEFAULT
    };
    let moves = [
        Operation::Drain(3),
        Operation::Drain(1),
        Operation::Resume(3),
    ];
    let death = trial::run_host_failure(
        &plan_with_long_lease(4),
        &moves,
        Traffic { load, ..TRAFFIC },
    )?;
    eprintln!("{death}");
    ensure!(death.entangled > 50, "{death}");
    death.ensure_clients_reset(tolerated_late_resets(&death))
}

/// Each chain attached to a hook adds cost to every packet on the host.
#[test]
#[ignore = "needs root"]
fn connections_chain_exists_only_while_needed() -> Result<()> {
    let _alone = ALONE.lock();
    let lab = Lab::start(&plan_with_long_lease(2))?;
    let chains_exist = |what: &str, wanted: bool| {
        lab.wait_until(what, Duration::from_mins(1), || {
            let have: Result<Vec<bool>> = lab
                .hosts()
                .iter()
                .map(|host| host.has_chain("connections"))
                .collect();
            Ok(have? == [wanted; 2])
        })
    };
    lab.start_echo_servers()?;
    chains_exist("no chain at rest", false)?;
    // Conntrack must learn these connections while the chain is absent.
    let crowd = ConnectionPool::open_with(lab.clients(), Load::with_connections(40))?;
    let answered = |each| crowd.connections().iter().all(|one| one.answered >= each);
    lab.wait_until("all have answers", Duration::from_mins(1), || {
        Ok(answered(1))
    })?;
    ensure!(lab.host(1).onemac(&["drain"])?.code == 0);
    lab.wait_settled()?;
    chains_exist("the chain on both hosts", true)?;
    let so_far = crowd
        .connections()
        .iter()
        .map(|one| one.answered)
        .max()
        .unwrap_or(0);
    lab.wait_until("all have more answers", Duration::from_mins(1), || {
        Ok(answered(so_far + 1))
    })?;
    crowd.close()?.ensure_unbroken("drained")?;
    chains_exist("no chain after the last connection", false).map(drop)
}

#[test]
#[ignore = "needs root"]
fn drain_resume_weight_and_reload_lose_no_query() -> Result<()> {
    retry_on_disturbance(operations_lose_no_query)
}

fn operations_lose_no_query() -> Result<()> {
    let _alone = ALONE.lock();
    let script = Script::random(
        2,
        3,
        6,
        &[Kind::Drain, Kind::Resume, Kind::Weight, Kind::Reload],
    );
    let calm = |counts: Counts| {
        ensure_on_time!(counts.lost == 0, "without any move: {counts}");
        Ok(())
    };
    trial::run_queries(&plan_with_long_lease(3), &script, 1000, calm, |row| {
        eprintln!("{}: {}", row.done.operation, row.counts);
        ensure_on_time!(
            row.counts.lost == 0,
            "{}: {}",
            row.done.operation,
            row.counts
        );
        Ok(())
    })
}
