//! Tests for clusters whose hosts boot with different secrets or config files.

use std::time::Duration;

use onemac_core::node::Partition;
use onemac_sim::config::{Config, Router, RunKind};
use onemac_sim::fault::Fault;
use onemac_sim::scenarios::{advance, at, config, converged_cluster, owned, violations};

use crate::pairs::{ROUTERS, boot, pairs};

#[test]
fn exactly_one_host_serves_when_they_boot_with_different_secrets() {
    for (config, delay_ms) in pairs(&ROUTERS).zip((0..).step_by(150)) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::OldSecret { host: 0 });
        (0..2).for_each(|host| world.inject_fault(Fault::PowerCut { host }));
        let first = config.seed as usize % 2;
        boot(&mut world, first);
        advance(&mut world, delay_ms);
        boot(&mut world, 1 - first);
        for ms in [3000, 20_000] {
            advance(&mut world, ms);
            assert!(
                matches!(owned(&world)[..], [16, 0] | [0, 16]),
                "{delay_ms}: {:?}",
                owned(&world)
            );
        }
    }
}

/// Two of the four hosts are not a quorum, so ns0's turn comes first. The third one boots before,
/// during or after it.
#[test]
fn late_quorum_does_not_serve_beside_a_host_with_an_old_secret() {
    for late_ms in (3500..9000).step_by(100) {
        let start = |ms, host| at(ms, Fault::boot(host));
        let mut plan = vec![at(3000, Fault::OldSecret { host: 0 })];
        plan.extend((0..4).map(|host| at(3000, Fault::PowerCut { host })));
        plan.extend([
            start(3100, 0),
            start(3150, 1),
            start(3200, 2),
            start(late_ms, 3),
        ]);
        assert_eq!(
            violations(2, None, &plan, &config(4, Partition::Serve)),
            [],
            "ns3 starts at {late_ms} ms"
        );
    }
}

/// Cuts the power of four hosts, boots ns0 with an old secret and then the others after the given
/// delays, and returns how many slices ns0 and the others own in the end.
fn owned_after_boot_with_old_secret(config: &Config, delays_ms: [u64; 4]) -> (u32, u32) {
    let mut world = converged_cluster(config);
    world.inject_fault(Fault::OldSecret { host: 0 });
    (0..4).for_each(|host| world.inject_fault(Fault::PowerCut { host }));
    for (host, ms) in delays_ms.into_iter().enumerate() {
        advance(&mut world, ms);
        boot(&mut world, host);
    }
    advance(&mut world, 10_000);
    let owned = owned(&world);
    (owned[0], owned[1..].iter().sum())
}

#[test]
fn quorum_takes_precedence_over_a_host_with_an_old_secret() {
    for partition in [Partition::Serve, Partition::Majority] {
        for ms in (0..600).step_by(100) {
            let owned = owned_after_boot_with_old_secret(&config(4, partition), [0, ms, ms, ms]);
            assert_eq!(owned, (0, 16), "{partition:?}, {ms} ms apart");
        }
    }
}

#[test]
fn host_without_services_does_not_lock_out_hosts_with_another_secret() {
    let mut config = config(4, Partition::Serve);
    config.services[0].hosts = ["ns1", "ns2", "ns3"].map(|host| (host.into(), None)).into();
    for delays_ms in [[0, 50, 50, 8000], [0, 8000, 50, 50]] {
        assert_eq!(
            owned_after_boot_with_old_secret(&config, delays_ms),
            (0, 16),
            "{delays_ms:?}"
        );
    }
}

#[test]
fn arp_replies_of_a_lone_witness_do_not_lock_out_hosts_with_another_secret() {
    let start = |ms, host| at(ms, Fault::boot(host));
    let mut plan = vec![at(1592, Fault::OldSecret { host: 1 })];
    plan.extend((0..3).map(|host| at(1592, Fault::PowerCut { host })));
    plan.extend([start(1716, 1), start(2911, 0), start(3741, 2)]);
    let mut config = Config {
        seed: 363_023_516,
        kind: RunKind::Persistent,
        router: Router::RateLimited,
        drift_ppm: 30_000,
        own_network: true,
        reads_together: true,
        fault_phase_ms: 4250,
        ..config(3, Partition::Serve)
    };
    config.variants.unsolicited_arp = Some(true);
    config.timing.lease = Duration::from_millis(500);
    config.services[0].hosts = ["ns2", "ns0"].map(|host| (host.into(), None)).into();
    assert_eq!(onemac_sim::run::run(&config, &plan, false).violation, None);
}

/// The witness ns2 boots first, and the host with the old secret serves before ns1 boots.
#[test]
fn witness_does_not_let_a_host_serve_beside_one_with_another_secret() {
    let mut config = config(3, Partition::Serve);
    config.services[0].hosts = ["ns0", "ns1"].map(|host| (host.into(), None)).into();
    let mut world = converged_cluster(&config);
    world.inject_fault(Fault::OldSecret { host: 0 });
    (0..3).for_each(|host| world.inject_fault(Fault::PowerCut { host }));
    for host in [2, 0, 1] {
        boot(&mut world, host);
        advance(&mut world, 8000);
    }
    assert_eq!(owned(&world), [16, 0, 0]);
}

#[test]
fn newer_config_wins_whichever_host_boots_first() {
    for (config, first) in pairs(&[Router::Plain, Router::None]).zip([0, 1].into_iter().cycle()) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::PowerCut { host: 0 });
        advance(&mut world, 2000);
        world.inject_fault(Fault::Stage { host: 1, config: 1 });
        advance(&mut world, 500);
        world.inject_fault(Fault::PowerCut { host: 1 });
        for host in [first, 1 - first] {
            boot(&mut world, host);
            advance(&mut world, 3000);
        }
        assert_eq!(owned(&world), [0, 16], "host {first} booted first");
    }
}
