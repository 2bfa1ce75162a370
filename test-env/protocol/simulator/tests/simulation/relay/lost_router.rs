//! The receiver fails together with the router, and another machine shows that the survivor's link
//! works.

use std::time::Duration;

use onemac_config::{RoleHook, ServiceAddress};
use onemac_sim::clock::nanos;
use onemac_sim::network::Impairment;
use onemac_sim::relay::Bystander;
use onemac_sim::scenarios::{bits, node};

use super::*;

const FOREVER: u64 = 3_600_000;
/// About the lease of an imported keepalived pair.
const LONG_LEASE: Duration = Duration::from_secs(4);

fn configs(hosts: usize, bystander: Bystander) -> impl Iterator<Item = Config> {
    let relay = RelayMode {
        bystander,
        ..RelayMode::default()
    };
    (0..4).map(move |seed| Config {
        seed,
        is_dual_stack: seed < 2,
        ..relay_config(hosts, relay)
    })
}

fn with_long_lease(mut config: Config) -> Config {
    config.timing.lease = LONG_LEASE;
    config
}

fn new_world(config: &Config) -> World {
    World::new(config.clone(), &[], Checks::new(config, &[]))
}

/// Runs until the hosts know their router. No host may be watching its neighbours then.
fn warm_up(mut world: World) -> World {
    let ms = 12_000 + world.config.seed * 330;
    advance(&mut world, ms);
    assert!(!(0..world.hosts.len()).any(|host| world.watches_neighbours(host)));
    world
}

fn lose_router_and_first_host(world: &mut World) {
    world.inject_fault(Fault::RouterDown { ms: FOREVER });
    world.inject_fault(Fault::PowerCut { host: 0 });
}

fn survivors_serve(world: &World) -> bool {
    owned(world)[1..].iter().sum::<u32>() == 16
}

/// Asserts that the survivors take over within `limit`, and do not stop for lack of frames later.
fn assert_takeover(world: &mut World, limit: Duration) {
    let has_taken_over = world.run(world.now + nanos(limit), survivors_serve);
    assert_eq!(has_taken_over, Ok(true), "{:?}", world.config);

    let end = world.now + 2 * nanos(world.config.timing.isolation_timeout());
    let has_stopped = world.run(end, |world| !survivors_serve(world));
    assert_eq!(has_stopped, Ok(false), "{:?}", world.config);
}

#[test]
fn known_neighbour_keeps_the_failover_at_one_expiry() {
    for config in configs(2, Bystander::Known).map(with_long_lease) {
        let mut world = warm_up(new_world(&config));
        let incarnation = node(&world, 1).incarnation();

        lose_router_and_first_host(&mut world);
        // Late timers prolong the expiry a little. A promise or a new start would add two more.
        assert_takeover(&mut world, config.timing.expiry() * 5 / 4);
        assert_eq!(node(&world, 1).incarnation(), incarnation);
    }
}

/// With the default timing, the survivor of a pair may leave the view before it has a reply.
#[test]
fn known_neighbour_lets_any_number_of_survivors_take_over() {
    for config in [2, 4]
        .into_iter()
        .flat_map(|hosts| configs(hosts, Bystander::Known))
    {
        let mut world = warm_up(new_world(&config));
        lose_router_and_first_host(&mut world);
        assert_takeover(&mut world, Duration::from_nanos(config.recovery_bound()));
    }
}

#[test]
fn broadcast_of_an_unknown_neighbour_lets_the_survivor_take_over() {
    for config in configs(2, Bystander::Talkative) {
        let mut world = warm_up(new_world(&config));
        lose_router_and_first_host(&mut world);

        let limit = Duration::from_secs(3) + Duration::from_nanos(config.recovery_bound());
        assert_takeover(&mut world, limit);
    }
}

#[test]
fn survivor_stays_out_without_a_neighbour() {
    for config in configs(2, Bystander::None) {
        let mut world = warm_up(new_world(&config));
        lose_router_and_first_host(&mut world);
        assert_eq!(
            world.run(world.now + 30_000 * MS, survivors_serve),
            Ok(false)
        );
    }
}

#[test]
fn neighbours_do_not_count_with_role_hooks() {
    let hook = RoleHook {
        when: vec![Role::Active],
        command: vec!["/bin/true".into()],
        user: None,
        timeout: Duration::from_secs(1),
        kill: true,
        repeat: false,
    };

    assert_neighbours_do_not_count(|service| service.role_hooks = vec![hook.clone()]);
}

#[test]
fn neighbours_do_not_count_with_addresses_on_another_interface() {
    let address = ServiceAddress {
        address: [203, 0, 113, 80].into(),
        prefix_length: 24,
        interface: "uplink".into(),
    };
    assert_neighbours_do_not_count(|service| service.addresses = vec![address.clone()]);
}

fn assert_neighbours_do_not_count(edit: impl Fn(&mut onemac_config::Service)) {
    for mut config in configs(2, Bystander::Known) {
        config.services[0].mode = Mode::Single { preempt: true };
        let mut world = new_world(&config);
        world.edit_first_file(|file| edit(&mut file.services[0]));
        let mut world = warm_up(world);

        lose_router_and_first_host(&mut world);
        assert_eq!(
            world.run(world.now + 30_000 * MS, survivors_serve),
            Ok(false)
        );
        assert!(!world.watches_neighbours(1));
    }
}

/// The neighbour's replies must not keep such a host from promising not to take over.
#[test]
fn host_with_a_one_way_link_does_not_stop_its_peer() {
    let total_loss = Impairment::lossy(1000);
    let none = Impairment::default();

    for (into, out) in [(total_loss, none), (none, total_loss)] {
        for config in configs(2, Bystander::Known) {
            let mut world = warm_up(new_world(&config));
            let incarnation = node(&world, 1).incarnation();

            world.inject_fault(Fault::Port {
                host: 0,
                into,
                out,
                ms: FOREVER,
            });
            advance(&mut world, 15_000);
            assert_eq!(owned(&world), [0, 16], "{config:?}");
            assert_eq!(node(&world, 1).incarnation(), incarnation);
        }
    }
}

/// With a short lease, such an uplink may pass nothing for a whole expiry: a known outage.
#[test]
fn host_behind_a_lossy_uplink_does_not_stop_its_peer() {
    for mut config in configs(2, Bystander::Known).map(with_long_lease) {
        config.variants.noisy_neighbour = Some(true);
        let mut world = new_world(&config);
        advance(&mut world, 12_000 + config.seed * 130);
        let incarnation = node(&world, 0).incarnation();

        world.inject_fault(Fault::Uplink {
            far: bits(&[1]),
            inbound_loss: 900,
            blocks_outbound: false,
            ms: FOREVER,
        });
        advance(&mut world, 15_000);
        assert_eq!(node(&world, 0).incarnation(), incarnation, "{config:?}");
    }
}

#[test]
fn host_that_was_cut_off_with_a_neighbour_gives_the_vips_back() {
    for mut config in configs(2, Bystander::Known) {
        config.variants.noisy_neighbour = Some(true);
        let uplink = Fault::Uplink {
            far: bits(&[1]),
            inbound_loss: 1000,
            blocks_outbound: true,
            ms: 25_000,
        };
        let plan = [at(10_000, uplink)];
        let mut world = World::new(config.clone(), &plan, Checks::new(&config, &plan));
        world.neighbours.keeps_entries = true;

        advance(&mut world, 34_000);
        assert_eq!(owned(&world), [16, 16]);

        advance(&mut world, 1000 + config.recovery_bound() / MS);
        assert_eq!(world.slices_reaching(|_| true).len(), 16);
        for vip in VIPS {
            let next_hop = world.neighbours.next_hop(vip);
            assert_eq!(world.answering_hosts(vip), next_hop.as_slice());
        }
    }
}
