//! Simulates the comparison of hosts under healthy traffic of many kinds, and under faults.
//!
//! The model has the kernels' sets with their retention, hosts that count at different moments, and
//! lost tallies. `ONEMAC_COMPARISON_SCALE=N` runs N times as many seeds.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

mod world;

use std::ops::Range;

use onemac_decisions::comparison::{ABSENCE_TIME, HOLD_TIME, WINDOWS_S};

use self::world::{Fault, Sight, World};

const MINUTE: u64 = 60;
const HOUR: u64 = 60 * MINUTE;
const DAY: u64 = 24 * HOUR;

const PAIR: &[u8] = &[100, 100];
const FOUR: &[u8] = &[100; 4];
const UNEQUAL: &[u8] = &[100, 30, 10];
/// The weights of the hosts, and who sees which attempts.
const CLUSTERS: [(&[u8], Sight); 6] = [
    (PAIR, Sight::Flooding),
    (PAIR, Sight::Relay),
    (PAIR, Sight::Xdp),
    (FOUR, Sight::Flooding),
    (FOUR, Sight::Relay),
    (UNEQUAL, Sight::Xdp),
];
/// The host that has the faults. In relay mode, host 0 receives the traffic.
const FAULTY: usize = 1;

fn seeds(count: u64) -> Range<u64> {
    let scale = std::env::var("ONEMAC_COMPARISON_SCALE").map_or(1, |n| n.parse().unwrap());
    0..count * scale
}

/// Returns a healthy site with visitors from 4,000 addresses, and a scan every other second.
fn site(seed: u64, (weights, sight): (&[u8], Sight), requests_per_second: f64) -> World {
    let mut world = World::new(seed, weights, sight);
    world.set_visitors(4000, requests_per_second);
    world.scans_per_second = 0.5;
    world.run_quietly(MINUTE);
    world
}

/// Returns a pair in which both hosts warn about [`FAULTY`].
fn warned_pair(seed: u64, fault: Fault) -> World {
    let mut world = site(seed, CLUSTERS[0], 4.0);
    world.faults[FAULTY] = Some(fault);
    world.run_until_all_warn(FAULTY, MINUTE).unwrap();
    world
}

#[test]
fn days_of_healthy_traffic_raise_no_warning() {
    for seed in seeds(1) {
        for (index, cluster) in CLUSTERS.into_iter().enumerate() {
            let mut world = World::new(seed * 10 + index as u64, cluster.0, cluster.1);
            while world.seconds() < DAY / 2 {
                run_random_healthy_period(&mut world);
            }
        }
    }
}

/// Runs up to half an hour of one kind of traffic, which may begin with a disturbance.
fn run_random_healthy_period(world: &mut World) {
    let addresses = world.pick(&[3, 20, 100, 4000]);
    let rate = world.pick(&[0.0, 0.05, 0.3, 1.0, 8.0, 30.0]);
    world.set_visitors(addresses, rate);
    world.scans_per_second = world.pick(&[0.0, 0.1, 0.5, 3.0]);
    world.banned_per_second = world.pick(&[0.0, 0.0, 15.0]);

    let host = world.random_host();
    match world.pick(&[0, 1, 2, 3, 4, 5, 6]) {
        0 => {
            let clients = world.pick(&[20, 100, 1000]);
            let within_s = world.pick(&[1, 5, 60]);
            world.reconnect_clients_of(host, clients, within_s);
        }
        1 => {
            world.scans_per_second = 400.0;
            world.run_quietly(MINUTE);
            world.scans_per_second = 0.5;
        }
        2 => {
            for _ in 0..10 {
                world.burst_from_everywhere(300);
                world.run_quietly(MINUTE);
            }
        }
        3 => {
            world.set_drained(host, true);
            world.run_quietly(MINUTE);
            world.set_drained(host, false);
        }
        4 => world.restart(host),
        5 => world.flush_rules(host),
        _ => world.stall_readings(host, 20),
    }

    let length = world.pick(&[2, 10, 30]) * MINUTE;
    world.run_quietly(length);
}

#[test]
fn clients_that_reconnect_during_a_syn_flood_raise_no_warning() {
    for seed in seeds(3) {
        for cluster in CLUSTERS {
            for within_s in [5, 60] {
                let mut world = site(seed, cluster, 0.3);
                world.scans_per_second = 400.0;
                world.reconnect_clients_of(0, 200, within_s);
                world.run_quietly(2 * MINUTE);
            }
        }
    }
}

/// Enough clients to fill nearly all of a host's slices do raise one, which is a known limit.
#[test]
fn rolling_restart_of_servers_during_a_syn_flood_raises_no_warning() {
    for seed in seeds(2) {
        for cluster in CLUSTERS {
            for (clients, within_s) in [(200, 60), (1000, 60), (300, 5)] {
                let mut world = site(seed, cluster, 0.3);
                world.scans_per_second = 400.0;
                for host in [0, 1] {
                    world.reconnect_clients_of(host, clients, within_s);
                    world.run_quietly(MINUTE);
                }
                world.run_quietly(MINUTE);
            }
        }
    }
}

#[test]
fn fault_that_all_hosts_share_raises_no_warning() {
    for cluster in CLUSTERS {
        let mut world = site(0, cluster, 8.0);
        world.faults.fill(Some(Fault::Refuses));
        world.run_quietly(15 * MINUTE);
    }
}

#[test]
fn healthy_site_rarely_records_attempts() {
    let mut world = site(0, CLUSTERS[0], 1.0);
    world.run_quietly(DAY / 2);
    assert!(world.watched_share() < 0.01, "{}", world.watched_share());
}

#[test]
fn every_host_reports_a_fault_within_a_minute_and_its_repair_too() {
    for seed in seeds(5) {
        for cluster in CLUSTERS {
            for fault in [Fault::Refuses, Fault::Unreached] {
                // No host sees what a switch hides from the owner and XDP from the others.
                if fault == Fault::Unreached && cluster.1 == Sight::Xdp {
                    continue;
                }

                let mut world = site(seed, cluster, 8.0);
                world.faults[FAULTY] = Some(fault);
                let found = world.run_until_all_warn(FAULTY, MINUTE);
                assert!(found.is_some(), "{cluster:?}, {fault:?}, seed {seed}");
                world.run_warning(FAULTY, 5 * MINUTE);

                world.faults[FAULTY] = None;
                assert!(world.run_until_none_warns(MINUTE), "{cluster:?}, {seed}");
                world.run_quietly(12 * MINUTE);
            }
        }
    }
}

#[test]
fn two_failing_hosts_of_four_are_both_reported() {
    let mut world = site(0, (FOUR, Sight::Flooding), 16.0);
    world.faults[1] = Some(Fault::Refuses);
    world.faults[2] = Some(Fault::Unreached);
    world.run(MINUTE);
    assert_eq!(world.warnings(), vec![vec![1, 2]; 4]);
}

#[test]
fn fault_is_found_on_a_busy_site_even_under_a_syn_flood() {
    for (requests, scans) in [(2000.0, 0.0), (200.0, 0.5), (200.0, 400.0)] {
        let mut world = site(0, CLUSTERS[0], requests);
        world.scans_per_second = scans;
        world.faults[FAULTY] = Some(Fault::Refuses);
        assert!(world.run_until_all_warn(FAULTY, MINUTE).is_some());
    }
}

#[test]
fn fault_on_a_quiet_site_is_found_once_a_syn_flood_ends() {
    let mut world = site(0, CLUSTERS[0], 4.0);
    world.scans_per_second = 400.0;
    world.faults[FAULTY] = Some(Fault::Refuses);
    world.run(2 * MINUTE);

    world.scans_per_second = 0.5;
    assert!(world.run_until_all_warn(FAULTY, MINUTE).is_some());
}

/// How long a pair takes to warn after one host has stopped serving. Each row has the number of
/// client addresses, the requests per second, and the median and the longest time in seconds.
const TIMES_TO_A_WARNING: [(usize, f64, u64, u64); 5] = [
    (4000, 8.0, 31, 34),
    (4000, 4.0, 36, 45),
    (4000, 1.0, 85, 116),
    (100, 1.0, 127, 184),
    (4000, 0.2, 374, 604),
];

/// With `--nocapture`, this prints the times for `TIMES_TO_A_WARNING`. The event follows 5 s after
/// the warning.
#[test]
fn quiet_sites_take_longer() {
    for (addresses, rate, max_median, max_longest) in TIMES_TO_A_WARNING {
        let mut times = Vec::new();
        for seed in 0..20 {
            let mut world = site(seed, CLUSTERS[0], rate);
            world.set_visitors(addresses, rate);
            world.scans_per_second = rate / 8.0;
            world.faults[FAULTY] = Some(Fault::Refuses);
            times.push(world.run_until_all_warn(FAULTY, HOUR).unwrap());
        }

        times.sort_unstable();
        let median = times[times.len() / 2];
        let longest = times[times.len() - 1];
        println!("{addresses} addresses, {rate}/s: median {median} s, at most {longest} s");

        assert!(median <= max_median && longest <= max_longest);
    }
}

#[test]
fn sessions_that_stay_with_their_previous_owner_raise_no_warning() {
    for cluster in CLUSTERS {
        let mut world = site(0, cluster, 8.0);
        world.set_session_keeper(Some(0));
        world.run_quietly(10 * MINUTE);

        world.set_session_keeper(None);
        world.run_quietly(MINUTE);
    }
}

#[test]
fn twenty_clients_are_too_few() {
    let mut world = World::new(0, PAIR, Sight::Flooding);
    world.set_visitors(20, 8.0);
    world.faults[FAULTY] = Some(Fault::Refuses);
    world.run_quietly(HOUR);
}

#[test]
fn warning_outlasts_restarts_and_reinstalled_rules() {
    for fault in [Fault::Refuses, Fault::Unreached] {
        let mut world = warned_pair(0, fault);
        for host in [0, 1] {
            world.restart(host);
            assert!(world.run_until_all_warn(FAULTY, 5).is_some());
            world.run_warning(FAULTY, MINUTE);

            world.flush_rules(host);
            world.run_warning(FAULTY, MINUTE);
        }
    }
}

#[test]
fn host_that_cannot_count_keeps_the_warning_of_its_peers() {
    let mut world = site(0, (FOUR, Sight::Flooding), 16.0);
    world.break_readings(3);
    world.faults[FAULTY] = Some(Fault::Refuses);

    assert!(world.run_until_all_warn(FAULTY, MINUTE).is_some());
    world.run_warning(FAULTY, 2 * HOLD_TIME.as_secs());
}

#[test]
fn warning_returns_with_a_host_that_was_briefly_away() {
    let mut world = warned_pair(0, Fault::Refuses);
    world.set_stopped(FAULTY, true);
    world.run(ABSENCE_TIME.as_secs() / 2);
    assert!(world.warnings()[0].is_empty());

    world.set_stopped(FAULTY, false);
    assert!(world.run_until_all_warn(FAULTY, 5).is_some());
}

#[test]
fn host_that_was_drained_for_its_repair_returns_without_a_warning() {
    let mut world = warned_pair(0, Fault::Refuses);
    world.set_drained(FAULTY, true);
    assert!(world.run_until_none_warns(5));

    world.faults[FAULTY] = None;
    world.set_drained(FAULTY, false);
    world.run_quietly(5 * MINUTE);
}

#[test]
fn warning_about_the_only_serving_host_lasts_until_its_repair() {
    let mut world = warned_pair(0, Fault::Refuses);
    world.set_drained(0, true);
    world.run_warning(FAULTY, 2 * HOLD_TIME.as_secs());

    world.faults[FAULTY] = None;
    assert!(world.run_until_none_warns(MINUTE / 2));
}

#[test]
fn warning_ends_without_clients() {
    let mut world = warned_pair(0, Fault::Refuses);
    world.set_visitors(1, 0.0);

    let longest_window = u64::from(WINDOWS_S[WINDOWS_S.len() - 1]);
    assert!(world.run_until_none_warns(longest_window + HOLD_TIME.as_secs() + MINUTE));
    world.run_quietly(HOUR);
}

#[test]
fn host_of_an_earlier_release_is_left_out() {
    let mut world = site(0, (FOUR, Sight::Flooding), 16.0);
    world.silence(3);
    world.run_quietly(15 * MINUTE);

    world.faults[FAULTY] = Some(Fault::Refuses);
    world.run(MINUTE);
    assert_eq!(world.warnings()[..3], vec![vec![FAULTY]; 3]);
}
