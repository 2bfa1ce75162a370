//! A cluster with an absent host must sit out small disturbances like a complete one.

use onemac_core::node::{Mutation, Partition};
use onemac_sim::config::Config;
use onemac_sim::fault::{Fault, Incarnation};
use onemac_sim::scenarios::{advance, at, config, converged_cluster, cut, node, violations};
use onemac_sim::world::World;

use crate::disturbances::{HALF_A_LEASE_MS, configs, disturbances, loss, pause};

const STOP: Fault = Fault::Leave { host: 2 };
const START: Fault = Fault::Start {
    host: 2,
    incarnation: Incarnation::Later,
};

/// Returns a settled cluster from which `fault` has removed ns2.
fn cluster_after(config: &Config, fault: Fault) -> World {
    // A host leaves only when its connections have ended.
    let mut world = converged_cluster(&Config {
        connections_end: 1000,
        ..config.clone()
    });
    world.inject_fault(fault);
    advance(&mut world, 6000 + config.seed * 137 % 1000);
    assert!(world.hosts[2].node.is_none());

    world.counts = Default::default();
    world
}

fn incarnations(world: &World) -> [u64; 2] {
    [0, 1].map(|host| node(world, host).incarnation())
}

fn interrupt_switch(world: &mut World) {
    for host in 0..world.hosts.len() {
        world.inject_fault(loss(host, HALF_A_LEASE_MS, 1000, 1000));
    }
}

fn changes_anything(mut world: World, disturb: impl FnOnce(&mut World)) -> bool {
    let before = incarnations(&world);
    disturb(&mut world);
    advance(&mut world, 4000);
    world.counts.moves > 0 || incarnations(&world) != before
}

#[test]
fn disturbance_of_half_a_lease_changes_nothing() {
    for (hosts, absence) in [(3, STOP), (4, STOP), (3, Fault::PowerCut { host: 2 })] {
        for config in configs(hosts, 0).take(12) {
            let run = format!("{hosts} hosts, {absence:?}, seed {}", config.seed);
            let world = cluster_after(&config, absence.clone());
            assert!(!changes_anything(world, interrupt_switch), "{run}");

            for fault in disturbances(config.seed as usize % 2, HALF_A_LEASE_MS) {
                let world = cluster_after(&config, absence.clone());
                let has_changed = changes_anything(world, |it| it.inject_fault(fault.clone()));
                assert!(!has_changed, "{run}, {fault:?}");
            }
        }
    }
}

#[test]
fn interruption_stops_a_host_without_the_limited_promise() {
    let mut worlds = configs(3, 0)
        .take(12)
        .map(|config| cluster_after(&config.with_mutation(Mutation::NoLimitedPromise), STOP));
    assert!(worlds.any(|world| changes_anything(world, interrupt_switch)));
}

#[test]
fn stalling_peer_does_not_stop_the_healthy_host() {
    let mut configs = configs(3, 0);
    for first_ms in (200..=1000).step_by(40) {
        for gap_ms in [1, 20, 50, 150] {
            let mut world = cluster_after(&configs.next().unwrap(), STOP);
            let before = node(&world, 0).incarnation();

            for ms in [first_ms, 600, first_ms] {
                world.inject_fault(pause(1, ms, 0));
                advance(&mut world, ms + gap_ms);
            }
            advance(&mut world, 3000);

            assert_eq!(
                node(&world, 0).incarnation(),
                before,
                "{first_ms} ms, {gap_ms} ms apart"
            );
        }
    }
}

#[test]
fn start_during_an_interruption_stops_no_host() {
    for (start_ms, config) in (0..600).step_by(40).zip(configs(3, 0)) {
        let mut world = cluster_after(&config, STOP);
        let before = incarnations(&world);

        interrupt_switch(&mut world);
        advance(&mut world, start_ms);
        world.inject_fault(START);
        advance(&mut world, 4000);

        assert_eq!(incarnations(&world), before, "start after {start_ms} ms");
    }
}

/// ns2 starts in a partition and takes every slice. It then hears ns0, which does not hear it,
/// keeps promising and takes over from ns1.
#[test]
fn host_that_has_returned_unheard_is_safe() {
    let mut plan = vec![
        at(2500, STOP),
        at(5000, cut(&[2], &[0, 1], 7000)),
        at(5000, cut(&[1], &[2], 7000)),
        at(5000, cut(&[0], &[2], 3100)),
        at(5100, START),
        at(8300, Fault::Leave { host: 1 }),
    ];
    plan.extend(
        (8000..10_000)
            .step_by(300)
            .map(|ms| at(ms, pause(0, 250, 0))),
    );
    plan.sort_by_key(|fault| fault.at);

    let config = Config {
        connections_end: 1000,
        fault_phase_ms: 12_000,
        ..config(3, Partition::Serve)
    };
    assert_eq!(violations(20, None, &plan, &config), []);
}
