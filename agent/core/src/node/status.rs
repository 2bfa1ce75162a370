//! The cluster status as seen by one host, for operators and their tools.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::{HoldReason, Node, Phase, Promise};
use crate::ownership::Table;
use crate::report::{Claims, HostState, Report, Stamp};
use crate::service::Ineligible;
use crate::slice_states::{self, ServiceSlices};
use crate::time::Time;
use crate::view::{ConfigId, ViewId};

/// The status of the cluster as seen by one host.
#[derive(Clone, Debug)]
pub struct Status {
    /// Phase of this host.
    pub state: HostState,
    /// The reason why this host is not serving yet, if it is waiting.
    pub hold: Option<HoldReason>,
    /// This host's view.
    pub view: Option<ViewId>,
    /// Whether all hosts in the view have agreed on it.
    pub agreed: bool,
    /// The status of every configured host, including this one.
    pub hosts: Vec<HostStatus>,
    /// The status of every service.
    pub services: Vec<ServiceStatus>,
    /// Configured hosts whose datagrams have recently failed authentication.
    pub unauthenticated: Vec<String>,
    /// Configured hosts that use a different protocol version.
    pub other_version: Vec<String>,
}

/// The status of one host as seen by this host.
#[derive(Clone, Debug)]
pub struct HostStatus {
    /// The host's name.
    pub name: String,
    /// Whether the host was heard from within the expiry period.
    pub alive: bool,
    /// Milliseconds since the host's last report, or `None` if it has never been heard from.
    pub heard_ms: Option<u64>,
    /// The age in milliseconds of our acknowledged report at the time when the host's last report
    /// arrived, or `None` if it has acknowledged none.
    pub ack_delay_ms: Option<u64>,
    /// The host's last report. If it has never been heard from, this is an empty report in the
    /// joining state.
    pub report: Arc<Report>,
    /// The reason why the host owns no slices, keyed by service. Services in which it owns slices
    /// are omitted.
    pub ineligible: BTreeMap<String, Ineligible>,
}

/// Status of one service on this host.
#[derive(Clone, Debug)]
pub struct ServiceStatus {
    /// The service's name.
    pub name: String,
    /// Number of slices that this host's kernel accepts.
    pub owned: u32,
    /// Number of slices in transit. These are assigned to this host but not yet accepted, accepted
    /// but no longer assigned to it, or still being relayed to or from it.
    pub unsettled: u32,
    /// Number of moved slices that may still have connections on this host.
    pub moving: u32,
    /// Whether the operator has drained the service on this host.
    pub drained: bool,
}

impl Node {
    /// Returns the cluster status at `now`.
    pub fn status(&self, now: Time) -> Status {
        let services = self.cluster.service_names();

        Status {
            state: self.state(),
            hold: self.joining.hold.clone(),
            view: self.agreement.view.as_ref().map(|v| v.id),
            // A host that is waiting to serve agrees to a view in which it owns nothing.
            agreed: self.agreement.agreed && self.joining.hold.is_none(),
            hosts: self.hosts(now),
            services: services.map(|name| self.service_status(name)).collect(),
            unauthenticated: self.secrets.unauthenticated.keys().cloned().collect(),
            other_version: self.other_versions.hosts(|_| true),
        }
    }

    fn service_status(&self, name: &str) -> ServiceStatus {
        let none = ServiceSlices::default();
        let held = self.handover.held.get(name).unwrap_or(&none);

        let assigned = self.assigned_slices(name);
        let to_release = held.accepted.difference(&assigned);
        let to_acquire = assigned.difference(&held.accepted);
        let relayed = held
            .all_relaying()
            .union(&held.incoming)
            .union(&held.taking);
        let mut unsettled = to_release.union(&to_acquire).union(&relayed);
        if let Some(pending) = &self.handover.pending
            && let Some(acquiring) = pending.acquiring.get(name)
        {
            unsettled.union_with(acquiring);
        }

        ServiceStatus {
            name: name.into(),
            owned: held.accepted.len(),
            unsettled: unsettled.len(),
            moving: held.connection_only_slices().len(),
            drained: self.drained.contains(name),
        }
    }

    fn hosts(&self, now: Time) -> Vec<HostStatus> {
        let configured = self.cluster.hosts.iter();
        let mut hosts: Vec<HostStatus> = configured
            .map(|(name, &weight)| self.host_status(now, name, weight))
            .collect();

        // The reasons are based on the current view, whether or not it is agreed. Without a view
        // they are unknown.
        let Some(view) = &self.agreement.view else {
            return hosts;
        };
        for service in &self.cluster.services {
            let reasons = service.ineligible(&self.cluster, &view.members);
            for host in &mut hosts {
                if let Some(&reason) = reasons.get(&host.name) {
                    host.ineligible.insert(service.name.clone(), reason);
                }
            }
        }
        hosts
    }

    /// Returns the status of a configured host, except for [`HostStatus::ineligible`].
    fn host_status(&self, now: Time, name: &str, weight: u8) -> HostStatus {
        let peer = self.membership.peers.get(name);
        let ack_delay = peer.and_then(|peer| Some(peer.heard.since(peer.basis?)));

        let (heard_ms, report) = if name == self.me {
            (Some(0), Arc::new(self.report()))
        } else if let Some(peer) = peer {
            let silent_ms = now.since(peer.heard).as_millis() as u64;
            (Some(silent_ms), Arc::clone(&peer.report))
        } else {
            let config = self.cluster.config;
            let empty = Report::minimal(name.into(), Stamp::default(), config, HostState::Joining);
            (None, Arc::new(Report { weight, ..empty }))
        };

        HostStatus {
            name: name.into(),
            alive: name == self.me || self.is_peer_alive(name),
            heard_ms,
            ack_delay_ms: ack_delay.map(|delay| delay.as_millis() as u64),
            report,
            ineligible: BTreeMap::new(),
        }
    }

    /// Returns a peer's last report if the peer was heard from within the expiry period.
    pub fn live_report(&self, host: &str) -> Option<&Report> {
        self.membership
            .peers
            .get(host)
            .filter(|p| p.alive)
            .map(|p| &*p.report)
    }

    /// Returns whether a peer was heard from within the expiry period.
    pub fn is_peer_alive(&self, host: &str) -> bool {
        self.live_report(host).is_some()
    }

    /// Returns the state in a peer's last report, however old that is.
    pub fn last_state_of(&self, host: &str) -> Option<HostState> {
        let peer = self.membership.peers.get(host)?;
        Some(peer.report.state)
    }

    /// Returns the MAC address of a peer's service interface, according to its last report.
    pub fn peer_mac(&self, host: &str) -> Option<[u8; 6]> {
        self.membership
            .peers
            .get(host)
            .map(|p| p.report.mac)
            .filter(|mac| *mac != [0; 6])
    }

    /// Returns whether no slice is in transit between this host and another, and no peer relies on
    /// its promise.
    pub fn is_settled(&self) -> bool {
        self.phase == Phase::Serving
            && self.promise == Promise::None
            && self.handover.pending.is_none()
            && self.agreement.agreed
            && self.handover.held.values().all(|held| {
                held.all_relaying().is_empty() && held.incoming.is_empty() && held.taking.is_empty()
            })
    }

    /// Returns the ownership table of a service.
    ///
    /// The table is based on the last agreed view or, without agreement, on the last view that was
    /// stable for a heartbeat. Returns `None` while this host is joining for the first time.
    pub fn table(&self, service: &str) -> Option<&Table> {
        self.agreement.tables.current()?.get(service)
    }

    /// Returns this host's phase.
    pub fn state(&self) -> HostState {
        match self.phase {
            Phase::Starting | Phase::Joining { .. } => HostState::Joining,
            Phase::Serving if self.is_drained() => HostState::Draining,
            Phase::Serving => HostState::Serving,
            Phase::Leaving(_) => HostState::Leaving,
            Phase::Left => HostState::Left,
        }
    }

    /// Returns whether this agent has found a previous one's rules in the kernel, could not resume,
    /// and has not served yet.
    pub fn follows_crash(&self) -> bool {
        self.joining.follows_crash
    }

    /// Returns whether every live host uses this host's view and has acknowledged that this host
    /// entered it.
    pub fn agreed(&self) -> bool {
        self.agreement.agreed
    }

    /// Returns the ID of the active config.
    pub fn config(&self) -> ConfigId {
        self.cluster.config
    }

    /// Returns the claims of all hosts that may be alive, including this one.
    pub fn claims(&self) -> BTreeMap<&str, Claims> {
        let peers = self.membership.peers.iter().filter(|(_, p)| p.alive);
        let mut claims: BTreeMap<&str, _> = peers
            .map(|(n, p)| (n.as_str(), p.report.claims.clone()))
            .collect();
        claims.insert(&self.me, self.own_claims());
        claims
    }

    /// Returns the slices in which this host's kernel may be accepting new flows.
    pub fn own_claims(&self) -> Claims {
        slice_states::select_per_service(&self.handover.held, |h| h.accepted.clone())
    }
}
