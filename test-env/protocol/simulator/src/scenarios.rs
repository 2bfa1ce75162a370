//! Helpers for scenario tests, which either run a fault plan or drive their own world step by step.

use std::time::Duration;

use onemac_core::node::{Mutation, Node, Partition, Status};
use onemac_core::service::Service;
use onemac_core::time::Timing;

use crate::check::Checks;
use crate::clock::MS;
use crate::config::{
    CONNECTIONS_CLOSE_PERMILLE, Config, LocalFeatures, Router, RunKind, ShareChanges, Variants,
};
use crate::convergence::is_converged;
use crate::fault::{Fault, HostSet, PlannedFault};
use crate::network::Impairment;
use crate::run::run;
use crate::world::{Violation, World};

/// Returns the parameters of a fault-free cluster with the default timing.
pub fn config(hosts: usize, partition: Partition) -> Config {
    Config {
        seed: 1,
        hosts,
        slices: 16,
        services: vec![Service::shared("default")],
        timing: Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
        },
        partition,
        drift_ppm: 0,
        router: Router::Plain,
        own_network: false,
        reads_every_ms: 0,
        reads_together: false,
        connections_end: CONNECTIONS_CLOSE_PERMILLE,
        frames_every_ms: 100,
        probes: true,
        is_dual_stack: true,
        kind: RunKind::AnyFault,
        fault_phase_ms: 8000,
        mutation: None,
        defect: None,
        relay: None,
        shares: ShareChanges::None,
        reloads_move_ports: false,
        service_change: None,
        local: LocalFeatures::default(),
        variants: Variants::default(),
    }
}

/// Schedules a fault at the given time in milliseconds.
pub fn at(ms: u64, fault: Fault) -> PlannedFault {
    PlannedFault::at_ms(ms, fault)
}

/// Runs the same faults with several seeds and returns the violations.
pub fn violations(
    seeds: u64,
    mutation: Option<Mutation>,
    plan: &[PlannedFault],
    config: &Config,
) -> Vec<Violation> {
    let configs = (0..seeds).map(|seed| Config {
        seed,
        mutation,
        ..config.clone()
    });

    configs
        .filter_map(|config| run(&config, plan, false).violation)
        .collect()
}

/// Returns the set of these hosts.
pub fn bits(hosts: &[usize]) -> HostSet {
    hosts.iter().map(|host| 1 << host).sum()
}

/// Returns a fault that drops all datagrams from `from` to `to`.
pub fn cut(from: &[usize], to: &[usize], ms: u64) -> Fault {
    Fault::Cut {
        from: bits(from),
        to: bits(to),
        ms,
    }
}

/// Returns a plan in which ns0 and ns1 are partitioned from ns3 and ns4, while ns2 hears every
/// host. Only three hosts receive a new configuration, and datagrams are dropped so that no host
/// relays reports. A host that votes for a view that omits a host it can hear may then cause split
/// brain.
pub fn two_sides() -> Vec<PlannedFault> {
    let mut plan = no_datagrams(5);
    plan.extend([
        at(4000, cut(&[0, 1], &[3, 4], 4000)),
        at(4000, cut(&[3, 4], &[0, 1], 4000)),
        at(5500, Fault::Stage { host: 2, config: 1 }),
        at(5510, Fault::Stage { host: 3, config: 1 }),
        at(5520, Fault::Stage { host: 4, config: 1 }),
    ]);
    plan
}

/// Returns faults that stop all hosts from receiving datagrams shortly before the four-second mark,
/// so that no host relays reports.
pub fn no_datagrams(hosts: usize) -> Vec<PlannedFault> {
    let into = Impairment {
        no_datagrams: true,
        ..Impairment::default()
    };

    let faults = (0..hosts).map(|host| Fault::Port {
        host,
        into,
        out: Impairment::default(),
        ms: 6000,
    });
    faults.map(|fault| at(3900, fault)).collect()
}

/// Returns a cluster that has converged, so that every slice has its owner, and has then been idle
/// for a while.
pub fn converged_cluster(config: &Config) -> World {
    let mut world = World::new(config.clone(), &[], Checks::new(config, &[]));
    assert_eq!(
        world.run(6000 * MS, is_converged),
        Ok(true),
        "the cluster did not converge"
    );
    advance(&mut world, 2000);
    world
}

/// Returns a cluster whose agents have crashed and whose leases have expired.
pub fn crashed_cluster(config: &Config) -> World {
    let mut world = World::new(config.clone(), &[], Checks::new(config, &[]));
    advance(&mut world, 2000);
    (0..config.hosts).for_each(|host| world.kill(host));
    advance(&mut world, 2000);
    world
}

/// Advances the time and asserts that no invariant is violated.
pub fn advance(world: &mut World, ms: u64) {
    assert_eq!(world.run(world.now + ms * MS, |_| false), Ok(false));
}

/// Returns the core of a running agent.
pub fn node(world: &World, host: usize) -> &Node {
    world.hosts[host].node.as_ref().expect("its agent runs")
}

/// Returns a host's view of its own status and that of its peers.
pub fn status(world: &World, host: usize) -> Status {
    node(world, host).status(world.hosts[host].clock.read(world.now))
}

/// Returns the number of slices that each host accepts.
pub fn owned(world: &World) -> Vec<u32> {
    (0..world.hosts.len())
        .map(|host| world.accepted_slices(host).len())
        .collect()
}
