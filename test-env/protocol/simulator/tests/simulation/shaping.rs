//! Tests for hosts whose VIP traffic arrives but bypasses the rules, as with inbound shaping.

use onemac_core::node::Partition;
use onemac_sim::config::Config;
use onemac_sim::fault::Fault;
use onemac_sim::scenarios::{advance, config, converged_cluster, owned};
use onemac_sim::world::World;

const SHAPED_MS: u64 = 5000;
/// Time in which a host forgets the fault, and takes its slices back.
const RECOVERY_MS: u64 = 20_000;

fn clusters(hosts: usize) -> impl Iterator<Item = World> {
    (0..4).map(move |seed| {
        converged_cluster(&Config {
            seed,
            is_dual_stack: seed % 2 == 0,
            ..config(hosts, Partition::Serve)
        })
    })
}

fn shape(world: &mut World, host: usize, ms: u64) {
    world.hosts[host].has_shaper = true;
    world.inject_fault(Fault::NoDelivery {
        host,
        ms,
        peer_frames_too: false,
    });
}

/// Returns the hosts that report the cause.
fn warning_hosts(world: &World) -> Vec<usize> {
    let warns = |host: &usize| {
        let agent = world.hosts[*host].node.as_ref();
        agent.is_some_and(|agent| agent.delivery().are_rules_bypassed())
    };
    (0..world.hosts.len()).filter(warns).collect()
}

#[test]
fn clients_move_to_unshaped_hosts_and_back() {
    for mut world in clusters(2).chain(clusters(4)) {
        let shares = owned(&world);

        shape(&mut world, 0, SHAPED_MS);
        advance(&mut world, SHAPED_MS - 100);
        assert_eq!(owned(&world)[0], 0, "{:?}", world.config);
        assert_eq!(owned(&world).iter().sum::<u32>(), 16);
        assert_eq!(warning_hosts(&world), [0]);

        advance(&mut world, RECOVERY_MS);
        assert_eq!(owned(&world), shares, "{:?}", world.config);
        assert!(warning_hosts(&world).is_empty());
    }
}

#[test]
fn nothing_moves_if_all_hosts_are_shaped() {
    for mut world in clusters(2).chain(clusters(4)) {
        let shares = owned(&world);
        let hosts = Vec::from_iter(0..world.hosts.len());

        for host in &hosts {
            shape(&mut world, *host, SHAPED_MS);
        }
        for _ in 1..SHAPED_MS / 100 {
            advance(&mut world, 100);
            assert_eq!(owned(&world), shares, "{:?}", world.config);
        }
        assert_eq!(warning_hosts(&world), hosts);
    }
}

/// A flush of the ruleset looks like this until the agent has restored its rules.
#[test]
fn brief_bypass_changes_nothing() {
    for mut world in clusters(2) {
        let shares = owned(&world);

        shape(&mut world, 0, 300);
        for _ in 0..30 {
            advance(&mut world, 100);
            assert_eq!(owned(&world), shares, "{:?}", world.config);
            assert!(warning_hosts(&world).is_empty());
        }
    }
}
