//! Simulates datagram authentication between three hosts, with loss, reordering, replays, restarts
//! and secret rotation.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use onemac_core::time::Time;
use onemac_decisions::auth::{Authenticator, Key, Kind, SecretId, Verified};
use onemac_testkit::Rng;

const HOSTS: usize = 3;
const SEEDS: u64 = 100;
const TICK_MS: u64 = 50;
const FAULTY_TICKS: u64 = 200;
/// Time allowed for all handshakes to complete once loss and restarts have ended. Replays never
/// end.
const RECOVERY_TICKS: u64 = 100;

fn address(host: usize) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, 11 + host as u8], 7946))
}

/// Returns the keys for a rotation stage. In odd stages, a host accepts both the new secret and the
/// old one.
fn keys(stage: usize) -> Vec<Key> {
    let secrets = (stage / 2..=stage.div_ceil(2)).rev();
    secrets
        .map(|secret| Key {
            id: SecretId([secret as u8; 4]),
            gossip: [secret as u8; 32],
        })
        .collect()
}

#[derive(Clone)]
struct Datagram {
    from: usize,
    to: usize,
    bytes: Vec<u8>,
    /// The sender's rotation stage when it signed the datagram.
    stage: usize,
    is_altered: bool,
}

struct World {
    seed: u64,
    rng: Rng,
    tick: u64,
    hosts: Vec<Authenticator>,
    /// Number of rotation steps so far. Each step moves the next host on by one stage.
    rotations: usize,
    loss_percent: usize,
    /// Datagrams in flight, by the tick at which they arrive.
    network: BTreeMap<u64, Vec<Datagram>>,
    /// Every datagram that was ever sent, including the lost ones.
    recording: Vec<Datagram>,
    accepted: BTreeSet<Vec<u8>>,
    /// The sender, receiver and tick of every report that was accepted.
    reports: BTreeSet<(usize, usize, u64)>,
}

impl World {
    fn new(seed: u64) -> Self {
        let mut rng = Rng::new(seed);
        World {
            seed,
            hosts: (0..HOSTS)
                .map(|host| Authenticator::new(keys(0), address(host), rng.next_u64()))
                .collect(),
            loss_percent: rng.below(60),
            rng,
            tick: 0,
            rotations: 0,
            network: BTreeMap::new(),
            recording: Vec::new(),
            accepted: BTreeSet::new(),
            reports: BTreeSet::new(),
        }
    }

    fn stage(&self, host: usize) -> usize {
        (self.rotations + HOSTS - 1 - host) / HOSTS
    }

    fn secrets_are_known(&self) -> bool {
        pairs().all(|(host, peer)| {
            let ids = keys(self.stage(peer)).into_iter().map(|key| key.id);
            ids.eq(self.hosts[host].peer_secrets(address(peer)).accepts)
        })
    }

    fn inject_fault(&mut self) {
        match self.rng.below(30) {
            0 | 1 => {
                let host = self.rng.below(HOSTS);
                self.hosts[host] =
                    Authenticator::new(keys(self.stage(host)), address(host), self.rng.next_u64());
            }
            2 => {
                let host = self.rotations % HOSTS;
                self.rotations += 1;
                let keys = keys(self.stage(host));
                self.hosts[host].set_keys(keys);
            }
            _ => {}
        }
    }

    fn transmit(&mut self, from: usize, to: usize, bytes: Vec<u8>) {
        let datagram = Datagram {
            from,
            to,
            bytes,
            stage: self.stage(from),
            is_altered: false,
        };
        self.recording.push(datagram.clone());
        if self.rng.below(100) >= self.loss_percent {
            self.network
                .entry(self.tick + 1 + self.rng.below(3) as u64)
                .or_default()
                .push(datagram);
        }
    }

    /// Delivers a recorded datagram again, sometimes to another host or with one bit flipped.
    fn replay(&mut self) {
        let Some(mut datagram) = self.rng.pick(&self.recording).cloned() else {
            return;
        };
        datagram.is_altered = true;
        match self.rng.below(8) {
            0 => datagram.to = (datagram.to + 1 + self.rng.below(HOSTS - 1)) % HOSTS,
            1 => {
                let index = self.rng.below(datagram.bytes.len());
                datagram.bytes[index] ^= 1 << self.rng.below(8);
            }
            _ => datagram.is_altered = false,
        }
        self.deliver(datagram);
    }

    fn deliver(
        &mut self,
        Datagram {
            from,
            to,
            bytes,
            stage,
            is_altered,
        }: Datagram,
    ) {
        let (seed, now) = (self.seed, Time::from_millis(self.tick * TICK_MS));
        let (verified, greeting) = self.hosts[to].receive(now, address(from), &bytes);
        let receiver_keys = keys(self.stage(to));
        let shares_secret = keys(stage)
            .iter()
            .any(|key| receiver_keys.iter().any(|own| own.id == key.id));
        if is_altered || !shares_secret {
            assert_eq!(
                (&verified, &greeting),
                (&Verified::Forged, &None),
                "seed {seed}: not rejected as forged"
            );
        }
        if let Verified::New(kind, body) = verified {
            assert!(
                self.accepted.insert(bytes.clone()),
                "seed {seed}: a datagram was accepted twice"
            );
            if let (Kind::Report, Ok(tick)) = (kind, body.try_into()) {
                self.reports.insert((from, to, u64::from_le_bytes(tick)));
            }
        }
        if let Some(greeting) = greeting {
            self.transmit(to, from, greeting);
        }
    }

    fn step(&mut self) {
        self.tick += 1;
        for datagram in self.network.remove(&self.tick).unwrap_or_default() {
            self.deliver(datagram);
        }
        (0..3).for_each(|_| self.replay());
        for (from, to) in pairs() {
            let (greeting, report) =
                self.hosts[from].send(address(to), Kind::Report, &self.tick.to_le_bytes());
            greeting
                .into_iter()
                .chain([report])
                .for_each(|bytes| self.transmit(from, to, bytes));
        }
    }
}

fn pairs() -> impl Iterator<Item = (usize, usize)> {
    (0..HOSTS)
        .flat_map(|from| (0..HOSTS).map(move |to| (from, to)))
        .filter(|(from, to)| from != to)
}

#[test]
fn datagrams_are_accepted_at_most_once_and_hosts_recover() {
    for seed in 0..SEEDS {
        let mut world = World::new(seed);
        for _ in 0..FAULTY_TICKS {
            world.inject_fault();
            world.step();
        }
        world.loss_percent = 0;
        (0..RECOVERY_TICKS).for_each(|_| world.step());
        for (from, to) in pairs() {
            let mut recent = world
                .reports
                .range((from, to, world.tick - 10)..=(from, to, world.tick));
            assert!(
                recent.next().is_some(),
                "seed {seed}: host {to} no longer accepts reports from host {from}"
            );
        }
    }
}

#[test]
fn secret_rotation_loses_no_report() {
    for seed in 0..10 {
        let mut world = World {
            loss_percent: 0,
            ..World::new(seed)
        };
        (0..20).for_each(|_| world.step());
        let first = world.tick;
        for step in 0..4 * HOSTS {
            world.rotations += 1;
            let keys = keys(world.stage(step % HOSTS));
            world.hosts[step % HOSTS].set_keys(keys);
            // The operator waits until `onemac status` shows that every host knows of the change.
            while !world.secrets_are_known() {
                assert!(
                    world.tick < first + 10_000,
                    "seed {seed}: step {step} was never confirmed"
                );
                world.step();
            }
            (0..5).for_each(|_| world.step());
        }
        for ((from, to), tick) in
            pairs().flat_map(|pair| (first..world.tick - 3).map(move |tick| (pair, tick)))
        {
            assert!(
                world.reports.contains(&(from, to, tick)),
                "seed {seed}: report {tick} from {from} to {to} was lost"
            );
        }
    }
}
