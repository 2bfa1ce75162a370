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

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, Event, Node};
use crate::delivery::{Arrival, Delivery, IpVersion};
use crate::health::{Health, Rules, State};
use crate::time::Time;

/// Number of consecutive heartbeats before a delivery failure is declared. The peers' reports may be that old.
const FALL: u8 = 3;
/// Number of consecutive heartbeats before delivery counts as restored, so that slices move back only once. A host that
/// fails again soon afterwards is held down for longer.
const RISE: u8 = 20;

/// Creates the flap-damped state that tracks whether client traffic reaches this host.
pub(super) fn new_delivery_health(heartbeat: Duration, has_failed: bool, now: Time) -> Health {
    Health::with_state(rules(heartbeat), !has_failed, now)
}

fn rules(heartbeat: Duration) -> Rules {
    Rules { interval: heartbeat, fall: FALL, rise: RISE }
}

/// Whether client traffic reaches this host.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct DeliveryState {
    /// The delivery probes that reach this host.
    pub probes: Delivery,
    /// Whether client traffic reaches this host, based on `probes`. This is not serialised because it contains
    /// timestamps and state exploration does not use probes.
    #[serde(skip)]
    pub health: Health,
}

impl Node {
    /// Records which delivery probes currently reach this host.
    pub(super) fn set_delivery(&mut self, probes: Delivery) {
        if self.delivery.probes != probes {
            self.delivery.probes = probes;
            self.outbox.queue_broadcast();
        }
    }

    /// Returns whether any live peer reports that it does not receive our probes.
    pub fn peer_misses_our_probes(&self) -> bool {
        let misses =
            |p: &Peer| IpVersion::BOTH.iter().any(|v| !p.report.delivery.receives_from(&self.me, *v));
        self.membership.peers.values().any(|p| p.alive && misses(p))
    }

    /// Returns whether this host has concluded that it receives no client traffic.
    pub fn has_delivery_failure(&self) -> bool {
        self.delivery.health.state() == State::Unhealthy
    }

    /// Carries the delivery state over to a new incarnation. The gap between incarnations does not count as a check
    /// timeout.
    pub(super) fn carry_over_delivery_health(&mut self, now: Time) {
        self.delivery.health = self.delivery.health.clone().resume_with(rules(self.timing.heartbeat), now);
    }

    /// Updates the delivery state on every heartbeat.
    ///
    /// A joining host may not have heard from any peer yet, so it does not recover, and missing probes mean nothing. A fault that
    /// it has traced to itself does count. It would otherwise rejoin and acquire slices that it cannot serve.
    pub(super) fn update_delivery_health(&mut self, now: Time) {
        let is_conclusive = self.serves() || self.delivery.probes.arrival == Arrival::Dropped;
        let unreached = is_conclusive && self.only_peers_receive_traffic()
            || !self.serves() && self.has_delivery_failure();
        let sees = !unreached || self.is_rule_disabled(Broken::ServeWithoutDelivery);
        if self.delivery.health.record_check(now, sees).is_some() {
            self.agreement.stale = true;
            self.outbox.queue_broadcast();
            self.emit(Event::DeliveryChanged { no_delivery: self.has_delivery_failure() });
        }
    }

    /// Returns whether clients of some IP version reach another serving host but not this one.
    fn only_peers_receive_traffic(&self) -> bool {
        let missed = |version: &IpVersion| {
            let mut others = self.serving_peers().peekable();
            others.peek().is_some()
                && others.all(|p| !self.delivery.probes.receives_from(&p.report.host, *version))
        };
        IpVersion::BOTH.iter().filter(|v| missed(v)).any(|v| self.peer_receives_traffic(*v))
    }

    fn peer_receives_traffic(&self, version: IpVersion) -> bool {
        self.serving_peers().filter(|p| !p.report.no_delivery).any(|other| {
            let sees = |host: &str| other.report.delivery.receives_from(host, version);
            let sees_third =
                || self.serving_peers().any(|p| p.report.host != other.report.host && sees(&p.report.host));
            let has_clients = || other.report.delivery.arrival == Arrival::Clients;
            match self.delivery.probes.arrival {
                // This host drops the peers' probes or cannot reply to clients, so its own probes may be lost too.
                Arrival::Dropped => sees(&self.me) || sees_third() || has_clients(),
                Arrival::Unknown => sees_third(),
                Arrival::Nothing => sees_third() || sees(&self.me) && has_clients(),
                Arrival::Clients | Arrival::Filtered => false,
            }
        })
    }

    fn serving_peers(&self) -> impl Iterator<Item = &Peer> {
        self.membership.peers.values().filter(|p| p.alive && p.report.state.is_serving())
    }
}

#[cfg(test)]
mod tests {
    use super::super::Phase;
    use super::super::testing::{NOW, host, ms};
    use super::*;
    use crate::delivery::PerVersion;

    #[test]
    fn joining_host_declares_a_failure_only_for_a_local_fault() {
        for (arrival, fails) in [(Arrival::Dropped, true), (Arrival::Nothing, false)] {
            let mut node = host(&["a", "c"]);
            node.phase = Phase::Joining { since: NOW };
            node.carry_over_delivery_health(NOW);
            let missing = ["a", "c"].map(|host| (host.into(), PerVersion { v4: true, v6: false }));
            node.set_delivery(Delivery { missing: missing.into(), arrival });
            (0..FALL).for_each(|beat| node.update_delivery_health(NOW + ms(100) * beat.into()));
            assert_eq!(node.has_delivery_failure(), fails, "{arrival:?}");
        }
    }
}
