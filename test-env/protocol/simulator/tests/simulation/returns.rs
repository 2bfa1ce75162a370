//! A host that comes back after a fault must cause no needless move and lose no connection.

use onemac_core::service::Mode;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Router};
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::scenarios::{advance, converged_cluster, node, owned};
use onemac_sim::world::World;

use crate::disturbances::{clusters, configs, loss, pause};

/// Returns active/standby pairs in which ns0 is active.
fn pairs(preempt: bool) -> impl Iterator<Item = World> {
    configs(2, 0).take(8).map(move |mut config: Config| {
        config.services[0].mode = Mode::Single { preempt };
        let mut world = converged_cluster(&config);
        make_standby(&mut world, 1);
        world
    })
}

fn make_standby(world: &mut World, host: usize) {
    world.inject_fault(Fault::Unhealthy {
        host,
        service: 0,
        ms: 1000,
    });
    advance(world, 3000);
    assert_eq!(owned(world)[host], 0);
}

/// Pauses a host until just after the end of its lease.
fn pause_beyond_lease(world: &mut World, host: usize) {
    let seq = node(world, host).report().stamp.seq;
    while node(world, host).report().stamp.seq == seq {
        advance(world, 1);
    }
    world.inject_fault(pause(host, 801, usize::MAX));
}

#[test]
fn host_that_wakes_up_before_it_is_declared_down_stays_active() {
    for (preempt, active) in [(true, 0), (false, 0), (false, 1)] {
        for mut world in pairs(preempt) {
            make_standby(&mut world, 1 - active);
            let before = node(&world, active).incarnation();

            pause_beyond_lease(&mut world, active);
            let has_moved = world.run(world.now + 3000 * MS, |world| owned(world)[1 - active] > 0);

            assert_eq!(
                has_moved,
                Ok(false),
                "seed {}, ns{active}",
                world.config.seed
            );
            assert_eq!(owned(&world)[active], 16);
            assert_ne!(node(&world, active).incarnation(), before);
        }
    }
}

/// Such a host sends several reports at once, which the network may reorder.
#[test]
fn host_that_wakes_up_in_time_stays_active_in_every_schedule() {
    for mut config in configs(2, 0).take(200) {
        config.services[0].mode = Mode::Single { preempt: false };
        let mut world = converged_cluster(&config);
        make_standby(&mut world, 1);

        pause_beyond_lease(&mut world, 0);
        let has_moved = world.run(world.now + 1500 * MS, |world| owned(world)[1] > 0);
        assert_eq!(has_moved, Ok(false), "seed {}", config.seed);
    }
}

#[test]
fn host_that_keeps_pausing_loses_the_role_only_with_preempt() {
    for (preempt, expected) in [(false, [16, 0]), (true, [0, 16])] {
        for mut world in pairs(preempt) {
            for _ in 0..2 {
                pause_beyond_lease(&mut world, 0);
                advance(&mut world, 3000);
            }
            assert_eq!(owned(&world), expected, "seed {}", world.config.seed);
        }
    }
}

#[test]
fn held_down_host_stays_active_without_preempt_when_its_peer_returns() {
    for (preempt, expected) in [(false, [16, 0]), (true, [0, 16])] {
        for mut world in pairs(preempt) {
            world.inject_fault(Fault::PowerCut { host: 1 });
            advance(&mut world, 2000);
            for _ in 0..2 {
                world.inject_fault(pause(0, 1000, 0));
                advance(&mut world, 5000);
            }

            world.start(1, Incarnation::Later);
            advance(&mut world, 3000);

            assert!(node(&world, 0).own_grade().is_held_down);
            assert_eq!(owned(&world), expected, "seed {}", world.config.seed);
        }
    }
}

#[test]
fn host_that_is_heard_rejoining_keeps_its_connections() {
    for ms in [3500, 4500] {
        for (mut world, host) in clusters(2, 0).take(8) {
            world.inject_fault(loss(host, ms, 1000, 1000));
            advance(&mut world, 12_000);
            assert_eq!(
                world.counts.connection_losses, 0,
                "seed {}, {ms} ms",
                world.config.seed
            );
        }
    }
}

#[test]
fn host_on_a_lossy_link_gets_its_clients_back_only_when_the_loss_has_ended() {
    const LOSS_MS: u64 = 240_000;
    let shared = clusters(2, 0).filter(|(world, _)| world.config.services[0].mode == Mode::Shared);

    // A router that limits ARP loses the healthy host's probes too.
    let plain = shared.filter(|(world, _)| world.config.router == Router::Plain);

    for (mut world, host) in plain.take(4) {
        let seed = world.config.seed;
        let end = world.now + LOSS_MS * MS;
        let has_slices = |world: &World| owned(world)[host] > 0;
        world.inject_fault(loss(host, LOSS_MS, 200, 200));

        // It takes a history of probes to tell steady loss from an interruption.
        advance(&mut world, 30_000);
        assert_eq!(
            world.run(end, |world| !has_slices(world)
                && node(world, host).own_grade().has_fault()),
            Ok(true),
            "seed {seed}"
        );

        assert_eq!(world.run(end, has_slices), Ok(false), "seed {seed}");
        assert_eq!(
            world.run(end + 60_000 * MS, has_slices),
            Ok(true),
            "seed {seed}"
        );
    }
}
