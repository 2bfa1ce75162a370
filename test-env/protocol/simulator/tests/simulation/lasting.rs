//! Scenarios with connections that never close by themselves.

use std::time::Duration;

use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_sim::config::Config;
use onemac_sim::fault::{AdminCommand, Fault, Incarnation};
use onemac_sim::files::NO_OP_CHANGE;
use onemac_sim::mask::Mask;
use onemac_sim::scenarios::{advance, config, converged_cluster, node};
use onemac_sim::world::World;

const DRAIN_TIMEOUT_MS: u64 = 30_000;
/// Long enough for a join or a handover, and for the lists that follow.
const SETTLE_MS: u64 = 8_000;

fn cluster(hosts: usize) -> Config {
    let mut config = Config {
        connections_end: 0,
        services: vec![Service::shared("default")],
        ..config(hosts, Partition::Serve)
    };
    config.variants.drain_timeout = Some(Duration::from_millis(DRAIN_TIMEOUT_MS));
    config
}

/// Returns a world in which ns0 has connections in the slices of ns1, after a drain of that host.
fn after_maintenance(config: &Config) -> World {
    let mut world = converged_cluster(config);
    world.command(1, AdminCommand::Drain);
    advance(&mut world, DRAIN_TIMEOUT_MS + SETTLE_MS);
    world.command(1, AdminCommand::Resume);
    advance(&mut world, SETTLE_MS);

    assert!(!moved_connections(&world).is_empty());
    world
}

/// Returns the slices of other hosts in which ns0 has connections.
fn moved_connections(world: &World) -> Mask {
    world.hosts[0].kernel.alive.minus(&world.accepted_slices(0))
}

/// Returns the slices in which ns1 resets no unknown connection.
fn silent_slices(world: &World) -> Mask {
    world.hosts[1].kernel.installed.silent
}

#[test]
fn host_in_service_keeps_its_connections_through_restarts_and_reloads() {
    let mut world = after_maintenance(&cluster(2));
    let kept = moved_connections(&world);

    let reload = |host| Fault::Stage {
        host,
        config: NO_OP_CHANGE,
    };
    for fault in [Fault::Restart { host: 0 }, reload(0), reload(1)] {
        world.inject_fault(fault);
        advance(&mut world, DRAIN_TIMEOUT_MS * 2);
        assert_eq!(kept.minus(&world.hosts[0].kernel.alive), Mask::default());
    }
}

#[test]
fn timeout_counts_from_the_start_of_the_latest_drain() {
    let mut world = after_maintenance(&cluster(2));
    let kept = moved_connections(&world);
    advance(&mut world, DRAIN_TIMEOUT_MS * 2);

    for command in [
        AdminCommand::Drain,
        AdminCommand::Resume,
        AdminCommand::Drain,
    ] {
        world.command(0, command);
        advance(&mut world, DRAIN_TIMEOUT_MS * 9 / 10);
        assert_eq!(kept.minus(&world.hosts[0].kernel.alive), Mask::default());
    }

    advance(&mut world, DRAIN_TIMEOUT_MS / 5);
    assert_eq!(world.hosts[0].kernel.alive, Mask::default());
}

#[test]
fn host_without_weight_is_out_of_service() {
    let mut world = after_maintenance(&cluster(2));
    world.command(0, AdminCommand::Weight(0));
    advance(&mut world, DRAIN_TIMEOUT_MS + SETTLE_MS);
    assert_eq!(world.hosts[0].kernel.alive, Mask::default());
}

#[test]
fn healthy_standby_keeps_the_limit() {
    let single = Service {
        hosts: ["ns1", "ns0"].map(|host| (host.into(), None)).into(),
        mode: Mode::Single { preempt: true },
        ..Service::shared("default")
    };
    let mut world = after_maintenance(&Config {
        services: vec![single],
        ..cluster(2)
    });

    advance(&mut world, DRAIN_TIMEOUT_MS);
    assert_eq!(moved_connections(&world), Mask::default());
}

/// Unlike a standby, this host has slices of the service, so only the setting starts its timeout.
#[test]
fn host_in_service_keeps_the_limit_only_for_sessions() {
    for has_sessions in [true, false] {
        let mut config = Config {
            services: vec![Service::shared("dns")],
            ..cluster(2)
        };
        config.variants.sessions = Some(has_sessions);
        let mut world = after_maintenance(&config);

        advance(&mut world, DRAIN_TIMEOUT_MS);
        assert!(!world.accepted_slices(0).is_empty());
        assert_eq!(moved_connections(&world).is_empty(), has_sessions);
    }
}

#[test]
fn owner_resets_unknown_connections_from_drain_timeout_onwards() {
    let mut world = converged_cluster(&cluster(2));
    world.command(0, AdminCommand::Weight(1));
    world.command(1, AdminCommand::Weight(1));
    // No list may be left over from the start.
    world.config.connections_end = 1000;
    advance(&mut world, SETTLE_MS);
    world.config.connections_end = 0;
    advance(&mut world, 100);

    world.command(1, AdminCommand::Weight(3));
    advance(&mut world, SETTLE_MS);
    let kept = moved_connections(&world);
    assert!(!kept.is_empty());
    assert_eq!(silent_slices(&world), kept, "a planned move needs no lists");

    // The second wait includes a refresh of the lists.
    for ms in [DRAIN_TIMEOUT_MS * 9 / 10 - SETTLE_MS, 660_000] {
        advance(&mut world, ms);
        assert_eq!(world.hosts[1].kernel.installed.successor, kept);
        assert_eq!(moved_connections(&world), kept);
    }
}

#[test]
fn host_that_returns_from_a_crash_resets_its_former_clients_at_once() {
    for (hosts, absence_ms) in [(2, 100), (2, 3000), (2, DRAIN_TIMEOUT_MS * 2), (4, 3000)] {
        let mut world = after_maintenance(&cluster(hosts));
        advance(&mut world, DRAIN_TIMEOUT_MS * 2);
        let kept = moved_connections(&world);

        world.kill(1);
        world.hosts[1].kernel.clear();
        advance(&mut world, absence_ms);
        world.inject_fault(Fault::Start {
            host: 1,
            incarnation: Incarnation::Later,
        });
        advance(&mut world, SETTLE_MS);

        assert!(!world.accepted_slices(1).is_empty());
        assert_eq!(silent_slices(&world), Mask::default(), "{absence_ms} ms");
        assert_eq!(kept.minus(&world.hosts[0].kernel.alive), Mask::default());
    }
}

#[test]
fn restarted_owner_gets_its_lists_again() {
    let mut world = after_maintenance(&cluster(2));
    advance(&mut world, DRAIN_TIMEOUT_MS * 2);
    let incarnation = node(&world, 1).incarnation();

    world.inject_fault(Fault::Restart { host: 1 });
    advance(&mut world, 2000);
    assert_eq!(node(&world, 1).incarnation(), incarnation);
    assert_eq!(silent_slices(&world), Mask::default());
}
