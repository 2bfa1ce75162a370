//! Detects delivery failures. A host that still exchanges gossip but receives no client traffic releases its slices.
//!
//! Every host sends delivery probes the way a client would, and reports which probes it receives. A host that receives
//! none is not necessarily at fault, because the probes may be getting lost at the senders. It therefore has a delivery
//! failure only if probes from a third host reach another host that can take over. If there is no third host, client
//! frames must be reaching the other host but not this one.
//!
//! A host with a delivery failure remains in the view but owns no slices ([`crate::service`]), so its slices move in a
//! planned handover. If all hosts of a service have a delivery failure, it is ignored.

use core::time::Duration;

use super::membership::Peer;
use super::{Broken, Event, Node};
use crate::health::{Health, Rules, State};
use crate::sight::{Arrival, IpVersion, Sight};
use crate::time::Time;

/// Number of consecutive heartbeats before a delivery failure is declared. The peers' reports may be that old.
const FALL: u8 = 3;
/// Number of consecutive heartbeats before delivery counts as restored, so that slices move back only once. A host that
/// fails again soon afterwards is held down for longer.
const RISE: u8 = 20;

/// Creates the flap-damped state that tracks whether client traffic reaches this host.
pub(super) fn seeing(heartbeat: Duration, blind: bool, now: Time) -> Health {
    Health::known(rules(heartbeat), !blind, now)
}

fn rules(heartbeat: Duration) -> Rules {
    Rules { interval: heartbeat, fall: FALL, rise: RISE }
}

impl Node {
    /// Records which delivery probes currently reach this host.
    pub(super) fn see(&mut self, sight: Sight) {
        if self.sight != sight {
            self.sight = sight;
            self.outbox.tell_all();
        }
    }

    /// Returns whether any live peer reports that it does not receive our probes.
    pub fn is_missed(&self) -> bool {
        let misses = |p: &Peer| IpVersion::BOTH.iter().any(|v| !p.report.sight.sees(&self.me, *v));
        self.peers.values().any(|p| p.alive && misses(p))
    }

    /// Returns whether this host has concluded that it receives no client traffic.
    pub fn is_blind(&self) -> bool {
        self.seeing.state() == State::Ill
    }

    /// Carries the delivery state over to a new incarnation. The gap between incarnations does not count as a check
    /// timeout.
    pub(super) fn keep_sight(&mut self, now: Time) {
        self.seeing = self.seeing.clone().continued(rules(self.timing.heartbeat), now);
    }

    /// Updates the delivery state on every heartbeat. A joining host keeps its state, because it may not have heard
    /// from any peer yet.
    pub(super) fn judge_sight(&mut self, now: Time) {
        let unreached = if self.serves() { self.is_unreached() } else { self.is_blind() };
        let sees = !unreached || self.broken(Broken::BlindServes);
        if self.seeing.checked(now, sees).is_some() {
            self.view_stale = true;
            self.outbox.tell_all();
            self.note(Event::Sight { blind: self.is_blind() });
        }
    }

    /// Returns whether clients of some IP version reach another serving host but not this one.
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
                // This host drops the peers' probes or cannot reply to clients, so its own probes may be lost too.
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
