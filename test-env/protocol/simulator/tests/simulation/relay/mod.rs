//! Relay mode upholds its invariants, and each check notices when its mechanism is disabled.

mod lost_router;
mod refresh;
mod without_vips;

use onemac_config::Role;
use onemac_core::delivery::IpVersion;
use onemac_core::node::Partition;
use onemac_core::report::HostState;
use onemac_core::service::{Mode, Service};
use onemac_decisions::agent::Agent;
use onemac_decisions::delivery::relay::{Cause, Outcome};
use onemac_sim::check::Checks;
use onemac_sim::check::liveness::{self, cut_off_bound};
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Releases, Router};
use onemac_sim::fault::{AdminCommand, Fault};
use onemac_sim::files::{self, FEWER_HOSTS};
use onemac_sim::kernel::Kernel;
use onemac_sim::name::name;
use onemac_sim::relay::{Mutation, RelayMode, VIPS, receivers, run};
use onemac_sim::scenarios::{advance, at, config, converged_cluster, cut, owned, violations};
use onemac_sim::world::World;

fn relay_config(hosts: usize, relay: RelayMode) -> Config {
    Config {
        relay: Some(relay),
        ..config(hosts, Partition::Serve)
    }
}

fn agent(world: &World, host: usize) -> &Agent {
    world.hosts[host].node.as_ref().expect("its agent runs")
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn invariants_hold_with_two_and_four_hosts() {
    let violation = |seed| Some((seed, run(seed, None, None, false).1?));
    let violations: Vec<_> = (0..1000).filter_map(violation).collect();
    assert_eq!(violations, []);
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn each_vip_is_received_by_the_active_host_of_its_service() {
    let violation = |seed| Some((seed, receivers::run(seed).err()?));
    let violations: Vec<_> = (0..100).filter_map(violation).collect();
    assert_eq!(violations, []);
}

fn assert_detected(mutation: Mutation, property: &str) {
    let mut violations = (0..200).filter_map(|seed| run(seed, None, Some(mutation), false).1);
    assert!(violations.any(|violation| violation.property == property));
}

#[test]
fn failover_is_late_without_announcements() {
    assert_detected(Mutation::NoAnnouncements, "served after a failover");
}

#[test]
fn stop_loses_packets_without_lingering() {
    assert_detected(Mutation::NoLingering, "planned operations lose nothing");
}

#[test]
fn paused_agent_answers_without_the_lease_check() {
    assert_detected(Mutation::NoLeaseCheck, "no answer without a lease");
}

#[test]
fn packets_loop_if_they_are_relayed_twice() {
    assert_detected(Mutation::RelayTwice, "no loop");
}

#[test]
fn untagged_copies_are_accepted() {
    assert_detected(Mutation::UntaggedCopies, "no duplicate");
}

#[test]
fn join_loses_packets_if_routes_follow_the_slice_states() {
    assert_detected(Mutation::LateRoutes, "planned operations lose nothing");
}

#[test]
fn relay_test_finds_a_source_address_filter() {
    let relay = RelayMode {
        has_source_filter: true,
        has_one_ipv4_vip: true,
        ..RelayMode::default()
    };
    // Without clients, the outage that the filter causes is no violation.
    let mut world = converged_cluster(&Config {
        is_dual_stack: false,
        frames_every_ms: 0,
        ..relay_config(2, relay)
    });
    advance(&mut world, 5000);

    let outage_of = |host: usize| {
        let now = world.hosts[host].clock.read(world.now);
        agent(&world, host).relay().outage(now).map(|it| it.cause)
    };
    assert_eq!(world.answering_hosts(VIPS[0]), [0]);
    assert_eq!(
        [outage_of(0), outage_of(1)],
        [None, Some(Cause::SourceFilter)]
    );
    assert_eq!(world.hosts[1].stranded_vips, [VIPS[0]].into());
}

/// Returns runs with three hosts in which the file [`FEWER_HOSTS`] lacks only the last one.
fn configs_with_a_host_to_add() -> impl Iterator<Item = Config> {
    let configs = (0..).map(|seed| Config {
        seed,
        ..relay_config(3, RelayMode::default())
    });
    configs.filter(|config| {
        let file = files::file(config, FEWER_HOSTS).config;
        file.hosts.len() == 2 && file.host(&name(2)).is_none()
    })
}

/// Reloads [`FEWER_HOSTS`] into a cluster whose connections never end, so that the removed host stays.
fn cluster_that_removes_its_last_host(config: Config) -> World {
    let mut world = converged_cluster(&Config {
        connections_end: 0,
        ..config
    });
    for host in 0..3 {
        world.inject_fault(Fault::Stage {
            host,
            config: FEWER_HOSTS,
        });
    }
    world
}

/// The other hosts send it no probes until their config lists it.
#[test]
fn added_host_reports_no_delivery_failure() {
    for (config, wait_ms) in configs_with_a_host_to_add().zip((2000..3000).step_by(35)) {
        let mut world = World::new(config.clone(), &[], Checks::new(&config, &[]));
        for host in &mut world.hosts {
            host.file = FEWER_HOSTS;
        }
        advance(&mut world, 3000);

        world.hosts[2].file = 0;
        world.inject_fault(Fault::boot(2));
        advance(&mut world, wait_ms);
        let missing = &agent(&world, 2).delivery().assessment().missing;
        assert!(missing.is_empty(), "seed {}: {missing:?}", config.seed);

        for host in 0..2 {
            world.inject_fault(Fault::Stage { host, config: 0 });
        }
        let has_failed = |world: &World| agent(world, 2).has_delivery_failure();
        assert_eq!(world.run(world.now + 3000 * MS, has_failed), Ok(false));
        assert!(
            world.hosts[2]
                .state()
                .is_some_and(|state| state.is_serving())
        );
        assert_eq!(owned(&world).iter().sum::<u32>(), 16);
    }
}

/// Its peers stop sending it probes, while it still has connections to finish.
#[test]
fn removed_host_reports_no_delivery_failure() {
    for config in configs_with_a_host_to_add().take(5) {
        let mut world = cluster_that_removes_its_last_host(config);

        let has_failed = |world: &World| agent(world, 2).has_delivery_failure();
        assert_eq!(world.run(world.now + 5000 * MS, has_failed), Ok(false));
        assert!(world.hosts[2].is_leaving());
    }
}

/// The other host gets neither probes nor clients, which must not make it the suspect.
#[test]
fn pair_fails_over_from_a_receiver_whose_frames_are_lost() {
    let relay = RelayMode {
        has_one_ipv4_vip: true,
        ..RelayMode::default()
    };
    for seed in 0..20 {
        let config = Config {
            seed,
            is_dual_stack: false,
            ..relay_config(2, relay)
        };
        let mut world = converged_cluster(&config.with_releases(Releases::Current));
        advance(&mut world, seed * 50);

        assert_eq!(world.answering_hosts(VIPS[0]), [0]);
        world.inject_fault(Fault::RepliesLost {
            host: 0,
            ms: 60_000,
        });

        let has_moved = |world: &World| {
            world
                .slices_reaching(|it| !it.has_broken_client_path())
                .len()
                == 16
        };
        let end = world.now + cut_off_bound(&world.config);
        assert_eq!(world.run(end, has_moved), Ok(true), "seed {seed}");
    }
}

/// While a host is down, the restarted agent does not agree with its peers for a whole lease.
#[test]
fn restarted_receiver_follows_a_drain_while_a_host_is_down() {
    let mut world = converged_cluster(&relay_config(4, RelayMode::default()));
    world.inject_fault(Fault::PowerCut { host: 3 });
    advance(&mut world, 10_000);

    world.inject_fault(Fault::Restart { host: 0 });
    advance(&mut world, 250);
    world.command(2, AdminCommand::Drain);

    let loses_packets =
        |world: &World| world.slices_reaching(|_| true) != world.slices_served_by(|_| true);
    assert_eq!(world.run(world.now + 2000 * MS, loses_packets), Ok(false));
    assert_eq!(owned(&world)[2], 0);
}

#[test]
fn host_that_loses_its_lease_while_it_stops_gives_up_its_role() {
    let mut config = relay_config(2, RelayMode::default());
    config.services[0].mode = Mode::Single { preempt: true };
    let mut world = converged_cluster(&config);
    assert_eq!(world.hosts[0].roles["default"], Role::Active);

    world.inject_fault(cut(&[0], &[1], 5000));
    world.inject_fault(Fault::Leave { host: 0 });

    let has_taken_over = |world: &World| world.hosts[1].roles["default"] == Role::Active;
    assert_eq!(world.run(world.now + 3000 * MS, has_taken_over), Ok(true));
    assert_eq!(world.hosts[0].roles["default"], Role::Stopped);
}

/// It has renewed its lease while it heard nobody, and would keep it while it relays.
#[test]
fn host_that_is_cut_off_while_it_stops_leaves_no_second_owner() {
    let others = [0, 1, 3, 4, 5, 6];
    let plan = [
        at(1942, Fault::CannotReceive { host: 2, ms: 794 }),
        at(2046, Fault::Leave { host: 2 }),
        at(2227, cut(&[2], &others, 948)),
    ];
    let config = Config::from_seed(3_016_300, None, None).in_relay_mode();
    assert_eq!(violations(20, None, &plan, &config), []);
}

/// It leaves because it is isolated, and its peers then take its connections for lost.
#[test]
fn host_that_is_cut_off_while_it_drains_gives_up_its_connections() {
    let plan = [
        at(1991, Fault::Leave { host: 0 }),
        at(3133, Fault::CannotReceive { host: 0, ms: 681 }),
        at(3434, Fault::CannotSend { host: 0, ms: 607 }),
    ];
    let config = Config::from_seed(6_007_205, None, None).in_relay_mode();
    assert_eq!(violations(10, None, &plan, &config), []);
}

/// No peer can take one of its services, so it sends no final report and stays the receiver until the
/// peer has declared it down.
#[test]
fn receiver_that_cannot_hand_a_service_over_stops_serving_and_keeps_relaying() {
    let relay = RelayMode {
        has_one_ipv4_vip: true,
        ..RelayMode::default()
    };
    let mut config = Config {
        is_dual_stack: false,
        ..relay_config(2, relay)
    };
    config.services.push(Service {
        hosts: vec![(name(0), None)],
        mode: Mode::Single { preempt: true },
        ..Service::shared("service0")
    });
    let mut world = converged_cluster(&config);

    world.inject_fault(Fault::Leave { host: 0 });
    let has_left = |world: &World| world.hosts[0].state() == Some(HostState::Left);
    assert_eq!(world.run(world.now + 5000 * MS, has_left), Ok(true));
    assert_eq!(world.hosts[0].roles["service0"], Role::Stopped);

    advance(&mut world, Kernel::USUAL_DELAY_MS * 2);
    assert_eq!(owned(&world), [0, 16]);

    let loses_packets = |world: &World| world.slices_reaching(|_| true).len() < 16;
    assert_eq!(world.run(world.now + 5000 * MS, loses_packets), Ok(false));
    assert!(world.hosts[0].node.is_none());
}

/// Heartbeats pass over the gossip network, and its peer sees no clients, so nothing else shows which host
/// is at fault.
#[test]
fn receiver_in_the_wrong_vlan_yields_only_if_there_is_a_router() {
    let relay = RelayMode {
        has_one_ipv4_vip: true,
        ..RelayMode::default()
    };
    let wrong_vlan = Fault::NoDelivery {
        host: 0,
        ms: 3_600_000,
        peer_frames_too: true,
    };
    let is_served = |world: &World| world.slices_reaching(|_| true).len() == 16;

    for (router, yields) in [(Router::Plain, true), (Router::None, false)] {
        let config = Config {
            router,
            own_network: true,
            is_dual_stack: false,
            ..relay_config(2, relay)
        };
        let mut world = converged_cluster(&config);
        world.inject_fault(wrong_vlan.clone());
        assert_eq!(world.pair_cannot_locate_fault(), !yields, "{router:?}");

        let end = world.now + liveness::bound(&world);
        assert_eq!(world.run(end, is_served), Ok(yields), "{router:?}");
    }
}

/// The test cannot be repeated, because its peers no longer answer.
#[test]
fn removed_host_keeps_the_results_of_the_relay_test() {
    let config = configs_with_a_host_to_add().next().unwrap();
    let mut world = cluster_that_removes_its_last_host(config);
    advance(&mut world, 2000);

    let now = world.hosts[2].clock.read(world.now);
    let tests = agent(&world, 2).delivery().relay_tests();
    assert_eq!(
        tests.outcome(now, &name(0), IpVersion::V4),
        Some(Outcome::Passed)
    );
}
