//! Tests for detecting hosts that receive no VIP traffic, based on all hosts' delivery probe
//! results.

use std::time::Duration;

use onemac_core::delivery::{Arrival, Delivery, PerVersion};
use onemac_core::node::{Input, Partition};
use onemac_sim::config::Config;
use onemac_sim::fault::Fault;
use onemac_sim::name::name;
use onemac_sim::scenarios::{advance, config, converged_cluster, owned, status};
use onemac_sim::world::World;

/// Returns the probe results of a host that misses the IPv4 probes from these hosts.
fn misses(hosts: &[usize], arrival: Arrival) -> Delivery {
    let unseen = hosts.iter().map(|host| {
        (
            name(*host),
            PerVersion {
                v4: true,
                v6: false,
            },
        )
    });
    Delivery {
        missing: unseen.collect(),
        arrival,
    }
}

fn world_with_probe_results(sights: &[Delivery]) -> World {
    let mut world = converged_cluster(&Config {
        probes: false,
        ..config(sights.len(), Partition::Serve)
    });
    for (host, sight) in sights.iter().enumerate() {
        world.feed(host, Input::Delivery(sight.clone()));
    }
    advance(&mut world, 1000);
    world
}

#[test]
fn delivery_failure_requires_a_peer_that_receives_probes() {
    use Arrival::{Clients, Dropped, Filtered, Nothing, Unknown};
    let sees = Delivery::default;
    let of_three = |arrival| vec![misses(&[1, 2], arrival), sees(), sees()];
    let one_misses_all = misses(&[0], Unknown);
    for (sights, serve) in [
        // The first of three hosts misses the probes from both others.
        (of_three(Unknown), &[false, true, true][..]),
        (of_three(Dropped), &[false, true, true]),
        (of_three(Filtered), &[true, true, true]),
        (of_three(Clients), &[true, true, true]),
        // One host's probes are lost in transit.
        (
            vec![sees(), one_misses_all.clone(), one_misses_all],
            &[true, true, true],
        ),
        // No host receives any probe.
        (
            vec![
                misses(&[1, 2], Unknown),
                misses(&[0, 2], Unknown),
                misses(&[0, 1], Unknown),
            ],
            &[true, true, true],
        ),
        // Two of three hosts receive no probes, so the third one serves.
        (
            vec![misses(&[1, 2], Unknown), misses(&[0, 2], Unknown), sees()],
            &[false, false, true],
        ),
        // With two hosts, client frames break the tie.
        (
            vec![
                misses(&[1], Nothing),
                Delivery {
                    arrival: Clients,
                    ..sees()
                },
            ],
            &[false, true],
        ),
        (
            vec![
                misses(&[1], Clients),
                Delivery {
                    arrival: Clients,
                    ..sees()
                },
            ],
            &[true, true],
        ),
        (
            vec![
                misses(&[1], Nothing),
                Delivery {
                    arrival: Nothing,
                    ..sees()
                },
            ],
            &[true, true],
        ),
        (vec![misses(&[1], Dropped), sees()], &[false, true]),
        (
            vec![misses(&[1], Nothing), misses(&[0], Nothing)],
            &[true, true],
        ),
    ] {
        let owned = owned(&world_with_probe_results(&sights));
        let serving: Vec<bool> = owned.iter().map(|slices| *slices > 0).collect();
        assert_eq!(
            (serving, owned.iter().sum::<u32>()),
            (serve.to_vec(), 16),
            "{sights:?}"
        );
    }
}

#[test]
fn host_regains_its_share_after_delivery_recovers() {
    let blind = misses(&[1, 2], Arrival::Unknown);
    let mut world =
        world_with_probe_results(&[blind.clone(), Delivery::default(), Delivery::default()]);
    assert!(status(&world, 1).hosts[0].report.no_delivery);
    for (sight, ms, serves) in [
        (Delivery::default(), 1500, false),
        (Delivery::default(), 6000, true),
        // A brief gap in the probes has no effect.
        (blind, 100, true),
        (Delivery::default(), 1000, true),
    ] {
        world.feed(0, Input::Delivery(sight));
        advance(&mut world, ms);
        assert_eq!(
            !world.accepted_slices(0).is_empty(),
            serves,
            "after {ms} ms"
        );
    }
}

/// After such a pause, the host's clock stays behind those of its peers. If the pause is shorter
/// than the lease, the host also keeps its incarnation.
#[test]
fn probes_count_again_after_a_pause_that_stops_the_clock() {
    // The first lease is the one that is imported for keepalived's defaults.
    let cases = [(3800, 2500), (8000, 3000), (8000, 7000), (3800, 6000)];

    for (lease_ms, pause_ms) in cases {
        for (hosts, queue) in [(2, 0), (2, usize::MAX), (4, usize::MAX)] {
            let mut config = config(hosts, Partition::Serve);
            config.timing.lease = Duration::from_millis(lease_ms);
            let mut world = converged_cluster(&config);
            advance(&mut world, lease_ms);
            let shares = owned(&world);

            world.inject_fault(Fault::Freeze {
                host: 1,
                ms: pause_ms,
                stops_clock: true,
                queue,
            });
            advance(&mut world, pause_ms + 40_000);

            let case = format!("{hosts} hosts, lease of {lease_ms} ms, pause of {pause_ms} ms");
            for host in status(&world, 0).hosts {
                assert_eq!(host.report.delivery, Delivery::default(), "{case}");
            }
            assert_eq!(owned(&world), shares, "{case}");
        }
    }
}
