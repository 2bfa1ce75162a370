//! A cluster with one compared port, its kernels and its clients.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use onemac_core::ownership::{Candidate, Table, table};
use onemac_core::report::Report;
use onemac_core::time::Time;
use onemac_core::view::ViewId;
use onemac_decisions::comparison::ports::Port;
use onemac_decisions::comparison::{
    ClusterState, Comparison, INTERVAL, RETENTION, Reading, Sighting, Situation,
};
use onemac_testkit::Rng;

const SLICES: u32 = 1024;
const STEPS_PER_SECOND: u64 = 4;
const STEP: Duration = Duration::from_millis(1000 / STEPS_PER_SECOND);
const START: Time = Time::from_millis(3_600_000);
/// One tally in this many is lost.
const LOSS: usize = 50;
const BANNED_CLIENTS: usize = 200;

/// Which hosts see a client's attempt, apart from its owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sight {
    /// All of them.
    Flooding,
    /// The first one.
    Relay,
    /// None.
    Xdp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The host sees its clients, but does not serve them.
    Refuses,
    /// The clients' packets do not reach the host.
    Unreached,
}

/// A set in the kernel: when each slice was added.
#[derive(Default)]
struct KernelSet(BTreeMap<u32, Time>);

impl KernelSet {
    fn add(&mut self, now: Time, slice: u32) {
        let added = self.0.entry(slice).or_insert(now);
        if now.since(*added) >= RETENTION {
            *added = now;
        }
    }

    fn read(&mut self, now: Time) -> Vec<Sighting> {
        self.0.retain(|_, added| now.since(*added) < RETENTION);
        let sightings = self.0.iter();
        sightings
            .map(|(&slice, &at)| Sighting { port: 0, slice, at })
            .collect()
    }
}

struct Host {
    weight: u8,
    is_stopped: bool,
    is_silent: bool,
    can_read: bool,
    served: KernelSet,
    tried: KernelSet,
    is_watching: bool,
    installs: u64,
    comparison: Comparison,
    situation: Situation,
    next_round: Time,
    warns_about: Vec<usize>,
}

pub struct World {
    pub faults: Vec<Option<Fault>>,
    /// Attempts from random addresses that complete no handshake.
    pub scans_per_second: f64,
    /// Attempts by a fixed group of clients that every host drops.
    pub banned_per_second: f64,
    seed: u64,
    rng: Rng,
    now: Time,
    sight: Sight,
    hosts: Vec<Host>,
    drained: BTreeSet<String>,
    view: u128,
    owners: Vec<usize>,
    /// The host that still answers the sessions in the other hosts' slices.
    session_keeper: Option<usize>,
    /// The reports of the live hosts.
    reports: Vec<Report>,
    session_services: BTreeSet<String>,
    /// The slice of each client address.
    visitors: Vec<u32>,
    banned: Vec<u32>,
    requests_per_second: f64,
    /// Requests that are due at a given time.
    planned: Vec<(Time, u32)>,
    watched_for: Duration,
}

fn name(host: usize) -> String {
    host.to_string()
}

impl World {
    pub fn new(seed: u64, weights: &[u8], sight: Sight) -> Self {
        let mut rng = Rng::new(seed);
        let hosts = weights.iter().enumerate();
        let hosts = hosts.map(|(index, weight)| new_host(index, *weight, &mut rng));

        let mut world = World {
            faults: vec![None; weights.len()],
            scans_per_second: 0.0,
            banned_per_second: 0.0,
            seed,
            hosts: hosts.collect(),
            rng,
            now: START,
            sight,
            drained: BTreeSet::new(),
            view: 0,
            owners: Vec::new(),
            session_keeper: None,
            reports: Vec::new(),
            session_services: ["web".into()].into(),
            visitors: Vec::new(),
            banned: Vec::new(),
            requests_per_second: 0.0,
            planned: Vec::new(),
            watched_for: Duration::ZERO,
        };
        world.banned = world.random_slices(BANNED_CLIENTS);
        world.assign_slices();
        world
    }

    pub fn seconds(&self) -> u64 {
        self.now.since(START).as_secs()
    }

    /// Returns the part of the time in which any kernel has recorded attempts.
    pub fn watched_share(&self) -> f64 {
        self.watched_for.as_secs_f64() / self.seconds() as f64
    }

    /// Returns the hosts about which each host warns.
    pub fn warnings(&self) -> Vec<Vec<usize>> {
        let hosts = self.hosts.iter();
        hosts.map(|host| host.warns_about.clone()).collect()
    }

    pub fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        *self.rng.pick(choices).unwrap()
    }

    pub fn random_host(&mut self) -> usize {
        self.rng.below(self.hosts.len())
    }

    pub fn set_visitors(&mut self, addresses: usize, requests_per_second: f64) {
        self.visitors = self.random_slices(addresses);
        self.requests_per_second = requests_per_second;
    }

    /// Lets clients of one host connect again, as after a restart of its server.
    pub fn reconnect_clients_of(&mut self, host: usize, clients: usize, within_s: usize) {
        let own: Vec<u32> = (0..SLICES)
            .filter(|slice| self.owners[*slice as usize] == host)
            .collect();
        for _ in 0..clients {
            let delay = Duration::from_millis(self.rng.below(within_s * 1000) as u64);
            let slice = self.pick(&own);
            self.planned.push((self.now + delay, slice));
        }
    }

    /// Lets clients of all hosts connect at the same moment, as cron jobs do.
    pub fn burst_from_everywhere(&mut self, clients: usize) {
        for slice in self.random_slices(clients) {
            self.planned.push((self.now, slice));
        }
    }

    pub fn set_drained(&mut self, host: usize, is_drained: bool) {
        if is_drained {
            self.drained.insert(name(host));
        } else {
            self.drained.remove(&name(host));
        }
        self.assign_slices();
    }

    /// Lets one host answer all visitors, like a previous owner of UDP sessions.
    pub fn set_session_keeper(&mut self, host: Option<usize>) {
        self.session_keeper = host;
        self.assign_slices();
    }

    pub fn set_stopped(&mut self, host: usize, is_stopped: bool) {
        self.restart(host);
        self.hosts[host].is_stopped = is_stopped;
        self.assign_slices();
    }

    /// Replaces a host's agent, and leaves the slices where they are.
    pub fn restart(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.comparison = Comparison::default();
        host.situation.tallies.clear();
        host.warns_about.clear();
        host.is_watching = false;
    }

    pub fn flush_rules(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        host.served = KernelSet::default();
        host.tried = KernelSet::default();
        host.installs += 1;
    }

    /// Keeps a host from reading its sets, while its kernel goes on serving.
    pub fn stall_readings(&mut self, host: usize, seconds: u64) {
        self.hosts[host].next_round = self.now + Duration::from_secs(seconds);
    }

    /// Keeps a host from counting, while it still exchanges findings.
    pub fn break_readings(&mut self, host: usize) {
        self.hosts[host].can_read = false;
    }

    /// Makes a host serve without ever taking part.
    pub fn silence(&mut self, host: usize) {
        self.hosts[host].is_silent = true;
    }

    pub fn run(&mut self, seconds: u64) {
        for _ in 0..seconds * STEPS_PER_SECOND {
            self.step();
        }
    }

    /// Runs, and fails as soon as a host warns.
    #[track_caller]
    pub fn run_quietly(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.run(1);
            assert!(self.is_quiet(), "false alarm: {}", self.describe());
        }
    }

    /// Runs, and fails as soon as a host stops warning about `faulty`.
    #[track_caller]
    pub fn run_warning(&mut self, faulty: usize, seconds: u64) {
        for _ in 0..seconds {
            self.run(1);
            assert!(self.all_warn(faulty), "all-clear: {}", self.describe());
        }
    }

    /// Returns the seconds until every host warns about `faulty`, and only about it.
    pub fn run_until_all_warn(&mut self, faulty: usize, limit_s: u64) -> Option<u64> {
        (1..=limit_s).find(|_| {
            self.run(1);
            self.all_warn(faulty)
        })
    }

    pub fn run_until_none_warns(&mut self, limit_s: u64) -> bool {
        (0..limit_s).any(|_| {
            self.run(1);
            self.is_quiet()
        })
    }

    fn is_quiet(&self) -> bool {
        self.hosts.iter().all(|host| host.warns_about.is_empty())
    }

    fn all_warn(&self, faulty: usize) -> bool {
        self.hosts.iter().all(|host| host.warns_about == [faulty])
    }

    fn describe(&self) -> String {
        format!(
            "seed {}, {:?}, second {}: {:?}",
            self.seed,
            self.sight,
            self.seconds(),
            self.warnings()
        )
    }

    fn random_slices(&mut self, count: usize) -> Vec<u32> {
        let slices = (0..count).map(|_| self.rng.below(SLICES as usize) as u32);
        slices.collect()
    }

    fn assign_slices(&mut self) {
        let table = self.table();
        self.owners = (0..SLICES)
            .map(|slice| table.owner(slice).unwrap().parse().unwrap())
            .collect();

        self.view += 1;
        for host in &mut self.hosts {
            host.situation.tables = [("web".into(), table.clone())].into();
        }

        let live = (0..self.hosts.len()).filter(|host| !self.hosts[*host].is_stopped);
        self.reports = live.map(|host| self.report(host)).collect();
    }

    fn report(&self, host: usize) -> Report {
        let mut report = Report {
            host: name(host),
            weight: self.hosts[host].weight,
            ..Report::default()
        };

        if self.drained.contains(&name(host)) {
            report.drained.insert("web".into());
        }
        if self.session_keeper == Some(host) {
            let foreign = (0..SLICES).filter(|slice| self.owners[*slice as usize] != host);
            report.moving.insert("web".into(), foreign.collect());
        }
        report
    }

    fn table(&self) -> Table {
        let candidates = self.hosts.iter().enumerate().map(|(index, host)| {
            let candidate = Candidate {
                weight: host.weight,
                percent: 100,
                eligible: !host.is_stopped && !self.drained.contains(&name(index)),
            };
            (name(index), candidate)
        });
        table("c", "web", &candidates.collect(), SLICES)
    }

    fn step(&mut self) {
        self.now = self.now + STEP;
        self.send_traffic();

        for index in 0..self.hosts.len() {
            let host = &self.hosts[index];
            if self.now >= host.next_round && !host.is_stopped && !host.is_silent {
                self.run_round(index);
            }
        }

        if self.hosts.iter().any(|host| host.is_watching) {
            self.watched_for += STEP;
        }
    }

    fn send_traffic(&mut self) {
        for _ in 0..self.arrivals(self.requests_per_second) {
            let slice = *self.rng.pick(&self.visitors).unwrap();
            self.request(slice);
        }
        for _ in 0..self.arrivals(self.scans_per_second) {
            let slice = self.rng.below(SLICES as usize) as u32;
            self.attempt(slice);
        }
        for _ in 0..self.arrivals(self.banned_per_second) {
            let slice = *self.rng.pick(&self.banned).unwrap();
            self.attempt(slice);
        }

        let now = self.now;
        let due: Vec<_> = self.planned.extract_if(.., |(at, _)| *at <= now).collect();
        for (_, slice) in due {
            self.request(slice);
        }
    }

    /// Draws the number of arrivals in one step, from a Poisson process.
    fn arrivals(&mut self, per_second: f64) -> usize {
        let mut left = per_second * STEP.as_secs_f64();
        let mut count = 0;
        loop {
            let uniform = (self.rng.next_u64() >> 11) as f64 / (1u64 << 53) as f64;
            left += uniform.ln();
            if left <= 0.0 {
                return count;
            }
            count += 1;
        }
    }

    fn request(&mut self, slice: u32) {
        self.attempt(slice);

        let server = self.session_keeper.unwrap_or(self.owners[slice as usize]);
        if self.faults[server].is_none() {
            self.hosts[server].served.add(self.now, slice);
        }
    }

    fn attempt(&mut self, slice: u32) {
        let owner = self.owners[slice as usize];
        for (index, host) in self.hosts.iter_mut().enumerate() {
            let is_addressed = match self.sight {
                Sight::Flooding => true,
                Sight::Relay => index == 0 || index == owner,
                Sight::Xdp => index == owner,
            };
            if host.is_watching && is_addressed && self.faults[index] != Some(Fault::Unreached) {
                host.tried.add(self.now, slice);
            }
        }
    }

    fn run_round(&mut self, index: usize) {
        let now = self.now;
        let host = &mut self.hosts[index];
        host.next_round = now + INTERVAL + STEP * self.rng.below(2) as u32;

        let cluster = ClusterState {
            view: Some(ViewId(self.view.to_be_bytes())),
            is_settled: true,
            reports: &Vec::from_iter(&self.reports),
            session_services: &self.session_services,
        };
        host.situation.basis = cluster.basis(&host.situation.ports, host.installs);
        host.situation.drained = cluster.drained_hosts();

        let reading = Reading {
            served: host.served.read(now),
            tried: host.tried.read(now),
        };
        let reading = host.can_read.then_some(&reading);
        let outcome = host.comparison.step(now, &host.situation, reading);
        host.is_watching = !outcome.watched.is_empty();
        let findings = outcome.findings.iter();
        host.warns_about = findings.map(|found| found.host.parse().unwrap()).collect();

        let tally = Arc::new(outcome.tally);
        for (other, peer) in self.hosts.iter_mut().enumerate() {
            if other != index && self.rng.below(LOSS) > 0 {
                let tallies = &mut peer.situation.tallies;
                tallies.insert(name(index), (now, Arc::clone(&tally)));
            }
        }
    }
}

fn new_host(index: usize, weight: u8, rng: &mut Rng) -> Host {
    let port = Port {
        service: "web".into(),
        number: 80,
        is_udp: false,
        is_ipv6: false,
    };

    Host {
        weight,
        is_stopped: false,
        is_silent: false,
        can_read: true,
        served: KernelSet::default(),
        tried: KernelSet::default(),
        is_watching: false,
        installs: 0,
        comparison: Comparison::default(),
        situation: Situation {
            me: name(index),
            basis: None,
            ports: vec![port],
            tables: BTreeMap::new(),
            drained: BTreeSet::new(),
            tallies: BTreeMap::new(),
        },
        next_round: START + STEP * rng.below(8) as u32,
        warns_about: Vec::new(),
    }
}
