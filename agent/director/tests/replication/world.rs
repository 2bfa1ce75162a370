//! The directors, the network between them, and the division of the clients.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_director::replication::briefing::Standing;
use onemac_director::replication::{IDLE_TIMEOUT, SHORT_TIMEOUT};
use onemac_testkit::Rng;

use crate::director::{Design, Director, Payload};
use crate::kernel::{Client, Packet, Slots, Socket};
use crate::promises::{Promises, Use};

pub const STEP: Duration = Duration::from_millis(250);
/// How long a director that has been absent takes to learn the servers' weights and health.
pub const CATCHING_UP: Duration = Duration::from_millis(1500);
const NAMES: [&str; 4] = ["a", "b", "c", "d"];

struct Datagram {
    from: usize,
    to: String,
    message: Payload,
}

pub struct World {
    pub rng: Rng,
    pub now: Time,
    pub directors: Vec<Director>,
    /// The directors that have slices.
    pub owners: Vec<usize>,
    pub slots: Slots,
    pub promises: Promises,
    /// Share of datagrams that are lost. As many are delayed, and a tenth as many kernel calls fail.
    pub loss_percent: usize,
    pub datagrams_sent: usize,
    /// Whether to print every packet and event.
    pub is_traced: bool,
    persistence: Option<Duration>,
    in_transit: Vec<Datagram>,
}

impl World {
    pub fn new(seed: u64, designs: &[Design], persistence: Option<Duration>) -> Self {
        let directors = designs
            .iter()
            .map(|design| Director::boot(*design, persistence, 0));
        let mut world = World {
            rng: Rng::new(seed),
            now: Time::default(),
            directors: directors.collect(),
            owners: Vec::new(),
            slots: Slots::default(),
            promises: Promises::default(),
            loss_percent: 0,
            datagrams_sent: 0,
            is_traced: false,
            persistence,
            in_transit: Vec::new(),
        };
        world.wait(Duration::from_secs(20));
        world
    }

    pub fn wait(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            self.step();
        }
    }

    pub fn step(&mut self) {
        self.now = self.now + STEP;
        for director in &mut self.directors {
            director.now = director.now + STEP;
            if director.has_been_connected_for(CATCHING_UP) {
                director.set_slots(self.slots);
            }
        }

        for from in 0..self.directors.len() {
            self.follow_cluster(from);
            let kernel_fails = self.rng.below(1000) < self.loss_percent;
            for (to, message) in self.directors[from].work(kernel_fails) {
                self.datagrams_sent += 1;
                self.in_transit.push(Datagram { from, to, message });
            }
            self.deliver();
        }
        self.assign_slices();
    }

    pub fn change_weights(&mut self) {
        self.slots.layout += 1;
        self.promises.record_slot_change(self.now);
    }

    pub fn set_failed_server(&mut self, server: Option<u32>) {
        self.slots.failed = server;
        self.promises.record_slot_change(self.now);
    }

    pub fn unplug(&mut self, index: usize) {
        self.directors[index].connected_at = None;
        self.promises.record_failure(self.now, index, self.slots);
        self.assign_slices();
    }

    pub fn plug_in(&mut self, index: usize) {
        let director = &mut self.directors[index];
        director.connected_at = Some(director.now);
        self.promises.record_reconnection();
    }

    /// Brings an unplugged director back with an empty kernel.
    pub fn boot(&mut self, index: usize) {
        let director = &mut self.directors[index];
        *director = Director::boot(director.design, self.persistence, director.incarnation + 1);
    }

    pub fn open(&mut self, socket @ (client, port): Socket) {
        self.promises.end((client, Some(port)));
        self.forward(socket, Packet::Syn, SHORT_TIMEOUT);
        self.talk(socket);
    }

    /// Sends a request, and acknowledges the reply. Returns whether the connection has survived.
    pub fn talk(&mut self, socket: Socket) -> bool {
        (0..2).all(|_| self.forward(socket, Packet::Data, IDLE_TIMEOUT))
    }

    /// Closes the client's end. The server may go on sending.
    pub fn close(&mut self, socket: Socket) -> bool {
        self.forward(socket, Packet::Fin, SHORT_TIMEOUT)
    }

    /// Acknowledges data on a half-closed connection.
    pub fn acknowledge(&mut self, socket: Socket) -> bool {
        self.forward(socket, Packet::Data, SHORT_TIMEOUT)
    }

    /// Returns whether the packet has reached the connection's server.
    fn forward(
        &mut self,
        socket @ (client, port): Socket,
        packet: Packet,
        lifetime: Duration,
    ) -> bool {
        let director = self.owner(client);
        self.promises.excuse_unreported(self.now, client, director);

        let Director { kernel, now, .. } = &mut self.directors[director];
        if self.is_traced {
            let lookups = kernel.describe(*now, socket);
            println!(
                "{:?}: {socket:?} {packet:?} via {director}: {lookups}",
                self.now
            );
        }
        let server = kernel.forward(*now, socket, packet);

        // A director that has missed the SYN on a reused port takes it for the closed connection.
        let lifetime = if kernel.is_closing(socket) {
            SHORT_TIMEOUT
        } else {
            lifetime
        };
        let packet = Use {
            at: self.now,
            director,
            server,
            lifetime,
        };
        let is_reset = self.promises.record((client, Some(port)), packet);

        if let Some(lifetime) = self.persistence
            && let Some(element) = kernel.remembered(*now, client)
            && element.expires_at == *now + lifetime
        {
            // The clients of an unhealthy server are meant to move.
            if self.promises.server((client, None)) == kernel.slots.failed {
                self.promises.end((client, None));
            }
            self.promises.record(
                (client, None),
                Use {
                    server: element.server,
                    lifetime,
                    ..packet
                },
            );
        }
        !is_reset
    }

    /// Uses rendezvous hashing, so that only the slices of a director that comes or goes move.
    fn owner(&self, client: Client) -> usize {
        let score = |index: &usize| Rng::new(u64::from(client.0) * 16 + *index as u64).next_u64();
        self.owners
            .iter()
            .copied()
            .max_by_key(score)
            .expect("a director serves")
    }

    /// As in the core, a drained or waiting director serves only if no other can.
    fn assign_slices(&mut self) {
        let rank = |director: &Director| {
            (
                !director.has_joined(),
                director.is_waiting(),
                director.is_drained,
            )
        };
        let best = self.directors.iter().map(rank).min();
        self.owners = (0..self.directors.len())
            .filter(|index| Some(rank(&self.directors[*index])) == best)
            .collect();
    }

    fn follow_cluster(&mut self, index: usize) {
        let peers: BTreeMap<_, _> = (0..self.directors.len())
            .filter(|other| self.are_connected(index, *other))
            .map(|other| (NAMES[other].to_owned(), self.directors[other].as_peer()))
            .collect();

        let standing = Standing {
            is_ready: self.directors[index].has_joined(),
            has_met_peer: false,
            has_slices: self.owners.contains(&index),
            peer_serves: self
                .owners
                .iter()
                .any(|owner| self.are_connected(index, *owner)),
        };
        self.directors[index].follow_cluster(peers, standing);
    }

    fn are_connected(&self, one: usize, other: usize) -> bool {
        one != other
            && [one, other]
                .iter()
                .all(|index| self.directors[*index].connected_at.is_some())
    }

    fn deliver(&mut self) {
        for datagram in std::mem::take(&mut self.in_transit) {
            let to = NAMES
                .iter()
                .position(|name| *name == datagram.to)
                .expect("a director");
            let fate = self.rng.below(100);
            if fate < self.loss_percent || !self.are_connected(datagram.from, to) {
                continue;
            }

            if fate < 2 * self.loss_percent {
                self.in_transit.push(datagram);
            } else {
                self.directors[to].receive(NAMES[datagram.from], datagram.message);
            }
        }
    }
}
