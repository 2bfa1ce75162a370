//! When a host keeps the sockets of a service with `cut_connections`, and when it destroys them.

use std::time::Duration;

use onemac_config::Role;
use onemac_core::node::Partition;
use onemac_core::service::{Mode, Service};
use onemac_decisions::defect::Defect;
use onemac_sim::check::cutting::StaleSockets;
use onemac_sim::clock::{MS, SimTime};
use onemac_sim::config::{Config, Releases};
use onemac_sim::fault::{self, AdminCommand, Fault, Incarnation, PlannedFault};
use onemac_sim::files::{FEWER_HOSTS, NO_OP_CHANGE, file};
use onemac_sim::name::name;
use onemac_sim::scenarios::{advance, at, config};
use onemac_sim::world::{Violation, World};

/// By then, the cluster has started.
const START_MS: u64 = 10_000;
/// By then, every scenario has ended and the cluster has recovered.
const END_MS: u64 = 50_000;

#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Kept,
    Cut,
}

/// Returns a cluster in which ns0 is active whenever it can be, and no unhealthy host serves.
fn cluster(hosts: usize) -> Config {
    let mut config = config(hosts, Partition::Serve).with_releases(Releases::Current);
    let service = Service {
        mode: Mode::Single { preempt: true },
        serve_when_all_unhealthy: false,
        ..Service::shared("db")
    };
    config.services.insert(0, service);
    config.local.has_checks = true;
    config.local.tracks_link = true;
    config.local.cuts_connections = true;
    config
}

fn unplug(host: usize, from_ms: u64, ms: u64) -> PlannedFault {
    let gossip_too = true;
    let fault = Fault::Unplug {
        host,
        ms,
        gossip_too,
    };
    at(START_MS + from_ms, fault)
}

fn switch_reboot(hosts: usize) -> Vec<PlannedFault> {
    (0..hosts).map(|host| unplug(host, 0, 8000)).collect()
}

fn tracked_link_down(host: usize, from_ms: u64, ms: u64) -> PlannedFault {
    at(START_MS + from_ms, Fault::TrackedLinkDown { host, ms })
}

fn failed_check(host: usize, from_ms: u64, ms: u64) -> PlannedFault {
    let service = 0;
    at(START_MS + from_ms, Fault::Unhealthy { host, service, ms })
}

fn crash(host: usize, from_ms: u64, ms: u64) -> Vec<PlannedFault> {
    let incarnation = Incarnation::Same;
    vec![
        at(START_MS + from_ms, Fault::Kill { host }),
        at(START_MS + from_ms + ms, Fault::Start { host, incarnation }),
    ]
}

fn is_active(world: &World, host: usize) -> bool {
    world.accepted_slices(host).contains(0)
}

/// Starts a cluster, and returns it with the time at which ns0's socket was opened.
fn start(config: &Config, plan: &[PlannedFault]) -> (World, SimTime) {
    let mut world = World::new(config.clone(), plan, StaleSockets::default());
    advance(&mut world, START_MS - 1);
    let opened_at = world.hosts[0].kernel.oldest_socket;
    (world, opened_at.expect("ns0 is active"))
}

/// Returns what has become of ns0's socket when it is active again.
fn fate(config: &Config, plan: &[PlannedFault]) -> Result<Fate, Violation> {
    let (mut world, opened_at) = start(config, plan);
    world.run(END_MS * MS, |_| false)?;
    assert!(is_active(&world, 0), "ns0 has not returned");

    if world.hosts[0].kernel.oldest_socket == Some(opened_at) {
        Ok(Fate::Kept)
    } else {
        Ok(Fate::Cut)
    }
}

#[test]
fn switch_reboot_keeps_the_sockets() {
    for hosts in [1, 2, 4] {
        for config in [cluster(hosts), cluster(hosts).in_relay_mode()] {
            let fate = fate(&config, &switch_reboot(hosts));
            assert_eq!(fate, Ok(Fate::Kept), "{hosts} hosts, {:?}", config.relay);
        }
    }
}

/// Virtual machines keep their carrier, so each host has to conclude that it is cut off.
#[test]
fn silent_switch_reboot_cuts_only_if_the_peer_becomes_active() {
    let silence = |host| {
        let ms = 12_000;
        [
            Fault::CannotReceive { host, ms },
            Fault::CannotSend { host, ms },
        ]
    };
    let faults = (0..2).flat_map(silence);
    let plan: Vec<_> = faults.map(|fault| at(START_MS, fault)).collect();

    let mut kept = 0;
    for seed in 0..10 {
        let mut config = Config { seed, ..cluster(2) };
        config.timing.lease = Duration::from_millis(3800);
        let (mut world, opened_at) = start(&config, &plan);
        world.hosts[1].role_changes.clear();
        advance(&mut world, 25_000);

        let mut roles = world.hosts[1].role_changes.iter();
        let was_replaced = roles.any(|(_, role)| *role == Role::Active);
        let is_kept = world.hosts[0].kernel.oldest_socket == Some(opened_at);
        assert_eq!(is_kept, !was_replaced, "seed {seed}");
        kept += u32::from(is_kept);
    }
    assert!(kept > 0, "ns1 has taken over in every run");
}

#[test]
fn loss_of_the_tracked_interface_on_all_hosts_keeps_the_sockets() {
    let plan = [
        tracked_link_down(1, 0, 6000),
        tracked_link_down(0, 500, 4000),
    ];
    assert_eq!(fate(&cluster(2), &plan), Ok(Fate::Kept));
}

#[test]
fn lost_lease_keeps_the_sockets_if_the_peer_cannot_serve() {
    let pause = Fault::Pause {
        host: 0,
        ms: 3000,
        kernel_continues: true,
    };
    let plan = [failed_check(1, 0, 9000), at(START_MS + 1000, pause)];
    assert_eq!(fate(&cluster(2), &plan), Ok(Fate::Kept));
}

#[test]
fn reload_that_adds_a_port_keeps_the_sockets_while_the_peer_is_down() {
    let mut config = cluster(2);
    config.reloads_move_ports = true;
    let plan = [
        at(START_MS, Fault::PowerCut { host: 1 }),
        at(START_MS + 5000, Fault::Stage { host: 0, config: 1 }),
    ];
    assert_eq!(fate(&config, &plan), Ok(Fate::Kept));
}

#[test]
fn earlier_reload_and_restarts_do_not_cost_the_sockets() {
    let config = NO_OP_CHANGE;
    let plan = [
        at(START_MS, Fault::Apply { host: 0, config }),
        at(START_MS + 2000, Fault::Restart { host: 0 }),
        at(START_MS + 4000, Fault::Restart { host: 1 }),
        unplug(0, 7000, 5000),
        unplug(1, 7000, 5000),
    ];
    assert_eq!(fate(&cluster(2), &plan), Ok(Fate::Kept));
}

#[test]
fn crash_of_the_active_agent_keeps_the_sockets_if_the_next_one_resumes() {
    assert_eq!(fate(&cluster(2), &crash(0, 0, 50)), Ok(Fate::Kept));
}

/// Returns the ways in which ns1 serves while ns0 is unplugged, and stops before ns0 returns.
fn unseen_turns() -> Vec<Vec<PlannedFault>> {
    let ends = [
        vec![unplug(1, 3000, 5000)],
        vec![failed_check(1, 3000, 9000)],
        vec![tracked_link_down(1, 3000, 9000)],
        crash(1, 3000, 4900),
        vec![
            at(START_MS + 3000, Fault::PowerCut { host: 1 }),
            at(START_MS + 7900, Fault::boot(1)),
        ],
    ];

    let with_outage = |end| [vec![unplug(0, 0, 8000)], end].concat();
    ends.into_iter().map(with_outage).collect()
}

#[test]
fn unseen_turn_of_the_peer_cuts() {
    for plan in unseen_turns() {
        for config in [cluster(2), cluster(2).in_relay_mode()] {
            assert_eq!(fate(&config, &plan), Ok(Fate::Cut), "{plan:?}");
        }
    }
}

#[test]
fn check_finds_a_host_that_trusts_the_current_claims() {
    let mut config = cluster(2);
    config.defect = Some(Defect::TrustsCurrentClaims);

    for plan in unseen_turns() {
        let violation = fate(&config, &plan).unwrap_err();
        assert_eq!(violation.property, "no stale socket", "{plan:?}");
    }
}

#[test]
fn peer_that_stays_away_cuts() {
    let plan = [
        unplug(0, 0, 8000),
        at(START_MS + 3000, Fault::PowerCut { host: 1 }),
    ];
    assert_eq!(fate(&cluster(2), &plan), Ok(Fate::Cut));
}

#[test]
fn removal_of_a_peer_that_has_served_cuts() {
    let keeps_only_ns0 = |config: &Config| {
        let hosts = &file(config, FEWER_HOSTS).config.hosts;
        hosts.len() == 1 && hosts[0].name == name(0)
    };
    let mut configs = (0..100).map(|seed| Config { seed, ..cluster(2) });
    let config = configs.find(keeps_only_ns0).expect("a file omits ns1");

    let removal = Fault::Stage {
        host: 0,
        config: FEWER_HOSTS,
    };
    let plan = [
        unplug(0, 0, 12_000),
        at(START_MS + 3000, Fault::PowerCut { host: 1 }),
        at(START_MS + 5000, removal),
    ];
    assert_eq!(fate(&config, &plan), Ok(Fate::Cut));
}

#[test]
fn next_agent_cuts_the_sockets_that_a_crashed_one_has_kept() {
    let unplugged = [vec![unplug(0, 0, 8000)], crash(0, 3000, 100)].concat();
    assert_eq!(fate(&cluster(2), &unplugged), Ok(Fate::Cut));

    // Here the next agent resumes.
    let links = vec![
        tracked_link_down(1, 0, 3000),
        tracked_link_down(0, 500, 6000),
    ];
    let resumed = [links, crash(0, 2000, 50)].concat();
    assert_eq!(fate(&cluster(2), &resumed), Ok(Fate::Cut));
}

#[test]
fn failed_check_cuts_without_a_link() {
    let plan = [switch_reboot(2), vec![failed_check(0, 2000, 1000)]].concat();
    let (mut world, _) = start(&cluster(2), &plan);

    advance(&mut world, 1900);
    assert!(world.hosts[0].kernel.oldest_socket.is_some());
    advance(&mut world, 1000);
    assert_eq!(world.hosts[0].kernel.oldest_socket, None);
}

#[test]
fn planned_move_cuts_before_the_next_host_accepts() {
    let (host, command) = (0, AdminCommand::Drain);
    let moves = [
        at(START_MS, Fault::Command { host, command }),
        at(START_MS, Fault::Leave { host }),
        failed_check(host, 0, 9000),
        tracked_link_down(host, 0, 9000),
    ];

    for fault in moves {
        let (mut world, _) = start(&cluster(2), std::slice::from_ref(&fault));
        let has_moved = world.run(END_MS * MS, |world| is_active(world, 1));

        assert_eq!(has_moved, Ok(true), "{fault:?}");
        assert_eq!(world.hosts[0].kernel.oldest_socket, None, "{fault:?}");
    }
}

/// Runs a seed's faults. In every second run, a switch also reboots while they last.
fn run_seed(seed: u64) -> Result<bool, Violation> {
    let mut config = Config::from_seed(seed, None, None).with_local_features();
    config.services[0].mode = Mode::Single {
        preempt: !seed.is_multiple_of(3),
    };
    config.local.cuts_connections = true;

    let mut plan = fault::plan(&config);
    if seed.is_multiple_of(2) {
        let lease_ms = config.lease_ms();
        for host in 0..config.hosts {
            let delay_ms = (seed / 2 + host as u64) % 3 * lease_ms;
            let mut outage = unplug(host, 0, 6 * lease_ms - delay_ms);
            outage.at = (config.fault_phase_ms / 2 + delay_ms) * MS;
            plan.push(outage);
        }
    }

    let last_end = plan.iter().map(PlannedFault::end).max().unwrap_or(0);
    let end = last_end.min(END_MS * MS) + 10 * config.lease_ms() * MS;
    World::new(config, &plan, StaleSockets::default()).run(end, |_| false)
}

#[test]
fn random_faults_leave_no_stale_socket() {
    for seed in 0..60 {
        assert_eq!(run_seed(seed), Ok(false), "seed {seed}");
    }
}
