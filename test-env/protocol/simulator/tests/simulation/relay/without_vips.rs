//! Clusters without `vips`, in which the master alone has the addresses, as after an import.

use std::time::Duration;

use onemac_sim::clock::{SimTime, nanos};
use onemac_sim::config::on_slowest_clock;
use onemac_sim::relay::Bystander;

use super::*;

const FOREVER: u64 = 3_600_000;

/// Returns clusters in which ns0 is the master whenever it can be.
fn configs(hosts: usize) -> impl Iterator<Item = Config> {
    let relay = RelayMode {
        lacks_vips: true,
        bystander: Bystander::Known,
        ..RelayMode::default()
    };

    (0..4).map(move |seed| {
        let mut config = Config {
            seed,
            is_dual_stack: seed < 2,
            ..relay_config(hosts, relay)
        };
        config.services[0].mode = Mode::Single { preempt: true };
        config
    })
}

/// Returns whether only this host answers for the addresses, and the router sends to it.
fn is_master(world: &World, host: usize) -> bool {
    world.vips.iter().all(|vip| {
        world.answering_hosts(*vip) == [host] && world.neighbours.next_hop(*vip) == Some(host)
    })
}

fn assert_master_within(world: &mut World, host: usize, limit: SimTime) {
    let has_moved = world.run(world.now + limit, |world| is_master(world, host));
    assert_eq!(has_moved, Ok(true), "ns{host} in {:?}", world.config);
}

/// The standby waits for the expiry. Agreeing, claiming and announcing then take a few heartbeats.
fn failover_bound(config: &Config) -> SimTime {
    on_slowest_clock(config.timing.expiry() + config.timing.heartbeat * 6)
}

#[test]
fn addresses_leave_a_failed_master_and_return() {
    let host = 0;
    let hang = Fault::Pause {
        host,
        ms: FOREVER,
        kernel_continues: true,
    };

    for fault in [Fault::PowerCut { host }, Fault::Kill { host }, hang] {
        for config in configs(2).chain(configs(3)) {
            let mut world = converged_cluster(&config);
            assert!(is_master(&world, 0));

            world.inject_fault(fault.clone());
            assert_master_within(&mut world, 1, failover_bound(&config));

            world.heal(|_| true);
            assert_master_within(&mut world, 0, config.recovery_bound());
        }
    }
}

#[test]
fn standby_takes_over_when_the_router_fails_with_the_master() {
    for mut config in configs(2) {
        // About the lease of an imported keepalived pair.
        config.timing.lease = Duration::from_secs(4);
        let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
        advance(&mut world, 12_000 + config.seed * 330);

        world.inject_fault(Fault::RouterDown { ms: FOREVER });
        world.inject_fault(Fault::PowerCut { host: 0 });
        assert_master_within(&mut world, 1, failover_bound(&config));

        let end = world.now + 2 * nanos(config.timing.isolation_timeout());
        let has_stopped = world.run(end, |world| !world.serves_addresses(1));
        assert_eq!(has_stopped, Ok(false), "{config:?}");
    }
}

#[test]
fn standby_boots_beside_a_serving_master() {
    for config in configs(2) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::PowerCut { host: 1 });
        advance(&mut world, 2 * config.lease_ms());
        world.inject_fault(Fault::boot(1));

        let end = world.now + config.recovery_bound();
        assert_eq!(world.run(end, |world| !is_master(world, 0)), Ok(false));
        assert_eq!(world.hosts[1].state(), Some(HostState::Serving));
    }
}

/// Both hosts have the addresses and reach the router. As under keepalived, the clients move once.
#[test]
fn clients_stay_on_the_new_master_during_a_partition() {
    const START_MS: u64 = 15_000;
    const LENGTH_MS: u64 = 60_000;

    for config in configs(2) {
        let plan = [
            at(START_MS, cut(&[0], &[1], LENGTH_MS)),
            at(START_MS, cut(&[1], &[0], LENGTH_MS)),
        ];
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        world.neighbours.keeps_entries = true;
        advance(&mut world, START_MS + config.recovery_bound() / MS);

        let has_left_standby = |world: &World| {
            let mut vips = world.vips.iter();
            vips.any(|vip| world.neighbours.next_hop(*vip) != Some(1))
        };
        let end = (START_MS + LENGTH_MS) * MS;
        assert_eq!(world.run(end, has_left_standby), Ok(false), "{config:?}");

        assert_master_within(&mut world, 0, config.recovery_bound());
    }
}

#[test]
fn master_that_loses_its_default_route_hands_over() {
    for config in configs(2) {
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::NoReturnPath {
            host: 0,
            ms: FOREVER,
        });
        assert_master_within(&mut world, 1, cut_off_bound(&config));
    }
}

#[test]
fn check_finds_a_master_that_does_not_announce() {
    for mut config in configs(2) {
        config.relay = config.relay.map(|relay| RelayMode {
            mutation: Some(Mutation::NoAnnouncements),
            ..relay
        });
        let mut world = converged_cluster(&config);
        world.inject_fault(Fault::Command {
            host: 0,
            command: AdminCommand::Drain,
        });

        let violation = world.run(world.now + 2 * config.recovery_bound(), |_| false);
        let property = violation.map_err(|it| it.property);
        assert_eq!(property, Err("clients of a healthy host are served"));
    }
}
