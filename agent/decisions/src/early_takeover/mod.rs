//! Early takeover: while a peer is in doubt, the other hosts answer its DNS queries too.
//!
//! A client takes the first answer and ignores a second one, so this needs neither agreement nor the
//! end of the peer's lease. It changes no view, claim or role. It only tells the kernel about further
//! slices in which to accept queries, and the kernel does so only while the lease is valid.
//!
//! A peer is in doubt while its acknowledgements are missing (`doubts`), or while it reports that its
//! DNS port has closed. `service` works out what follows for each service.
//!
//! These faults are left to the health check and the lease:
//!
//! - A server hangs, or stops without ever having had a socket on the host.
//! - Several hosts are in doubt. The fault is then more likely to be this host's own.
//! - The receiver fails in relay mode. No other host gets any query until it has been replaced.

mod doubts;
mod service;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{Check, ClusterConfig};
use onemac_core::node::Node;
use onemac_core::report::NameserverState;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;

use self::doubts::Doubts;
use self::service::EarlyService;
use crate::health::HealthTracker;
use crate::nameservers::early_services;

/// How long a peer stays in doubt after its acknowledgements have returned. On a lossy link, the
/// next gap often falls into this time, and needs no change in the kernel.
pub const HOLD: Duration = Duration::from_secs(1);

/// How long a host answers no further queries after its server has dropped some. That spans the time
/// until the next [reading](crate::overload::READING_INTERVAL), even if it is late.
pub const DROP_HOLD: Duration = Duration::from_secs(2);

/// What the kernel does with the DNS queries of one service, beyond what the slice states say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EarlyTakeover {
    /// The peer in doubt, if there are any `slices`.
    pub peer: Option<String>,
    /// The slices in which this host answers queries without owning them.
    pub slices: SliceSet,
    /// The own slices whose queries a peer answers. They get no "port unreachable", which would
    /// arrive before that answer. The clients of other slices are better off with the error.
    pub covered: SliceSet,
    /// In relay mode, the own slices whose queries go to other hosts, by MAC address.
    pub passed_on: BTreeMap<[u8; 6], SliceSet>,
}

/// The state of each service in which early takeover has any effect at the moment.
pub type EarlyTakeovers = BTreeMap<String, EarlyTakeover>;

/// What the decisions need to know about this host and the cluster.
#[derive(Clone, Copy)]
pub(crate) struct Facts<'a> {
    pub node: &'a Node,
    pub config: &'a ClusterConfig,
    pub me: &'a str,
    pub has_lease: bool,
    pub healths: &'a HealthTracker,
    /// The receiver of each VIP in relay mode, and otherwise `None`.
    pub receivers: Option<&'a BTreeMap<IpAddr, String>>,
}

/// Decides about early takeover for all services.
#[derive(Debug, Default)]
pub(crate) struct EarlyTakeoverRules {
    services: BTreeMap<String, EarlyService>,
    doubts: Doubts,
    /// What the kernel was last told.
    current: EarlyTakeovers,
}

impl EarlyTakeoverRules {
    /// Follows a new configuration.
    pub fn sync(&mut self, config: &ClusterConfig) {
        let mut before = std::mem::take(&mut self.services);
        for name in early_services(config).into_keys() {
            let service = before.remove(&name);
            let service = service.unwrap_or_else(|| EarlyService::new(name.clone()));
            self.services.insert(name, service);
        }
    }

    /// Records that a service's port has closed. Returns whether the peers must be told.
    pub fn record_closed_port(&mut self, now: Time, service: &str) -> bool {
        let service = self.services.get_mut(service);
        service.is_some_and(|service| service.closed_at.replace(now).is_none())
    }

    /// Records that a check, which is identified by its service and index, has passed at `at`.
    pub fn record_pass(&mut self, at: Time, config: &ClusterConfig, (name, index): (&str, usize)) {
        let check = config.service(name).and_then(|it| it.check.get(index));

        if check.is_some_and(Check::is_dns)
            && let Some(service) = self.services.get_mut(name)
        {
            // The result may have been on its way when the port closed.
            service.closed_at.take_if(|closed_at| *closed_at < at);
        }
    }

    /// Records that a service's server has dropped queries.
    pub fn record_drops(&mut self, now: Time, service: &str) {
        if let Some(service) = self.services.get_mut(service) {
            service.dropping_until = now + DROP_HOLD;
        }
    }

    /// Follows the state of the cluster. Returns what the kernel must do, if that has changed.
    pub fn update(&mut self, now: Time, facts: Facts) -> Option<&EarlyTakeovers> {
        if facts.has_lease && !self.services.is_empty() {
            let is_takeover_pending = || {
                let mut services = self.services.keys();
                services.any(|service| facts.node.is_takeover_pending(service))
            };
            let late_peers = facts.node.late_peers();
            self.doubts.update(now, late_peers, is_takeover_pending);
        } else {
            self.doubts = Doubts::default();
        }

        let mut next = EarlyTakeovers::new();
        for (name, service) in &mut self.services {
            let takeover = service.update(now, facts, &self.doubts, self.current.get(name));
            if takeover != EarlyTakeover::default() {
                next.insert(name.clone(), takeover);
            }
        }

        if next == self.current {
            return None;
        }
        self.current = next;
        Some(&self.current)
    }

    /// Returns when the next doubt may begin or end.
    pub fn next_deadline(&self, node: &Node) -> Option<Time> {
        if self.services.is_empty() {
            return None;
        }

        let deadlines = [node.next_late_peer_at(), self.doubts.next_end()];
        deadlines.into_iter().flatten().min()
    }

    /// Returns the last result of [`Self::update`].
    pub fn current(&self) -> &EarlyTakeovers {
        &self.current
    }

    /// Returns the states for this host's reports.
    pub fn states(&self) -> BTreeMap<String, NameserverState> {
        let services = self.services.iter();
        services
            .filter_map(|(name, service)| Some((name.clone(), service.state()?)))
            .collect()
    }

    /// Returns how often this host has begun to answer early, for each service.
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let services = self.services.iter();
        services
            .map(|(name, service)| (name.clone(), service.takeovers))
            .collect()
    }
}
