//! Tests for a failed uplink between the router's switch and a second switch.

use onemac_core::node::Partition;
use onemac_sim::check::Checks;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Releases, Router, RunKind};
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::scenarios::{advance, at, bits, config, converged_cluster, node, owned};
use onemac_sim::world::World;

const FOREVER: u64 = 3_600_000;

/// Returns clusters that have been running for long enough to know their router.
fn clusters(hosts: usize, router: Router) -> impl Iterator<Item = World> {
    (0..5).map(move |seed| {
        let mut world = converged_cluster(&Config {
            seed,
            router,
            ..config(hosts, Partition::Serve)
        });
        advance(&mut world, 8000 + seed * 200);
        world
    })
}

fn no_frames_to(far: &[usize]) -> Fault {
    Fault::Uplink {
        far: bits(far),
        inbound_loss: 1000,
        blocks_outbound: false,
        ms: FOREVER,
    }
}

/// Asserts that the hosts in `serving` own all slices within `ms`, and keep them.
fn assert_served_by(world: &mut World, serving: &[usize], ms: u64) {
    let is_served =
        |world: &World| serving.iter().map(|host| owned(world)[*host]).sum::<u32>() == 16;
    assert_eq!(
        world.run(world.now + ms * MS, is_served),
        Ok(true),
        "{:?}",
        world.config
    );
    advance(world, 2000);
    assert_eq!(
        world.run(world.now + 30_000 * MS, |world| !is_served(world)),
        Ok(false),
        "{:?}",
        world.config
    );
}

#[test]
fn half_of_the_hosts_yield_when_nothing_reaches_their_switch() {
    for mut world in clusters(4, Router::Plain) {
        world.inject_fault(no_frames_to(&[0, 1]));
        assert_served_by(&mut world, &[2, 3], 3000);
    }
}

#[test]
fn quorum_yields_when_nothing_reaches_its_switch() {
    for router in [Router::Plain, Router::LimitsEachSource, Router::None] {
        for mut world in clusters(3, router) {
            world.inject_fault(no_frames_to(&[0, 1]));
            advance(&mut world, 500);
            assert_served_by(&mut world, &[2], 4500);
        }
    }
}

#[test]
fn quorum_yields_when_few_frames_reach_its_switch() {
    let lossy = Fault::Uplink {
        far: bits(&[0, 1]),
        inbound_loss: 900,
        blocks_outbound: false,
        ms: FOREVER,
    };
    let plan = [at(10_000, lossy)];
    for seed in 0..7 {
        let config = Config {
            seed,
            ..config(3, Partition::Serve).with_releases(Releases::Current)
        };
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        advance(&mut world, 30_000);
        assert_eq!(
            world.run(60_000 * MS, |world| owned(world) != [0, 0, 16]),
            Ok(false),
            "seed {seed}"
        );
    }
}

#[test]
fn hosts_behind_a_failed_uplink_yield_to_a_peer_that_boots_later() {
    let plan = [
        at(8000, Fault::PowerCut { host: 2 }),
        at(13_000, no_frames_to(&[0, 1])),
        at(
            13_000,
            Fault::Start {
                host: 2,
                incarnation: Incarnation::Later,
            },
        ),
    ];
    for seed in 0..4 {
        let config = Config {
            seed,
            kind: RunKind::Persistent,
            ..config(3, Partition::Serve)
        };
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        advance(&mut world, 28_000);
        assert_eq!(owned(&world), [0, 0, 16], "seed {seed}");
    }
}

#[test]
fn quorum_keeps_serving_local_clients_when_a_host_and_the_probed_machine_fail_together() {
    for mut world in clusters(3, Router::None) {
        let incarnations = |world: &World| [0, 1].map(|host| node(world, host).incarnation());
        let before = incarnations(&world);
        world.inject_fault(Fault::RouterDown { ms: FOREVER });
        world.inject_fault(Fault::PowerCut { host: 2 });
        assert_served_by(&mut world, &[0, 1], 1100);
        assert_eq!(incarnations(&world), before);
    }
}

#[test]
fn short_router_outage_does_not_stop_the_survivors_of_an_earlier_failure() {
    for mut world in clusters(3, Router::Plain) {
        world.inject_fault(Fault::PowerCut { host: 2 });
        advance(&mut world, 3000);
        world.inject_fault(Fault::RouterDown { ms: 8000 });
        let is_disturbed = |world: &World| owned(world).iter().sum::<u32>() < 16;
        assert_eq!(world.run(world.now + 20_000 * MS, is_disturbed), Ok(false));
    }
}

#[test]
fn quorum_serves_again_when_the_router_returns_after_failing_with_a_host() {
    for mut world in clusters(3, Router::Plain) {
        world.inject_fault(Fault::RouterDown { ms: 30_000 });
        world.inject_fault(Fault::PowerCut { host: 2 });
        advance(&mut world, 30_000);
        assert_served_by(&mut world, &[0, 1], 3000);
    }
}
