//! Small disturbances must change nothing, and a sick host must not stop a healthy one. All tests
//! use the default timing.
//!
//! Run them with `--nocapture` to see the measured limits and rates.

use onemac_core::node::{Mutation, Partition};
use onemac_core::service::Mode;
use onemac_sim::clock::MS;
use onemac_sim::config::{Config, Router, RunKind};
use onemac_sim::fault::Fault;
use onemac_sim::network::Impairment;
use onemac_sim::scenarios::{advance, config, converged_cluster, cut, node, owned};
use onemac_sim::world::World;

pub const HALF_A_LEASE_MS: u64 = 400;

/// Returns the parameters of clusters that are quiet and busy, IPv4-only and dual-stack.
pub fn configs(hosts: usize, first_seed: u64) -> impl Iterator<Item = Config> {
    let variant = move |seed: u64| {
        let bit = |n: u32| seed >> n & 1 == 1;
        let mut config = Config {
            seed,
            // This kind of run keeps connections until they are reset.
            kind: RunKind::Pauses(0),
            connections_end: 0,
            reads_together: true,
            frames_every_ms: if bit(1) { 0 } else { 100 },
            is_dual_stack: bit(2),
            router: if bit(3) {
                Router::LimitsEachSource
            } else {
                Router::Plain
            },
            ..config(hosts, Partition::Serve)
        };
        if seed.is_multiple_of(3) {
            config.services[0].mode = Mode::Single { preempt: false };
        }
        config
    };
    (first_seed..).map(variant)
}

/// Returns settled clusters, each with a host to disturb.
pub fn clusters(hosts: usize, first_seed: u64) -> impl Iterator<Item = (World, usize)> {
    configs(hosts, first_seed).map(|config| {
        let mut world = converged_cluster(&config);
        advance(&mut world, config.seed * 137 % 1000);
        world.counts = Default::default();
        (world, config.seed as usize % 2)
    })
}

pub fn pause(host: usize, ms: u64, queue: usize) -> Fault {
    Fault::Freeze {
        host,
        ms,
        stops_clock: false,
        queue,
    }
}

pub fn loss(host: usize, ms: u64, inbound: u64, outbound: u64) -> Fault {
    let lossy = |loss| Impairment {
        loss,
        ..Impairment::default()
    };
    Fault::Port {
        host,
        into: lossy(inbound),
        out: lossy(outbound),
        ms,
    }
}

/// Returns every kind of pause and interruption.
pub fn disturbances(host: usize, ms: u64) -> [Fault; 6] {
    [
        pause(host, ms, 0),
        pause(host, ms, usize::MAX),
        Fault::Freeze {
            host,
            ms,
            stops_clock: true,
            queue: 0,
        },
        loss(host, ms, 1000, 1000),
        loss(host, ms, 1000, 0),
        loss(host, ms, 0, 1000),
    ]
}

fn incarnations(world: &World) -> Vec<u64> {
    (0..world.hosts.len())
        .map(|host| node(world, host).incarnation())
        .collect()
}

/// Returns, for each kind of disturbance, the number of runs in which it changed anything.
fn changes(hosts: usize, ms: u64, runs: usize) -> [usize; 6] {
    std::array::from_fn(|kind| {
        let changes = |(mut world, host): (World, usize)| {
            let before = incarnations(&world);
            world.inject_fault(disturbances(host, ms)[kind].clone());
            advance(&mut world, 4000);
            let is_held_down = (0..hosts).any(|host| node(&world, host).own_grade().is_held_down);
            usize::from(world.counts.moves > 0 || incarnations(&world) != before || is_held_down)
        };
        clusters(hosts, ms).take(runs).map(changes).sum()
    })
}

#[test]
fn disturbance_of_half_a_lease_changes_nothing() {
    for (hosts, runs) in [(2, 32), (4, 8)] {
        for ms in [250, HALF_A_LEASE_MS] {
            assert_eq!(changes(hosts, ms, runs), [0; 6], "{hosts} hosts, {ms} ms");
        }
    }
}

#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn limit_is_between_half_a_lease_and_a_lease() {
    for hosts in [2, 3, 5] {
        let tolerates = |ms: &u64| {
            let changes = changes(hosts, *ms, 32);
            println!("{hosts} hosts, {ms} ms: changes in {changes:?} of 32 runs");
            changes == [0; 6]
        };
        let limit = (350..=800)
            .step_by(50)
            .take_while(tolerates)
            .last()
            .unwrap_or(0);
        println!("{hosts} hosts: nothing changes up to {limit} ms");
        assert!(
            (HALF_A_LEASE_MS..800).contains(&limit),
            "{hosts} hosts: {limit} ms"
        );
    }
}

#[test]
fn stalling_peer_does_not_stop_the_healthy_host() {
    let (mut clusters, mut stops, mut runs) = (clusters(2, 0), Vec::new(), 0);
    for first_ms in (0..=1000).step_by(40) {
        for gap_ms in [0, 1, 5, 20, 50, 100, 150, 250] {
            for queue in [0, 3, usize::MAX] {
                let (mut world, host) = clusters.next().unwrap();
                let before = incarnations(&world)[1 - host];
                for ms in [first_ms, 600, first_ms] {
                    world.inject_fault(pause(host, ms, queue));
                    advance(&mut world, ms + gap_ms);
                }
                advance(&mut world, 3000);
                let run = (first_ms, gap_ms, queue, world.config.seed);
                assert_eq!(world.counts.connection_losses, 0, "{run:?}");
                stops.extend((incarnations(&world)[1 - host] != before).then_some(run));
                runs += 1;
            }
        }
    }
    println!("the healthy host stopped in {} of {runs} runs", stops.len());
    assert!(stops.is_empty(), "the healthy host stopped in {stops:?}");
}

#[test]
fn host_that_runs_only_briefly_between_stalls_keeps_its_connections() {
    for (ms, (mut world, host)) in (300..1500).step_by(50).zip(clusters(2, 0)) {
        for _ in 0..20 {
            world.inject_fault(pause(host, ms, 0));
            advance(&mut world, ms + 100);
        }
        assert_eq!(world.counts.connection_losses, 0, "stalls of {ms} ms");
    }
}

/// The standby's last reports acknowledge nothing new, so it might be about to take over, and the
/// active host has to stop.
#[test]
fn host_that_a_failing_peer_has_stopped_is_not_held_down_and_gets_its_role_back() {
    for (mut world, _) in clusters(2, 0)
        .filter(|(it, _)| it.config.services[0].mode != Mode::Shared)
        .take(8)
    {
        // Make the less preferred host active.
        world.inject_fault(Fault::Unhealthy {
            host: 0,
            service: 0,
            ms: 1000,
        });
        advance(&mut world, 3000);
        for _ in 0..3 {
            let before = incarnations(&world)[1];
            world.inject_fault(cut(&[1], &[0], 550));
            advance(&mut world, 550);
            world.inject_fault(pause(0, 1000, 0));
            advance(&mut world, 2000);
            assert_ne!(
                incarnations(&world)[1],
                before,
                "the scenario must end the lease"
            );
            assert_eq!(owned(&world), [0, 16], "seed {}", world.config.seed);
            assert!(!world.is_held_down(1));
        }
    }
}

fn is_active(world: &World, host: usize) -> bool {
    !node(world, host).own_claims()["default"].is_empty()
}

/// Pauses the active host of a pair until just after the standby has claimed its slices.
fn pause_until_takeover(world: &mut World, standby: usize, queue: usize) {
    let deadline = world.now + 2000 * MS;
    while !is_active(world, standby) {
        assert!(world.now < deadline, "the standby did not take over");
        world.inject_fault(pause(1 - standby, 6, queue));
        advance(world, 5);
    }
}

/// The paused host rejoins within milliseconds, while the standby's kernel is still applying the
/// takeover.
#[test]
fn standby_that_has_become_active_keeps_the_role() {
    for (mut world, _) in clusters(2, 0)
        .filter(|(it, _)| it.config.services[0].mode != Mode::Shared)
        .take(12)
    {
        let standby = usize::from(owned(&world)[0] > 0);
        world.inject_fault(Fault::Kernel {
            host: standby,
            slow_ms: 80,
            refuses: 0,
        });
        pause_until_takeover(&mut world, standby, 0);
        advance(&mut world, 2000);
        assert_eq!(owned(&world)[standby], 16, "seed {}", world.config.seed);
    }
}

/// The fourth pause holds the second host down too. If it rejoined before saying so, it would
/// displace the first one for a moment.
#[test]
fn each_of_several_pauses_moves_the_role_at_most_once() {
    for (mut world, _) in clusters(2, 0)
        .filter(|(it, _)| it.config.services[0].mode != Mode::Shared)
        .take(12)
    {
        for round in 1..=4 {
            let standby = usize::from(owned(&world)[0] > 0);
            pause_until_takeover(&mut world, standby, usize::MAX);
            let has_lost_role =
                world.run(world.now + 4000 * MS, |world| !is_active(world, standby));
            assert_eq!(
                has_lost_role,
                Ok(false),
                "pause {round} with seed {}",
                world.config.seed
            );
        }
    }
}

/// No rule can exclude a long run of losses, so one run in a hundred may break connections.
#[test]
#[ignore = "slow; test-env/test --all runs it"]
fn loss_that_tcp_survives_rarely_breaks_connections() {
    const RUNS: usize = 300;
    let (mut broken, mut stopped) = (Vec::new(), Vec::new());
    for (mut world, host) in clusters(2, 0).take(RUNS) {
        let before = incarnations(&world)[1 - host];
        world.inject_fault(loss(host, 90_000, 200, 200));
        advance(&mut world, 95_000);
        broken.extend((world.counts.connection_losses > 0).then_some(world.config.seed));
        stopped.extend((incarnations(&world)[1 - host] != before).then_some(world.config.seed));
    }
    println!(
        "of {RUNS} runs, {} broke connections and {} stopped the healthy host",
        broken.len(),
        stopped.len()
    );
    assert!(
        broken.len().max(stopped.len()) <= RUNS / 100,
        "broken: {broken:?}, stopped: {stopped:?}"
    );
}

/// Returns whether the other hosts keep their leases while the first one receives its frames in
/// bursts.
fn majority_survives_bursts(config: &Config, burst_ms: u64) -> bool {
    let mut world = converged_cluster(&Config {
        seed: burst_ms,
        frames_every_ms: 0,
        ..config.clone()
    });
    let (before, out) = (incarnations(&world), Impairment::default());
    world.inject_fault(Fault::Port {
        host: 0,
        into: Impairment { burst_ms, ..out },
        out,
        ms: 15_000,
    });
    advance(&mut world, 15_000);
    incarnations(&world)[1..] == before[1..]
}

#[test]
fn host_that_receives_in_bursts_costs_a_majority_no_lease() {
    let intervals_ms = || (300..=2500).step_by(100);
    // Without a router, the grades are equal, so the host does not yield.
    let flat = Config {
        router: Router::None,
        ..config(4, Partition::Serve)
    };
    for config in [&config(3, Partition::Serve), &flat] {
        for ms in intervals_ms() {
            assert!(
                majority_survives_bursts(config, ms),
                "{} hosts, bursts every {ms} ms",
                config.hosts
            );
        }
    }
    let rejoins_at_once = flat.with_mutation(Mutation::NoHoldDown);
    assert!(!intervals_ms().all(|ms| majority_survives_bursts(&rejoins_at_once, ms)));
}

/// The new owner would receive relayed packets too late to recognise them as duplicates.
#[test]
fn host_with_a_slow_link_leaves_the_view_instead_of_handing_over() {
    for (mut world, host) in clusters(4, 0).take(8) {
        let slow = Impairment {
            late_ms: 300,
            ..Impairment::default()
        };
        world.inject_fault(Fault::Port {
            host,
            into: slow,
            out: slow,
            ms: 10_000,
        });
        assert_eq!(
            world.run(world.now + 2000 * MS, |world| node(world, host)
                .is_isolated()),
            Ok(true)
        );
    }
}

/// The survivor's promise lasts two and a half heartbeats, and its notice two expiries. Timers may
/// be late by half a heartbeat, which does not count as notice.
#[test]
fn failover_during_a_promise_waits_for_the_notice() {
    for (mut world, host) in clusters(2, 0).take(16) {
        let incarnation = node(&world, host).incarnation();
        world.inject_fault(pause(host, 300, 0));
        advance(&mut world, 299);
        world.inject_fault(Fault::PowerCut { host: 1 - host });
        advance(&mut world, 1740);

        let wait_before_notice_ms = if node(&world, host).incarnation() == incarnation {
            assert!(node(&world, host).is_peer_alive(&format!("ns{}", 1 - host)));
            250
        } else {
            // A pause late in a heartbeat can end the lease before the peer counts as silent. The
            // survivor then stays out of the view for an expiry, and gives its notice as a joining
            // host.
            assert_eq!(owned(&world)[host], 0);
            870
        };

        let remaining_ms = (wait_before_notice_ms + 1740) * 3 / 2 - 1740;
        let has_taken_over = |world: &World| owned(world)[host] == 16;
        assert_eq!(
            world.run(world.now + remaining_ms * MS, has_taken_over),
            Ok(true)
        );
    }
}
