//! Simulates the waking of clients in clusters that lose pages, and whose hosts pause, restart,
//! reboot and fail.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use onemac_core::delivery::{Arrival, Delivery, PerVersion};
use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::message::MAX_PAYLOAD_LEN;
use onemac_decisions::waking::closed::Closed;
use onemac_decisions::waking::hosts::{Hosts, Other};
use onemac_decisions::waking::lasting::{Lasting, SCAN_INTERVAL};
use onemac_decisions::waking::list::{Connection, List, MAX_CONNECTIONS, Page};
use onemac_decisions::waking::sharing::{EMPTY_ROUNDS, Sharing};
use onemac_decisions::waking::waker::Waker;
use onemac_decisions::waking::wave::Timing;
use onemac_testkit::Rng;

const STEP: Duration = Duration::from_millis(250);
const TIMING: Timing = Timing {
    wait: Duration::from_secs(20),
    repeat_for: Duration::from_mins(1),
};
/// The age at which the manual promises that a connection is known.
const LISTED_AGE: Duration = Duration::from_secs(20);
const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
const PLAIN_PORT: u16 = 80;
const CUT_PORT: u16 = 5432;
const SEEDS: u64 = 60;

/// Returns a connection that no other number gives. Odd numbers use IPv6.
fn connection(number: u32, port: u16) -> Connection {
    if number.is_multiple_of(2) {
        return Connection {
            server: (Ipv4Addr::new(192, 0, 2, 53), port).into(),
            client: (Ipv4Addr::from(number), 65535).into(),
        };
    }
    Connection {
        server: (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x53), port).into(),
        client: (Ipv6Addr::from(u128::MAX - u128::from(number)), 65535).into(),
    }
}

fn is_cut(server: SocketAddr) -> bool {
    server.port() == CUT_PORT
}

struct Agent {
    lasting: Lasting,
    sharing: Sharing,
    waker: Waker,
    next_scan_at: Time,
}

impl Agent {
    fn new(host: usize, boot: u8) -> Self {
        Agent {
            lasting: Lasting::default(),
            sharing: Sharing::new([host as u8, boot, 0, 0, 0, 0, 0, 0]),
            waker: Waker::default(),
            next_scan_at: Time::default(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Presence {
    Running,
    Failed,
    Left,
}

struct Host {
    agent: Agent,
    boot: u8,
    presence: Presence,
    state: HostState,
    has_network_fault: bool,
    probes: Delivery,
    /// Whether its peers have had a report from it.
    is_heard: bool,
    /// Whether its pages still arrive after it has failed, as over a separate gossip link.
    is_still_heard: bool,
    connections: BTreeSet<Connection>,
}

struct Cluster {
    now: Time,
    rng: Rng,
    hosts: Vec<Host>,
    loss_percent: usize,
    next_connection: u32,
    pages_sent: usize,
    /// When each connection was tickled.
    tickles: BTreeMap<Connection, Vec<Time>>,
    /// The number of connections in each event.
    events: Vec<usize>,
}

impl Cluster {
    fn new(hosts: usize, seed: u64) -> Self {
        let host = |number| Host {
            agent: Agent::new(number, 0),
            boot: 0,
            presence: Presence::Running,
            state: HostState::Serving,
            has_network_fault: false,
            probes: Delivery::default(),
            is_heard: true,
            is_still_heard: false,
            connections: BTreeSet::new(),
        };
        let mut cluster = Cluster {
            now: Time::from_millis(1000),
            rng: Rng::new(seed),
            hosts: (0..hosts).map(host).collect(),
            loss_percent: 0,
            next_connection: 0,
            pages_sent: 0,
            tickles: BTreeMap::new(),
            events: Vec::new(),
        };

        let steps = 1 + cluster.rng.below(100) as u32;
        cluster.run(STEP * steps);
        cluster
    }

    fn open(&mut self, host: usize, count: u32, port: u16) -> BTreeSet<Connection> {
        let numbers = self.next_connection..self.next_connection + count;
        self.next_connection += count;

        let opened: BTreeSet<_> = numbers.map(|number| connection(number, port)).collect();
        self.hosts[host].connections.extend(&opened);
        opened
    }

    fn restart_agent(&mut self, number: usize) {
        let host = &mut self.hosts[number];
        host.agent = Agent::new(number, host.boot);
        host.presence = Presence::Running;
    }

    fn reboot(&mut self, host: usize) {
        self.hosts[host].boot += 1;
        self.hosts[host].connections.clear();
        self.restart_agent(host);
    }

    /// Takes a host away for a while, and lets it return with its connections.
    fn pause(&mut self, host: usize, duration: Duration) {
        self.hosts[host].presence = Presence::Failed;
        self.run(duration);
        self.hosts[host].presence = Presence::Running;
    }

    /// Closes all connections of a host, which its agent learns one step later.
    fn close_connections(&mut self, host: usize) {
        let closed = Closed {
            started_at: self.now,
            connections: Vec::from_iter(std::mem::take(&mut self.hosts[host].connections)),
        };
        self.run(STEP);
        self.hosts[host].agent.waker.record_closed(closed);
    }

    fn run(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.now = self.now + STEP;
            for host in 0..self.hosts.len() {
                let is_live = self.hosts[host].presence == Presence::Running;
                if is_live || self.hosts[host].is_still_heard {
                    self.scan(host);
                    self.share(host);
                }
                if is_live {
                    self.wake(host);
                }
            }
        }
    }

    fn scan(&mut self, host: usize) {
        let Host {
            agent, connections, ..
        } = &mut self.hosts[host];
        if self.now < agent.next_scan_at || agent.sharing.is_sending() {
            return;
        }
        agent.next_scan_at = self.now + SCAN_INTERVAL;

        for connection in connections.iter() {
            agent.lasting.observe(*connection);
        }
        let list = List::new(agent.lasting.finish_scan(), is_cut);
        agent.sharing.set_list(list);
    }

    fn as_seen_by<'a>(&self, host: usize, probes: &'a Delivery) -> Hosts<'a> {
        let count = self.hosts.len();
        let others = (1..count).map(|offset| {
            let number = (host + offset) % count;
            let other = &self.hosts[number];
            let has_left = other.presence == Presence::Left;
            Other {
                name: NAMES[number],
                is_alive: other.presence == Presence::Running,
                is_heard: other.is_heard,
                last_state: Some(if has_left {
                    HostState::Leaving
                } else {
                    other.state
                }),
            }
        });

        Hosts {
            state: self.hosts[host].state,
            has_network_fault: self.hosts[host].has_network_fault,
            probes,
            others: others.collect(),
        }
    }

    fn share(&mut self, host: usize) {
        let probes = self.hosts[host].probes.clone();
        let peers = self.as_seen_by(host, &probes).peers();

        for (recipient, page) in self.hosts[host].agent.sharing.step(self.now, peers) {
            self.pages_sent += 1;
            if self.rng.below(100) >= self.loss_percent {
                let waker = &mut self.hosts[number_of(&recipient)].agent.waker;
                waker.record(NAMES[host], transmitted(&page));
            }
        }
    }

    fn wake(&mut self, host: usize) {
        let probes = self.hosts[host].probes.clone();
        let hosts = self.as_seen_by(host, &probes);
        let waker = &mut self.hosts[host].agent.waker;
        waker.update(self.now, &hosts);

        while let Some(pass) = waker.next_pass(self.now, TIMING) {
            assert!(waker.is_wanted(&pass.wave));
            let connections = pass.connections();
            if pass.is_first {
                self.events.push(connections.len());
            }

            for connection in connections {
                self.tickles.entry(connection).or_default().push(self.now);
            }
            waker.finish_pass(self.now, &pass.wave);
        }
    }

    fn tickled(&self) -> BTreeSet<Connection> {
        self.tickles.keys().copied().collect()
    }
}

fn number_of(name: &str) -> usize {
    NAMES.iter().position(|other| *other == name).unwrap()
}

/// Encodes and decodes a page, which must fit into a frame behind a message's version and type.
fn transmitted(page: &Page) -> Page {
    let bytes = postcard::to_vec(&(0_u8, 0_u8, page)).unwrap();
    assert!(bytes.len() <= MAX_PAYLOAD_LEN, "{} bytes", bytes.len());
    postcard::from_bytes(&bytes[2..]).unwrap()
}

/// Returns a cluster of a random size, in which the first host has some lasting connections.
fn busy_cluster(seed: u64, port: u16) -> (Cluster, BTreeSet<Connection>) {
    let mut cluster = Cluster::new(2 + seed as usize % 4, seed);
    let count = 1 + cluster.rng.below(300) as u32;
    let connections = cluster.open(0, count, port);
    cluster.run(LISTED_AGE);
    (cluster, connections)
}

#[test]
fn host_that_is_back_in_time_loses_nothing() {
    for seed in 0..SEEDS {
        let (mut cluster, _) = busy_cluster(seed, PLAIN_PORT);
        cluster.loss_percent = 30;

        for _ in 0..10 {
            let host = cluster.rng.below(cluster.hosts.len());
            cluster.open(host, 20, PLAIN_PORT);

            let absence = STEP * cluster.rng.below(80) as u32;
            assert!(absence < TIMING.wait);
            cluster.pause(host, absence);
            if cluster.rng.below(2) == 0 {
                cluster.restart_agent(host);
            }

            let rest = STEP * (1 + cluster.rng.below(40) as u32);
            cluster.run(rest);
        }
        assert_eq!(cluster.tickled(), BTreeSet::new(), "seed {seed}");
    }
}

#[test]
fn every_lasting_connection_of_a_dead_host_is_woken() {
    for seed in 0..SEEDS {
        let (mut cluster, mut connections) = busy_cluster(seed, PLAIN_PORT);

        // Whatever has happened before, one round without loss repairs it.
        cluster.loss_percent = 50;
        for _ in 0..5 {
            let host = cluster.rng.below(cluster.hosts.len());
            cluster.pause(host, TIMING.wait / 2);
            cluster.restart_agent(host);
            connections.extend(cluster.open(0, 100, PLAIN_PORT));
            cluster.run(SCAN_INTERVAL);
        }
        cluster.loss_percent = 0;
        cluster.open(1, 10, PLAIN_PORT);
        cluster.run(LISTED_AGE);

        // A second host fails with it, unless that would leave none.
        cluster.hosts[0].presence = Presence::Failed;
        if cluster.hosts.len() > 2 {
            cluster.hosts[1].presence = Presence::Failed;
            connections.extend(&cluster.hosts[1].connections);
        }

        cluster.run(TIMING.wait);
        assert_eq!(cluster.tickled(), BTreeSet::new(), "seed {seed}");
        cluster.run(STEP);
        assert_eq!(cluster.tickled(), connections, "seed {seed}");
    }
}

#[test]
fn lost_round_leaves_the_previous_one_in_force() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    let more = cluster.open(0, 2000, PLAIN_PORT);
    cluster.run(LISTED_AGE);

    cluster.loss_percent = 50;
    cluster.run(SCAN_INTERVAL * 2);
    cluster.pause(0, TIMING.wait + STEP);
    assert_eq!(cluster.tickled(), &connections | &more);
}

#[test]
fn short_and_closed_connections_are_not_woken() {
    let (mut cluster, _) = busy_cluster(0, PLAIN_PORT);
    for _ in 0..10 {
        cluster.hosts[0].connections.clear();
        cluster.open(0, 10, PLAIN_PORT);
        cluster.run(SCAN_INTERVAL / 2);
    }

    cluster.pause(0, TIMING.wait * 2);
    assert_eq!(cluster.tickled(), BTreeSet::new());
    assert!(cluster.events.is_empty());
}

#[test]
fn passes_slow_down_and_end_with_one_event() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    cluster.pause(0, TIMING.wait + TIMING.repeat_for * 3);

    let times = &cluster.tickles[connections.first().unwrap()];
    let seconds: Vec<_> = times
        .iter()
        .map(|at| at.since(times[0]).as_secs())
        .collect();
    assert_eq!(seconds, [0, 1, 3, 7, 15, 31, 60]);
    assert_eq!(cluster.events, [connections.len()]);
}

#[test]
fn host_that_is_cut_off_only_from_its_clients_cannot_take_its_list_back() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    cluster.hosts[0].is_still_heard = true;
    cluster.hosts[0].presence = Presence::Failed;
    cluster.run(STEP);

    cluster.hosts[0].connections.pop_first();
    cluster.run(TIMING.wait + TIMING.repeat_for * 3);
    assert_eq!(cluster.tickled(), connections);
    assert_eq!(cluster.events, [connections.len()]);
}

#[test]
fn service_that_cuts_connections_is_not_waited_for() {
    let (mut cluster, cut) = busy_cluster(0, CUT_PORT);
    cluster.open(0, 10, PLAIN_PORT);
    cluster.run(LISTED_AGE);

    cluster.pause(0, STEP);
    assert_eq!(cluster.tickled(), cut);
}

#[test]
fn quick_reboot_is_not_waited_for() {
    for seed in 0..SEEDS {
        let (mut cluster, connections) = busy_cluster(seed, PLAIN_PORT);
        cluster.pause(0, TIMING.wait / 4);
        cluster.reboot(0);

        cluster.run(STEP * 2);
        assert_eq!(cluster.tickled(), connections, "seed {seed}");
    }
}

#[test]
fn reboot_after_the_wait_continues_without_a_second_event() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    cluster.pause(0, TIMING.wait * 2);
    cluster.tickles.clear();

    cluster.reboot(0);
    cluster.run(STEP * 2);
    assert_eq!(cluster.tickled(), connections);
    assert_eq!(cluster.events, [connections.len()]);
}

#[test]
fn late_return_ends_the_passes_and_the_next_failure_is_waited_for() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    cluster.pause(0, TIMING.wait * 2);
    cluster.tickles.clear();

    cluster.run(LISTED_AGE);
    cluster.pause(0, TIMING.wait / 2);
    assert_eq!(cluster.tickled(), BTreeSet::new());

    cluster.pause(0, TIMING.wait);
    assert_eq!(cluster.events, [connections.len(); 2]);
}

#[test]
fn host_that_has_left_is_not_woken_for_even_after_a_reboot() {
    let (mut cluster, _) = busy_cluster(0, CUT_PORT);
    cluster.hosts[0].presence = Presence::Left;
    cluster.run(TIMING.wait * 2);

    cluster.reboot(0);
    cluster.run(TIMING.wait);
    assert_eq!(cluster.tickled(), BTreeSet::new());
}

#[test]
fn time_without_serving_does_not_count_towards_the_wait() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    cluster.hosts[1].state = HostState::Joining;
    cluster.pause(0, TIMING.wait * 2);

    cluster.hosts[1].state = HostState::Serving;
    cluster.pause(0, TIMING.wait / 2);
    assert_eq!(cluster.tickled(), BTreeSet::new());

    cluster.pause(0, TIMING.wait);
    assert_eq!(cluster.tickled(), connections);
}

#[test]
fn new_agent_keeps_the_list_of_the_previous_one_in_force() {
    let (mut cluster, connections) = busy_cluster(0, PLAIN_PORT);
    cluster.restart_agent(0);
    cluster.run(STEP * 4);

    cluster.pause(0, TIMING.wait + STEP);
    assert_eq!(cluster.tickled(), connections);
}

#[test]
fn idle_cluster_falls_silent() {
    let mut cluster = Cluster::new(5, 0);
    cluster.run(SCAN_INTERVAL * u32::from(EMPTY_ROUNDS));
    cluster.pages_sent = 0;

    cluster.run(SCAN_INTERVAL * 10);
    assert_eq!(cluster.pages_sent, 0);
}

#[test]
fn full_list_keeps_the_oldest_connections() {
    let mut cluster = Cluster::new(2, 0);

    // These sort behind the later ones, so only their age can keep them in the list.
    let oldest = cluster.open(0, 100, PLAIN_PORT + 1);
    cluster.run(LISTED_AGE);
    cluster.open(0, 3 * MAX_CONNECTIONS as u32, PLAIN_PORT);
    cluster.run(LISTED_AGE * 2);

    cluster.pause(0, TIMING.wait + STEP);
    assert_eq!(cluster.events, [MAX_CONNECTIONS]);
    assert!(cluster.tickled().is_superset(&oldest));
}

#[test]
fn list_of_a_host_that_has_not_been_heard_yet_is_kept() {
    let (mut cluster, _) = busy_cluster(0, CUT_PORT);
    cluster.hosts[0].is_heard = false;
    cluster.run(STEP);

    cluster.pause(0, TIMING.wait * 2);
    assert_ne!(cluster.tickled(), BTreeSet::new());
}

/// Returns the state of a host that gets no IPv4 probes.
fn missing_probes(arrival: Arrival) -> Delivery {
    let only_ipv4 = PerVersion {
        v4: true,
        v6: false,
    };
    let missing = NAMES.map(|name| (name.to_owned(), only_ipv4));
    Delivery {
        missing: missing.into(),
        arrival,
    }
}

fn repair(host: &mut Host) {
    host.state = HostState::Serving;
    host.has_network_fault = false;
    host.probes = Delivery::default();
}

#[test]
fn connections_closed_while_cut_off_get_one_wave_after_the_repair() {
    let faults: [fn(&mut Host); 3] = [
        |host| host.state = HostState::Joining,
        |host| host.has_network_fault = true,
        |host| host.probes = missing_probes(Arrival::Nothing),
    ];

    for (seed, fault) in (0..).zip(faults) {
        let mut cluster = Cluster::new(2 + seed as usize, seed);
        let young = cluster.open(0, 30, CUT_PORT);
        fault(&mut cluster.hosts[0]);
        cluster.close_connections(0);
        cluster.run(TIMING.repeat_for * 3);
        assert_eq!(cluster.tickled(), BTreeSet::new(), "fault {seed}");

        repair(&mut cluster.hosts[0]);
        cluster.run(TIMING.repeat_for * 3);
        assert_eq!(cluster.tickled(), young, "fault {seed}");
        assert_eq!(cluster.tickles[young.first().unwrap()].len(), 7);

        cluster.tickles.clear();
        fault(&mut cluster.hosts[0]);
        cluster.run(STEP);
        repair(&mut cluster.hosts[0]);
        cluster.run(TIMING.repeat_for);
        assert_eq!(cluster.tickled(), BTreeSet::new(), "fault {seed}");
        assert_eq!(cluster.events, [young.len()]);
    }
}

#[test]
fn planned_move_wakes_no_client() {
    let conditions: [fn(&mut Host); 4] = [
        |host| host.state = HostState::Serving,
        |host| host.state = HostState::Draining,
        |host| host.state = HostState::Leaving,
        |host| host.probes = missing_probes(Arrival::Filtered),
    ];

    for condition in conditions {
        let (mut cluster, _) = busy_cluster(0, CUT_PORT);
        cluster.hosts[0].state = HostState::Joining;
        cluster.run(STEP);
        repair(&mut cluster.hosts[0]);
        cluster.run(STEP);

        condition(&mut cluster.hosts[0]);
        cluster.close_connections(0);
        repair(&mut cluster.hosts[0]);
        cluster.run(TIMING.repeat_for);
        assert_eq!(cluster.tickled(), BTreeSet::new());
    }
}

#[test]
fn own_wave_begins_again_after_a_second_outage() {
    let mut cluster = Cluster::new(2, 0);
    let connections = cluster.open(0, 30, PLAIN_PORT);
    cluster.hosts[0].state = HostState::Joining;
    cluster.close_connections(0);

    repair(&mut cluster.hosts[0]);
    cluster.run(STEP);
    cluster.hosts[0].state = HostState::Joining;
    cluster.run(TIMING.repeat_for * 2);
    cluster.tickles.clear();

    repair(&mut cluster.hosts[0]);
    cluster.run(TIMING.repeat_for * 2);
    assert_eq!(cluster.tickles[connections.first().unwrap()].len(), 7);
    assert_eq!(cluster.events, [connections.len()]);
}

#[test]
fn host_remembers_a_limited_number_of_closed_connections() {
    let mut cluster = Cluster::new(2, 0);
    cluster.hosts[0].state = HostState::Joining;
    for _ in 0..3 {
        cluster.open(0, MAX_CONNECTIONS as u32 * 2 / 3, CUT_PORT);
        cluster.close_connections(0);
    }

    repair(&mut cluster.hosts[0]);
    cluster.run(STEP);
    assert_eq!(cluster.events, [MAX_CONNECTIONS]);
}
