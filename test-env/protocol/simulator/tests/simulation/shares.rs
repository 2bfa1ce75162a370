//! Tests `slow_start`, `balance: load` and the rank of hosts whose port is closed.

use std::time::Duration;

use onemac_config::{Balance, ClusterConfig};
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, ShareChanges};
use onemac_sim::fault::{AdminCommand, Fault, Incarnation, plan};
use onemac_sim::name::name;
use onemac_sim::run::{recover, run};
use onemac_sim::scenarios::{advance, config, converged_cluster, node, owned};
use onemac_sim::world::World;

const SERVICE: &str = "default";

/// Returns a pair whose slow start takes one step per second.
fn pair() -> Config {
    let slow_start = Duration::from_secs(9);
    Config {
        slices: 32,
        shares: ShareChanges::Scripted { slow_start },
        ..config(2, Partition::Serve)
    }
}

/// Returns the second host's percentage, as the first one sees it.
fn percent(world: &World) -> u8 {
    node(world, 0).share_of(&name(1), SERVICE).percent()
}

fn overload(world: &mut World, overloaded: usize, service: &str, seconds: u32) {
    for _ in 0..seconds {
        for host in 0..2 {
            for each in world.config.services.clone() {
                let is_overloaded = host == overloaded && each.name == service;
                world.record_overload(host, &each.name, Some(500 * u16::from(is_overloaded)));
            }
        }
        advance(world, 1000);
    }
}

fn fail_check(world: &mut World, host: usize, ms: u64) {
    world.inject_fault(Fault::Unhealthy {
        host,
        service: 0,
        ms,
    });
}

fn drain_and_resume(world: &mut World) {
    world.command(1, AdminCommand::Drain);
    advance(world, 1000);
    world.command(1, AdminCommand::Resume);
}

fn assert_ramps_up(world: &mut World) {
    let mut counts = Vec::new();
    for _ in 0..1300 {
        counts.push(owned(world)[1]);
        advance(world, 10);
    }

    counts.dedup();
    assert!(counts.is_sorted() && counts.len() >= 10, "{counts:?}");
    assert_eq!(owned(world), [16, 16]);
}

fn reload(world: &mut World, change: impl FnOnce(&mut onemac_config::Service)) {
    let mut file = ClusterConfig::clone(&world.file(0).config);
    change(&mut file.services[0]);
    for host in 0..2 {
        world.reload(host, &file, false);
    }
    advance(world, 1000);
}

#[test]
fn hosts_that_start_together_do_not_ramp() {
    let world = converged_cluster(&Config { hosts: 4, ..pair() });
    assert!((0..4).all(|host| !world.has_reduced_share(host)));
}

#[test]
fn host_that_is_resumed_recovers_or_starts_ramps_up() {
    let mut world = converged_cluster(&pair());
    drain_and_resume(&mut world);
    assert_ramps_up(&mut world);

    fail_check(&mut world, 1, 1000);
    advance(&mut world, 500);
    assert_ramps_up(&mut world);

    world.inject_fault(Fault::PowerCut { host: 1 });
    advance(&mut world, 2000);
    world.start(1, Incarnation::Later);
    assert_ramps_up(&mut world);
}

#[test]
fn ramping_host_takes_everything_in_a_failover() {
    let mut world = converged_cluster(&pair());
    drain_and_resume(&mut world);
    advance(&mut world, 500);
    assert_eq!(percent(&world), 10);

    world.inject_fault(Fault::PowerCut { host: 0 });
    advance(&mut world, 1000);
    assert_eq!(owned(&world), [0, 32]);
}

#[test]
fn restart_and_reload_keep_the_share_and_move_nothing() {
    let mut world = converged_cluster(&pair());
    overload(&mut world, 1, SERVICE, 4);
    assert_eq!(percent(&world), 75);
    let moves = world.counts.moves;

    for host in 0..2 {
        world.inject_fault(Fault::Restart { host });
        advance(&mut world, 2000);
    }
    reload(&mut world, |service| service.slow_start = None);
    assert_eq!(percent(&world), 75);
    assert_eq!(world.counts.moves, moves);

    reload(&mut world, |service| {
        service.slow_start = None;
        service.balance = Balance::Fixed;
    });
    assert_eq!(owned(&world), [16, 16]);
}

#[test]
fn overloaded_follower_moves_together_with_its_leader() {
    let follower = Service {
        mode: Mode::Follows("web".into()),
        ..Service::shared(SERVICE)
    };
    let services = vec![Service::shared("web"), follower];
    let mut world = converged_cluster(&Config { services, ..pair() });
    overload(&mut world, 1, SERVICE, 4);

    let claims = node(&world, 1).own_claims();
    assert!(claims["web"].len() < 16);
    assert_eq!(claims["web"], claims[SERVICE]);
}

#[test]
fn closed_port_comes_last_when_every_check_fails() {
    let mut world = converged_cluster(&pair());
    world.set_port_closed(0, SERVICE, true);
    advance(&mut world, 500);
    assert_eq!(owned(&world), [16, 16], "the check still passes");

    fail_check(&mut world, 0, 5000);
    fail_check(&mut world, 1, 5000);
    advance(&mut world, 500);
    assert_eq!(owned(&world), [0, 32]);

    world.set_port_closed(1, SERVICE, true);
    advance(&mut world, 500);
    assert_eq!(owned(&world), [16, 16]);
}

#[test]
fn random_load_more_than_doubles_the_moves() {
    let mut moves_with = 0;
    let mut moves_without = 0;
    for seed in 0..12 {
        let fixed = Config::from_seed(seed, Some(3), None);
        moves_without += run(&fixed, &plan(&fixed), false).counts.moves;

        let config = Config {
            shares: ShareChanges::Random,
            ..fixed
        };
        let outcome = run(&config, &plan(&config), false);
        assert_eq!(outcome.violation, None, "seed {seed}");
        moves_with += outcome.counts.moves;
    }
    assert!(
        moves_with > 2 * moves_without,
        "{moves_with} against {moves_without}"
    );
}

/// Nothing feeds this world load samples any more, so the share stays reduced.
#[test]
fn share_that_stays_reduced_is_noticed_within_seconds() {
    let mut world = converged_cluster(&pair());
    overload(&mut world, 1, SERVICE, 4);
    let healed_at = world.now;

    let violation = recover(world).expect_err("the share cannot return");
    assert_eq!(violation.property, "reduced shares return in time");
    assert!(violation.at - healed_at < 20_000 * MS, "{violation}");
}
