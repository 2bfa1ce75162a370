//! Detects problems with this host's membership and lease, and peers that are down or not serving.

use onemac_core::node::{HoldReason, HostStatus};
use onemac_core::report::HostState;

use super::{Detector, about_hosts};
use crate::observe::conditions::{Condition, HoldContext};

/// Time within which the hosts normally reach agreement after a failure or join, in multiples of
/// the expiry time.
const SETTLE_EXPIRIES: u32 = 2;
/// A peer whose replies are older than this is reported as slow.
const SLOW_MS: u64 = 250;

impl Detector<'_> {
    pub(super) fn hold(&self) -> Option<Condition> {
        let reason = self.core.hold.clone()?;
        let (now, path) = (self.snapshot.now, self.snapshot.path);
        let last_frame = self.snapshot.transports.frame_watch.last_frame_time();
        let context = HoldContext {
            interface: Some(path.name.clone()),
            no_carrier: !path.carrier,
            silent_s: last_frame.map(|at| (now.since(at).as_millis() as u64).div_ceil(1000)),
            differing_keys: match &reason {
                HoldReason::Config { hosts } => self.differing_keys(hosts),
                _ => Vec::new(),
            },
            partitioned: self.is_partitioned(),
        };
        let outage = !self
            .core
            .hosts
            .iter()
            .any(|host| host.alive && host.report.state.is_serving());
        Some(Condition::Held {
            reason,
            context,
            outage,
        })
    }

    pub(super) fn hosts_down(&self) -> Vec<Condition> {
        if !self.can_receive() {
            return Vec::new();
        }
        let (partitioned, serving) = (self.is_partitioned(), self.is_serving());
        let down = self
            .peers()
            .filter(|host| self.is_down(host) && !self.is_named_by_hold(&host.name));
        down.map(|host| Condition::HostDown {
            host: host.name.clone(),
            silent_s: (host.heard_ms.unwrap_or_default() / 1000).max(1),
            partitioned,
            serving,
        })
        .collect()
    }

    /// Finds peers that still send heartbeats but have dropped out of the cluster.
    pub(super) fn impaired_peers(&self) -> Vec<Condition> {
        let is_impaired = |host: &HostStatus| {
            self.core.hold.is_none() && self.has_dropped_out(host) && !self.is_silent(host)
        };
        // If a peer's last reply is older than this, the peer is not receiving at all rather than
        // slow.
        let limit_ms = self.snapshot.context.config.timing.lease.as_millis() as u64 * 3;
        let delay_ms = |host: &HostStatus| {
            host.ack_delay_ms
                .filter(|ms| (SLOW_MS..limit_ms).contains(ms))
        };
        let impaired = self.peers().filter(|host| is_impaired(host));
        let delays_ms: Vec<_> = impaired
            .filter_map(|host| Some((host.name.clone(), delay_ms(host)?)))
            .collect();
        let slow = (!delays_ms.is_empty()).then_some(Condition::SlowPeers { delays_ms });
        let one_way = self.peer_names(|host| {
            is_impaired(host) && host.heard_ms.is_some() && delay_ms(host).is_none()
        });
        slow.into_iter()
            .chain(about_hosts(one_way, |hosts| Condition::CannotReceive {
                hosts,
            }))
            .collect()
    }

    /// Finds peers that have not joined yet or are unable to join.
    pub(super) fn absent_peers(&self) -> Vec<Condition> {
        let names = |matches: &dyn Fn(&HostStatus) -> bool| {
            self.peer_names(|host| matches(host) && !self.is_named_by_hold(&host.name))
        };
        let wrong_secret = |host: &HostStatus| self.core.unauthenticated.contains(&host.name);
        let wrong_protocol = |host: &HostStatus| self.core.other_version.contains(&host.name);
        let joining = names(&|host| {
            host.alive && host.report.state == HostState::Joining && !self.has_other_config(host)
        });
        let never_seen =
            names(&|host| host.heard_ms.is_none() && !wrong_secret(host) && !wrong_protocol(host));
        // A peer that is alive again must now have the correct secret.
        let unauthenticated = names(&|host| wrong_secret(host) && !host.alive);
        let conditions = [
            about_hosts(joining, |hosts| Condition::Joining { hosts }),
            about_hosts(never_seen, |hosts| Condition::NeverSeen {
                hosts,
                gossip_port: self.gossip_port(),
            }),
            about_hosts(names(&wrong_protocol), |hosts| {
                Condition::ProtocolMismatch { hosts }
            }),
            about_hosts(unauthenticated, |hosts| Condition::SecretMismatch { hosts }),
        ];
        conditions.into_iter().flatten().collect()
    }

    pub(super) fn lease_and_agreement(&self, lease_ms: u64) -> Vec<Condition> {
        if !self.is_serving() {
            return Vec::new();
        }
        let mut conditions = Vec::from_iter((lease_ms == 0).then_some(Condition::LeaseExpired));
        let since_agreement = self.snapshot.now.since(self.snapshot.agent.last_agreed);
        if !self.core.agreed && since_agreement > self.expiry() * SETTLE_EXPIRIES {
            let disagrees = |host: &HostStatus| {
                host.report.view.is_none() || host.report.view != self.core.view
            };
            conditions.push(Condition::NoAgreement {
                hosts: self.peer_names(|host| host.alive && disagrees(host)),
            });
        }
        conditions
    }

    /// Returns whether this host is able to assess its peers. Without a working link, they all
    /// appear to be down.
    fn can_receive(&self) -> bool {
        match self.core.hold {
            Some(HoldReason::NoLink | HoldReason::Isolated) => false,
            Some(HoldReason::HeldDown) => self
                .peers()
                .any(|host| host.heard_ms.is_some() && !self.is_silent(host)),
            _ => true,
        }
    }

    /// Whether so many hosts are down at once that a network partition is the likely cause.
    fn is_partitioned(&self) -> bool {
        let (down, all) = (
            self.peers().filter(|host| self.is_down(host)).count(),
            self.core.hosts.len(),
        );
        self.can_receive() && all > 2 && down * 2 >= all
    }

    fn is_down(&self, host: &HostStatus) -> bool {
        self.has_dropped_out(host) && self.is_silent(host)
    }

    /// Returns whether a peer has dropped out without leaving. A peer with the wrong secret is
    /// excluded, because it is running and is reported separately.
    fn has_dropped_out(&self, host: &HostStatus) -> bool {
        !host.alive
            && host.report.state != HostState::Left
            && !self.core.unauthenticated.contains(&host.name)
    }

    /// Returns whether a peer has sent heartbeats before, but none within the expiry time.
    fn is_silent(&self, host: &HostStatus) -> bool {
        host.heard_ms
            .is_some_and(|ms| u128::from(ms) >= self.expiry().as_millis())
    }
}
