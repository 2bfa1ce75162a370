//! Detects delivery failures. A host that still exchanges gossip but receives no client traffic
//! releases its slices.
//!
//! Every host sends delivery probes the way a client would, and reports which probes it receives. A
//! host that receives none is not necessarily at fault, because the probes may be getting lost at
//! the senders. It therefore has a delivery failure only if probes from a third host reach another
//! host that can take over. If there is no third host, client frames must be reaching the other
//! host but not this one.
//!
//! A host with a delivery failure remains in the view but owns no slices ([`crate::service`]), so
//! its slices move in a planned handover. A host that yields to a peer with a better grade
//! ([`super::yielding`]) reports one too. If all hosts of a service have a delivery failure, it is
//! ignored.
//!
//! If the probes of an IP version are missing, what follows depends on how far they get:
//!
//! - They reach the firewall's input rules. The rule that drops them may match only the probe port
//!   and let clients through, so the hosts only show a warning.
//! - They reach the service interface, but not the input rules, because of a reverse-path filter or
//!   a missing address. The host releases its slices if another host is receiving probes.
//! - They do not arrive at all. The switch or the senders may be at fault, so the host releases its
//!   slices only with the further evidence described above.
//!
//! A host that has lost its default route, or its last address of an IP version on the service
//! interface, cannot reply to clients. It is treated as if it were dropping the probes of that IP
//! version.

use serde::Serialize;

use super::membership::Peer;
use super::{Broken, Event, Node};
use crate::delivery::{Arrival, Delivery, IpVersion};
use crate::grade::Grade;
use crate::report::Report;
use crate::time::Time;

/// Number of consecutive heartbeats before a delivery failure is declared. The peers' reports may
/// be that old.
const FALL: u8 = 3;
/// Number of consecutive heartbeats before delivery counts as restored, so that slices move back
/// only once.
const RISE: u8 = 20;

/// Whether client traffic reaches this host.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct DeliveryState {
    /// The delivery probes that reach this host.
    pub probes: Delivery,
    pub has_failed: bool,
    /// Number of consecutive heartbeats that have contradicted `has_failed`.
    run: u8,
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
        self.membership.live_peers().any(|peer| {
            IpVersion::BOTH
                .into_iter()
                .any(|version| !peer.report.delivery.receives_from(&self.me, version))
        })
    }

    /// Returns whether this host has concluded that it receives no client traffic.
    pub fn has_delivery_failure(&self) -> bool {
        self.delivery.has_failed
    }

    /// Returns whether some serving peer is allowed to run this service, passes its health check
    /// and receives VIP traffic.
    pub fn peer_can_serve(&self, service: &str) -> bool {
        let Some(service) = self.cluster.service(service) else {
            return false;
        };

        self.serving_peers().any(|peer| {
            !peer.report.no_delivery
                && !peer.report.health_failures.contains_key(&service.name)
                && service.may_run_on(&self.cluster, &peer.report.host)
        })
    }

    /// Updates the delivery state on every heartbeat.
    pub(super) fn update_delivery_failure(&mut self, now: Time) {
        let yields = self.must_hand_over(now);
        let has_fault = (yields || self.seems_unreachable())
            && !self.is_rule_disabled(Broken::ServeWithoutDelivery);

        let state = &mut self.delivery;
        if has_fault == state.has_failed {
            state.run = 0;
        } else {
            state.run += 1;
        }

        let threshold = if state.has_failed { RISE } else { FALL };
        // A host that yields has already waited for the peers' reports.
        let is_confirmed = state.run >= threshold || (state.run > 0 && yields);
        if is_confirmed {
            let event = if yields && has_fault {
                Event::PacketLoss
            } else {
                Event::DeliveryChanged {
                    no_delivery: has_fault,
                }
            };
            self.toggle_delivery_failure(event);
        }
        self.update_partial_service();
    }

    /// Declares a failure without waiting for [`FALL`] heartbeats, if a host that is about to serve
    /// has traced a fault to itself. It would otherwise acquire slices only to give them up.
    pub(super) fn confirm_local_delivery_failure(&mut self) {
        let is_unconfirmed = !self.has_delivery_failure() && self.seems_unreachable();
        if is_unconfirmed && !self.is_rule_disabled(Broken::ServeWithoutDelivery) {
            self.toggle_delivery_failure(Event::DeliveryChanged { no_delivery: true });
            self.update_partial_service();
        }
    }

    fn toggle_delivery_failure(&mut self, event: Event) {
        self.delivery.has_failed = !self.delivery.has_failed;
        self.delivery.run = 0;
        self.agreement.stale = true;
        self.outbox.queue_broadcast();
        self.emit(event);
    }

    /// Updates whether this host can serve one IP version despite its delivery failure.
    fn update_partial_service(&mut self) {
        let serves_some_clients = self.has_delivery_failure() && self.has_working_ip_version();
        self.set_grade(Grade {
            serves_some_clients,
            ..self.connectivity.grade
        });
    }

    /// Returns whether the current evidence says that clients reach a peer but not this host.
    ///
    /// A joining host may not have heard from any peer yet, so it does not recover, and missing
    /// probes mean nothing. A fault that it has traced to itself does count. It would otherwise
    /// rejoin and acquire slices that it cannot serve.
    fn seems_unreachable(&self) -> bool {
        if !self.serves() && self.has_delivery_failure() {
            return true;
        }

        let is_conclusive = self.serves() || self.delivery.probes.arrival == Arrival::Dropped;
        is_conclusive
            && IpVersion::BOTH.into_iter().any(|version| {
                self.misses_all_probes(version) && self.peer_receives_traffic(version)
            })
    }

    /// Returns whether there are VIPs of an IP version for which nothing is known to be wrong.
    fn has_working_ip_version(&self) -> bool {
        let [v4, v6] = IpVersion::BOTH.map(|version| {
            !self.misses_all_probes(version)
                && *self.connectivity.grade.probes.get(version) != Some(false)
        });

        if self.connectivity.is_dual_stack {
            v4 || v6
        } else {
            v4 && v6
        }
    }

    fn misses_all_probes(&self, version: IpVersion) -> bool {
        let mut others = self.serving_peers().peekable();
        others.peek().is_some()
            && others.all(|p| !self.delivery.probes.receives_from(&p.report.host, version))
    }

    /// Returns whether clients of an IP version reach a peer that can serve them.
    fn peer_receives_traffic(&self, version: IpVersion) -> bool {
        self.serving_peers()
            .map(|peer| &peer.report)
            .filter(|report| !report.no_delivery || self.grade_of(&report.host).serves_some_clients)
            .any(|report| self.proves_delivery(report, version))
    }

    /// Returns whether a peer's report shows that it receives traffic that this host does not.
    fn proves_delivery(&self, report: &Report, version: IpVersion) -> bool {
        let hears_us = report.delivery.receives_from(&self.me, version);
        let hears_third_host = self
            .serving_peers()
            .map(|peer| &peer.report.host)
            .any(|host| *host != report.host && report.delivery.receives_from(host, version));
        let has_clients = report.delivery.arrival == Arrival::Clients;

        match self.delivery.probes.arrival {
            // This host drops the peers' probes or cannot reply to clients, so its own probes may
            // be lost too.
            Arrival::Dropped => hears_us || hears_third_host || has_clients,
            Arrival::Unknown => hears_third_host,
            Arrival::Nothing => hears_third_host || (hears_us && has_clients),
            Arrival::Clients | Arrival::Filtered => false,
        }
    }

    fn serving_peers(&self) -> impl Iterator<Item = &Peer> {
        self.membership
            .peers
            .values()
            .filter(|p| p.alive && p.report.state.is_serving())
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
            let missing = ["a", "c"].map(|host| {
                (
                    host.into(),
                    PerVersion {
                        v4: true,
                        v6: false,
                    },
                )
            });
            node.set_delivery(Delivery {
                missing: missing.into(),
                arrival,
            });
            let mut about_to_serve = node.clone();

            (0..FALL).for_each(|beat| node.update_delivery_failure(NOW + ms(100) * beat.into()));
            assert_eq!(node.has_delivery_failure(), fails, "{arrival:?}");

            about_to_serve.confirm_local_delivery_failure();
            assert_eq!(about_to_serve.has_delivery_failure(), fails, "{arrival:?}");
        }
    }
}
