//! Blindness: a host that gossips while clients do not reach it gives its slices up.
//!
//! Every host sends delivery probes as clients would, and reports the probes that it sees. A host that sees none may not be at
//! fault: the others' may be lost on their side. So it counts as blind only if probes of a third host reach another one that can
//! take over. Without a third host, frames of clients must reach the other one and not this one.
//!
//! A blind host stays a member of the view that owns nothing ([`crate::service`]), so its slices move as planned. If all
//! hosts of a service are blind, none counts as blind.

use core::time::Duration;

use super::membership::Peer;
use super::{Broken, Event, Node};
use crate::health::{Health, Rules, State};
use crate::sight::{Arrival, IpVersion, Sight};
use crate::time::Time;

/// Heartbeats in a row until a host counts as blind: the others' reports may be as old.
const FALL: u8 = 3;
/// Heartbeats in a row until it sees again, so that slices come back only once. A host that soon becomes blind again is held
/// out for longer.
const RISE: u8 = 20;

/// Damped judgement of whether clients reach this host.
pub(super) fn seeing(heartbeat: Duration, blind: bool, now: Time) -> Health {
    Health::known(rules(heartbeat), !blind, now)
}

fn rules(heartbeat: Duration) -> Rules {
    Rules { interval: heartbeat, fall: FALL, rise: RISE }
}

impl Node {
    /// Takes a new state of the delivery probes.
    pub(super) fn see(&mut self, sight: Sight) {
        if self.sight != sight {
            self.sight = sight;
            self.outbox.tell_all();
        }
    }

    /// Whether a living host reports that our probes do not arrive there.
    pub fn is_missed(&self) -> bool {
        let misses = |p: &Peer| IpVersion::BOTH.iter().any(|v| !p.report.sight.sees(&self.me, *v));
        self.peers.values().any(|p| p.alive && misses(p))
    }

    /// Whether this host counts itself as blind.
    pub fn is_blind(&self) -> bool {
        self.seeing.state() == State::Ill
    }

    /// Continues the judgement in a new incarnation, where the time without one does not count as silence.
    pub(super) fn keep_sight(&mut self, now: Time) {
        self.seeing = self.seeing.clone().continued(rules(self.timing.heartbeat), now);
    }

    /// Judges the sight, at each heartbeat. A joining host may not have heard any other yet, so its state stays.
    pub(super) fn judge_sight(&mut self, now: Time) {
        let unreached = if self.serves() { self.is_unreached() } else { self.is_blind() };
        let sees = !unreached || self.broken(Broken::BlindServes);
        if self.seeing.checked(now, sees).is_some() {
            self.view_stale = true;
            self.outbox.tell_all();
            self.note(Event::Sight { blind: self.is_blind() });
        }
    }

    /// Whether clients of an IP version do not reach this host, though they reach another one that serves.
    fn is_unreached(&self) -> bool {
        let missed = |version: &IpVersion| {
            let mut others = self.others_that_serve().peekable();
            others.peek().is_some() && others.all(|p| !self.sight.sees(&p.report.host, *version))
        };
        IpVersion::BOTH.iter().filter(|v| missed(v)).any(|v| self.another_is_reached(*v))
    }

    fn another_is_reached(&self, version: IpVersion) -> bool {
        self.others_that_serve().filter(|p| !p.report.blind).any(|other| {
            let sees = |host: &str| other.report.sight.sees(host, version);
            let sees_third = || {
                self.others_that_serve().any(|p| p.report.host != other.report.host && sees(&p.report.host))
            };
            let has_clients = || other.report.sight.arrival == Arrival::Clients;
            match self.sight.arrival {
                // This host drops the others' probes, or cannot reply to clients. Then its own probes may be lost too.
                Arrival::Dropped => sees(&self.me) || sees_third() || has_clients(),
                Arrival::Unknown => sees_third(),
                Arrival::Nothing => sees_third() || sees(&self.me) && has_clients(),
                Arrival::Clients | Arrival::Filtered => false,
            }
        })
    }

    fn others_that_serve(&self) -> impl Iterator<Item = &Peer> {
        self.peers.values().filter(|p| p.alive && p.report.state.serves())
    }
}
