//! Tests for detecting hosts that receive no VIP traffic, based on all hosts' delivery probe results.

use onemac_core::node::{Input, Partition};
use onemac_core::sight::{Arrival, PerVersion, Sight};
use onemac_sim::config::Config;
use onemac_sim::name::name;
use onemac_sim::stories::{config, owned, passes, status, whole};
use onemac_sim::world::World;

/// Returns the probe results of a host that misses the IPv4 probes from these hosts.
fn misses(hosts: &[usize], arrival: Arrival) -> Sight {
    let unseen = hosts.iter().map(|host| (name(*host), PerVersion { v4: true, v6: false }));
    Sight { unseen: unseen.collect(), arrival }
}

fn see(sights: &[Sight]) -> World {
    let mut world = whole(&Config { probes: false, ..config(sights.len(), Partition::Serve) });
    for (host, sight) in sights.iter().enumerate() {
        world.feed(host, Input::Sight(sight.clone()));
    }
    passes(&mut world, 1000);
    world
}

#[test]
fn delivery_failure_requires_a_peer_that_receives_probes() {
    use Arrival::{Clients, Dropped, Filtered, Nothing, Unknown};
    let sees = Sight::default;
    let of_three = |arrival| vec![misses(&[1, 2], arrival), sees(), sees()];
    let one_misses_all = misses(&[0], Unknown);
    for (sights, serve) in [
        // The first of three hosts misses the probes from both others.
        (of_three(Unknown), &[false, true, true][..]),
        (of_three(Dropped), &[false, true, true]),
        (of_three(Filtered), &[true, true, true]),
        (of_three(Clients), &[true, true, true]),
        // One host's probes are lost in transit.
        (vec![sees(), one_misses_all.clone(), one_misses_all], &[true, true, true]),
        // No host receives any probe.
        (
            vec![misses(&[1, 2], Unknown), misses(&[0, 2], Unknown), misses(&[0, 1], Unknown)],
            &[true, true, true],
        ),
        // Two of three hosts receive no probes, so the third one serves.
        (vec![misses(&[1, 2], Unknown), misses(&[0, 2], Unknown), sees()], &[false, false, true]),
        // With two hosts, client frames break the tie.
        (vec![misses(&[1], Nothing), Sight { arrival: Clients, ..sees() }], &[false, true]),
        (vec![misses(&[1], Clients), Sight { arrival: Clients, ..sees() }], &[true, true]),
        (vec![misses(&[1], Nothing), Sight { arrival: Nothing, ..sees() }], &[true, true]),
        (vec![misses(&[1], Dropped), sees()], &[false, true]),
        (vec![misses(&[1], Nothing), misses(&[0], Nothing)], &[true, true]),
    ] {
        let owned = owned(&see(&sights));
        let serving: Vec<bool> = owned.iter().map(|slices| *slices > 0).collect();
        assert_eq!((serving, owned.iter().sum::<u32>()), (serve.to_vec(), 16), "{sights:?}");
    }
}

#[test]
fn host_regains_its_share_after_delivery_recovers() {
    let blind = misses(&[1, 2], Arrival::Unknown);
    let mut world = see(&[blind.clone(), Sight::default(), Sight::default()]);
    assert!(status(&world, 1).hosts[0].report.blind);
    for (sight, ms, serves) in [
        (Sight::default(), 1500, false),
        (Sight::default(), 6000, true),
        // A brief gap in the probes has no effect.
        (blind, 100, true),
        (Sight::default(), 1000, true),
    ] {
        world.feed(0, Input::Sight(sight));
        passes(&mut world, ms);
        assert_eq!(!world.accepts(0).is_empty(), serves, "after {ms} ms");
    }
}
