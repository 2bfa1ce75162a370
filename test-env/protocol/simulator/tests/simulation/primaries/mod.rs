//! Keeps the clients of a database away from a copy that may be outdated: that of a second primary,
//! that of a host which has booted, or that of a host which a drained one has replaced.

mod blackouts;
mod boots;
mod cluster;
mod random;
mod refused;

use std::time::Duration;

use onemac_config::{CheckRole, ClusterConfig};
use onemac_core::attempt::Ending::{Failed, Passed};
use onemac_decisions::commands::AdminCommand;
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::scenarios::{advance, node};

use self::cluster::{Cluster, DATABASE, FOLLOWER, SETTLING_MS, STEP_MS, Setup, lift_bar};

/// The time until a second primary is barred. The check runs once per step, and one failure counts.
const BAR_MS: u64 = 30_000 + STEP_MS;

const PAIR: Setup = Setup {
    seed: 1,
    hosts: 2,
    preempt: false,
    role: Some(CheckRole::Primary),
};

/// Returns a pair in which the check has passed on both hosts for this long, and then fails on ns0.
fn failure_after_two_primaries(setup: Setup, ms: u64) -> Cluster {
    let mut cluster = Cluster::start(setup);
    cluster.set_check(1, Passed);
    cluster.run(ms);

    cluster.set_check(0, Failed);
    cluster.run(SETTLING_MS);
    cluster
}

#[test]
fn second_primary_takes_over_until_it_is_barred() {
    let early = failure_after_two_primaries(PAIR, BAR_MS - SETTLING_MS);
    assert_eq!(early.active(), Some(1));

    let late = failure_after_two_primaries(PAIR, BAR_MS + SETTLING_MS);
    assert_eq!(late.active(), None);
}

/// The old primary's check counts its failures while the new one's already passes.
#[test]
fn promoted_host_is_not_barred_while_a_slow_check_may_still_fail() {
    const SLOW_BAR_MS: u64 = 30_000 + 5 * 10_000;

    for (overlap_ms, expected) in [
        (SLOW_BAR_MS - 2 * SETTLING_MS, Some(1)),
        (SLOW_BAR_MS + SETTLING_MS, None),
    ] {
        let mut cluster = Cluster::start(PAIR);
        let mut file = ClusterConfig::clone(&cluster.world.file(0).config);
        file.services[0].check[0].timeout = Duration::from_secs(10);
        file.services[0].check[0].fall = 5;
        for host in 0..2 {
            let force = true;
            cluster.world.reload(host, &file, force);
        }
        cluster.run(SETTLING_MS);

        cluster.set_check(1, Passed);
        cluster.run(overlap_ms);
        cluster.set_check(0, Failed);
        cluster.run(SETTLING_MS);
        assert_eq!(cluster.active(), expected, "after {overlap_ms} ms");
    }
}

#[test]
fn replica_is_not_barred() {
    let role = Some(CheckRole::Replica);
    let cluster = failure_after_two_primaries(Setup { role, ..PAIR }, BAR_MS + SETTLING_MS);
    assert_eq!(cluster.active(), Some(1));
}

#[test]
fn managed_primary_is_barred() {
    let role = Some(CheckRole::Managed);
    let cluster = failure_after_two_primaries(Setup { role, ..PAIR }, BAR_MS + SETTLING_MS);
    assert_eq!(cluster.active(), None);
}

#[test]
fn bar_outlasts_a_failing_check_while_no_host_is_active() {
    let mut cluster = failure_after_two_primaries(PAIR, BAR_MS + SETTLING_MS);
    for ending in [Failed, Passed] {
        cluster.set_check(1, ending);
        cluster.run(SETTLING_MS);
    }
    assert_eq!(cluster.active(), None);

    cluster.command(1, lift_bar());
    cluster.run(SETTLING_MS);
    assert_eq!(cluster.active(), Some(1));
}

/// A connection pooler there would pass its clients to the outdated server.
#[test]
fn barred_host_is_no_last_resort_for_a_follower() {
    let mut cluster = failure_after_two_primaries(PAIR, BAR_MS + SETTLING_MS);
    assert!(cluster.serves_follower(0));

    cluster.world.inject_fault(Fault::PowerCut { host: 0 });
    cluster.run(SETTLING_MS);
    assert!(!cluster.serves_follower(1));

    cluster.world.inject_fault(Fault::Restart { host: 1 });
    cluster.run(SETTLING_MS);
    assert!(!cluster.serves_follower(1));

    cluster.command(1, lift_bar());
    cluster.run(SETTLING_MS);
    assert!(cluster.serves_follower(1));
}

#[test]
fn bar_ends_when_the_host_becomes_a_replica() {
    let mut cluster = failure_after_two_primaries(PAIR, BAR_MS + SETTLING_MS);
    for (host, ending) in [(0, Passed), (1, Failed), (0, Failed), (1, Passed)] {
        cluster.set_check(host, ending);
        cluster.run(SETTLING_MS);
    }
    assert_eq!(cluster.active(), Some(1));
}

/// For an agent that does not resume, the check has no result that it could keep.
#[test]
fn refused_check_does_not_end_a_bar() {
    let mut cluster = Cluster::start(PAIR);
    cluster.set_check(1, Passed);
    cluster.run(BAR_MS + SETTLING_MS);

    cluster.world.kill(1);
    cluster.run(SETTLING_MS);
    cluster.world.hosts[1].are_checks_refused = true;
    cluster.world.start(1, Incarnation::Later);
    cluster.run(SETTLING_MS);

    let healths = cluster.world.hosts[1].node.as_ref().unwrap().healths();
    assert!(!healths.is_check_passing(DATABASE, 0));
    assert!(healths.bars().contains(DATABASE));
}

#[test]
fn bar_follows_a_renamed_service() {
    let mut cluster = Cluster::start(PAIR);
    cluster.set_check(1, Passed);
    cluster.run(BAR_MS + SETTLING_MS);

    let mut file = ClusterConfig::clone(&cluster.world.file(0).config);
    file.services[0].name = "renamed".into();
    file.services[1].follows = Some("renamed".into());
    for host in 0..2 {
        let force = true;
        cluster.world.reload(host, &file, force);
    }

    let has_bar = |world: &_| node(world, 1).as_member().unhealthy.contains("renamed");
    let end = cluster.world.now + 1000 * onemac_sim::clock::MS;
    assert_eq!(cluster.world.run(end, has_bar), Ok(true));
}

/// Returns a pair in which ns1 has taken over in spite of a command, and ns0 has recovered.
fn last_resort(preempt: bool, command: AdminCommand) -> Cluster {
    let role = None;
    let mut cluster = Cluster::start(Setup {
        role,
        preempt,
        ..PAIR
    });
    cluster.set_check(1, Passed);
    cluster.command(1, command);
    cluster.run(SETTLING_MS);

    cluster.set_check(0, Failed);
    cluster.run(SETTLING_MS);
    assert_eq!(cluster.active(), Some(1));

    cluster.set_check(0, Passed);
    cluster.run(SETTLING_MS);
    cluster
}

#[test]
fn promoted_host_stays_until_it_is_taken_out_again() {
    let follower = Some(FOLLOWER.into());
    for command in [
        AdminCommand::PersistentDrain { service: None },
        AdminCommand::Drain {
            service: Some(DATABASE.into()),
        },
        AdminCommand::Drain { service: follower },
        AdminCommand::Weight { weight: 0 },
    ] {
        let mut cluster = last_resort(false, command.clone());
        cluster.world.kill(1);
        cluster.world.start(1, Incarnation::Same);
        cluster.run(SETTLING_MS);
        cluster.world.inject_fault(Fault::Restart { host: 0 });
        cluster.run(SETTLING_MS);
        assert_eq!(cluster.active(), Some(1), "{command}");

        cluster.command(1, command.clone());
        cluster.run(SETTLING_MS);
        assert_eq!(cluster.active(), Some(0), "{command}");
    }
}

/// The second agent inherits what the first one saved before it had heard its peer.
#[test]
fn promoted_host_stays_through_two_quick_restarts() {
    for gap_ms in [0, 1, 5] {
        let mut cluster = last_resort(false, AdminCommand::Drain { service: None });
        for _ in 0..2 {
            cluster.world.kill(1);
            cluster.world.start(1, Incarnation::Same);
            advance(&mut cluster.world, gap_ms);
        }

        cluster.run(SETTLING_MS);
        assert_eq!(cluster.active(), Some(1), "after a gap of {gap_ms} ms");
    }
}

#[test]
fn drained_host_gives_way_with_preempt() {
    let cluster = last_resort(true, AdminCommand::Drain { service: None });
    assert_eq!(cluster.active(), Some(0));
}
