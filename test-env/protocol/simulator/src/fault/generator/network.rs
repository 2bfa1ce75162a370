//! Plans faults of links, switch ports and the router.

use super::PlanGenerator;
use crate::clock::{SimTime, nanos};
use crate::config::RunKind;
use crate::fault::{Fault, HostSet, all_hosts};
use crate::network::Impairment;

impl PlanGenerator {
    pub(super) fn cut(&mut self, at: SimTime) {
        let (from, to) = self.links();
        let ms = self.random_duration_ms();
        self.add(at, Fault::Cut { from, to, ms });

        // The reverse direction stays up, or fails at the same time, or fails later so that the two
        // sides see different states.
        let (from, to) = (to, from);
        match self.rng.below(3) {
            _ if self.config.kind != RunKind::AnyFault => {}
            0 => {}
            1 => self.add(at, Fault::Cut { from, to, ms }),
            _ => {
                let delay = self.rng.below(nanos(self.config.timing.lease) * 5 / 4);
                let ms = self.random_duration_ms();
                self.add(at + delay, Fault::Cut { from, to, ms });
            }
        }
    }

    pub(super) fn degraded_network(&mut self, at: SimTime) {
        let lease = self.config.lease_ms();
        let loss = self.rng.pick(&[0, 10, 100, 300]);
        let duplicates = self.rng.pick(&[0, 50, 300]);
        let slow_ms = self.rng.pick(&[8, 60, 200, lease * 2]);

        let fault = Fault::DegradedNetwork {
            loss,
            duplicates,
            slow_ms,
        };
        self.add(at, fault);
    }

    pub(super) fn unplug(&mut self, at: SimTime) {
        let host = self.host();
        let ms = self.random_duration_ms();
        let gossip_too = self.rng.chance(700);

        let fault = Fault::Unplug {
            host,
            ms,
            gossip_too,
        };
        self.add(at, fault);
    }

    pub(super) fn one_way_failure(&mut self, at: SimTime) {
        let host = self.host();
        let ms = self.random_duration_ms();

        let fault = if self.rng.chance(500) {
            Fault::CannotReceive { host, ms }
        } else {
            Fault::CannotSend { host, ms }
        };
        self.add(at, fault);
    }

    pub(super) fn delivery_failure(&mut self, at: SimTime) {
        let host = self.host();
        let ms = self.random_duration_ms();
        let peer_frames_too = self.rng.chance(500);

        let fault = Fault::NoDelivery {
            host,
            ms,
            peer_frames_too,
        };
        self.add(at, fault);
    }

    pub(super) fn link(&mut self, at: SimTime) {
        let (from, to) = self.links();
        let lease = self.config.lease_ms();
        let loss = self.rng.pick(&[0, 0, 100, 500]);
        let late_ms = self.rng.pick(&[20, 100, lease / 3, lease]);
        let ms = self.random_duration_ms() * 2;

        let fault = Fault::Link {
            from,
            to,
            loss,
            late_ms,
            ms,
        };
        self.add(at, fault);

        if self.rng.chance(500) {
            let fault = Fault::Link {
                from: to,
                to: from,
                loss,
                late_ms,
                ms,
            };
            self.add(at, fault);
        }
    }

    /// Plans a datagram size limit. The lowest limits block everything, and the highest block only
    /// reports about moving slices.
    pub(super) fn size_limit(&mut self, at: SimTime) {
        let (from, to) = self.links();
        let bytes = self.rng.between(450, 1000);
        let ms = self.random_duration_ms();

        let fault = Fault::SizeLimit {
            from,
            to,
            bytes,
            ms,
        };
        self.add(at, fault);
    }

    pub(super) fn port(&mut self, at: SimTime) {
        let host = self.host();
        let ms = self.random_duration_ms() * 3;
        let into = self.impairment();
        let out = self.impairment();

        let fault = Fault::Port {
            host,
            into,
            out,
            ms,
        };
        self.add(at, fault);
    }

    pub(super) fn replay(&mut self, at: SimTime) {
        let of = self.host();
        let to = self.host();
        let ms = self.random_duration_ms();

        if of != to {
            self.add(at, Fault::Replay { of, to, ms });
        }
    }

    pub(super) fn router_reboots(&mut self, at: SimTime) {
        let ms = self.random_duration_ms() * 2;
        self.add(at, Fault::RouterDown { ms });
    }

    /// Picks the affected links, as a set of senders and a set of receivers.
    fn links(&mut self) -> (HostSet, HostSet) {
        let all = all_hosts(&self.config);
        let host: HostSet = 1 << self.host();
        let outbound = (host, all & !host);
        if let RunKind::SingleHost(_) = self.config.kind {
            return outbound;
        }

        let inbound = (all & !host, host);
        let to_one_peer = (host, 1 << self.host());
        let side = self.rng.between(1, all - 1);
        let between_sides = (side, all & !side);
        self.rng
            .pick(&[to_one_peer, outbound, inbound, between_sides])
    }

    /// Returns a single random impairment, or no impairment.
    fn impairment(&mut self) -> Impairment {
        let lease_ms = self.config.lease_ms();
        let mut impairment = Impairment::default();

        match self.rng.below(9) {
            0 => impairment.loss = self.rng.pick(&[100, 500, 970, 1000]),
            1 => impairment.late_ms = self.rng.between(1, lease_ms),
            2 => impairment.jitter_ms = self.rng.between(1, lease_ms),
            3 => impairment.burst_ms = self.rng.between(1, lease_ms * 3 / 2),
            4 => impairment.largest = self.rng.between(450, 1000),
            5 => impairment.no_datagrams = true,
            _ => {}
        }
        impairment
    }
}
