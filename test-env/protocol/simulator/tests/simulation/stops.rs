//! Stops with open connections, and what a host keeps across a restart or a reboot.

use std::time::Duration;

use onemac_core::load::Share;
use onemac_core::node::Partition;
use onemac_decisions::operator::PersistentDrain;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, ShareChanges};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation};
use onemac_sim::scenarios::{advance, config, converged_cluster, node, owned};
use onemac_sim::world::World;

const STOP_TIMEOUT_MS: u64 = 3000;
/// Time for a handover, and for the report that ends a stop.
const EXIT_MS: u64 = 500;

/// Returns a pair whose connections never close, and in which ns1 has begun to stop.
fn stopping_pair() -> World {
    let mut config = config(2, Partition::Serve);
    config.connections_end = 0;
    config.local.stop_timeout = Some(Duration::from_millis(STOP_TIMEOUT_MS));

    let mut world = converged_cluster(&config);
    world.leave(1);
    world
}

fn has_connections(world: &World) -> bool {
    !world.hosts[1].kernel.alive.is_empty()
}

fn reboot(world: &mut World, host: usize) {
    world.inject_fault(Fault::PowerCut { host });
    advance(world, 2000);
    world.inject_fault(Fault::boot(host));
    advance(world, 3000);
}

#[test]
fn stop_waits_for_connections_until_its_timeout() {
    let mut world = stopping_pair();
    advance(&mut world, STOP_TIMEOUT_MS - 1);
    assert!(world.hosts[1].is_leaving() && has_connections(&world));

    advance(&mut world, EXIT_MS);
    assert!(world.hosts[1].node.is_none());
    assert_eq!(
        (owned(&world), world.counts.stop_timeouts),
        (vec![16, 0], 1)
    );
}

#[test]
fn second_signal_ends_the_wait() {
    let mut world = stopping_pair();
    advance(&mut world, EXIT_MS);
    world.end_stop_wait(1);
    advance(&mut world, EXIT_MS);
    assert!(world.hosts[1].node.is_none());
}

#[test]
fn resume_cancels_the_stop_timeout() {
    let mut world = stopping_pair();
    advance(&mut world, EXIT_MS);
    world.command(1, AdminCommand::Resume);
    advance(&mut world, EXIT_MS);

    world.command(1, AdminCommand::Drain);
    advance(&mut world, STOP_TIMEOUT_MS);
    assert!(world.hosts[1].is_staying() && has_connections(&world));
}

#[test]
fn only_a_persistent_drain_outlasts_a_reboot() {
    for (command, stays_drained) in [
        (AdminCommand::Drain, false),
        (AdminCommand::PersistentDrain, true),
    ] {
        let mut world = converged_cluster(&config(2, Partition::Serve));
        world.command(1, command);
        reboot(&mut world, 1);
        assert_eq!(owned(&world)[1] == 0, stays_drained, "{command:?}");

        world.command(1, AdminCommand::Resume);
        reboot(&mut world, 1);
        assert!(owned(&world)[1] > 0, "{command:?}");
    }
}

#[test]
fn drain_that_cannot_be_stored_stays_in_effect() {
    let mut world = converged_cluster(&config(2, Partition::Serve));
    world.command(1, AdminCommand::PersistentDrain);
    world.step(1, |agent, _| {
        agent.set_persistent_drain(PersistentDrain::default())
    });
    advance(&mut world, 1000);

    assert_eq!(owned(&world), [16, 0]);
    assert!(
        world.hosts[1]
            .node
            .as_ref()
            .unwrap()
            .persistent_drain()
            .is_empty()
    );
}

#[test]
fn restart_skips_the_slow_start_that_follows_a_stop() {
    let slow_start = Duration::from_secs(10);
    let config = Config {
        shares: ShareChanges::Scripted { slow_start },
        ..config(2, Partition::Serve)
    };

    for is_restart in [true, false] {
        let mut world = converged_cluster(&config);
        advance(&mut world, 12_000);

        world.hosts[1].stops_for_restart = is_restart;
        world.leave(1);
        let has_exited = world.run(world.now + 30_000 * MS, |world| {
            world.hosts[1].node.is_none()
        });
        assert_eq!(has_exited, Ok(true));

        world.start(1, Incarnation::Same);
        advance(&mut world, 3000);
        let share = node(&world, 1).share_of("ns1", "default");
        assert_eq!(share == Share::FULL, is_restart);
    }
}
