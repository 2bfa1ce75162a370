//! Keeps established connections on their host while their slices move.
//!
//! The old owner reports a slice as moving until a conntrack scan that started after the handover
//! finds no connections in it, or until `drain_timeout` expires. For a service with lasting
//! connections, that timeout runs only while the host is drained or leaving, or its own view makes
//! it ineligible, and starts afresh each time.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Broken, Node};
use crate::report::{Claims, RemainingConnections, merge_claims, service_slices};
use crate::slice_states::SliceStates;
use crate::time::Time;
use crate::view::{Cluster, View, ViewId};

/// Specifies which services have their connections tracked, and for how long.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Recorded", into = "Recorded")]
pub struct ConnectionTracking {
    /// The services whose connections are tracked by the kernel. Slices of other services move
    /// immediately.
    pub services: BTreeSet<String>,
    /// The subset of services whose datagram sessions are treated like connections. A datagram does
    /// not indicate whether it starts a session, so a new owner accepts new sessions only after the
    /// other hosts have listed theirs.
    pub sessions: BTreeSet<String>,
    /// The subset of services whose connections stay on a host for as long as it is in service.
    pub lasting: BTreeSet<String>,
    /// Time after which a moved slice is closed, even if it still has open connections. For a
    /// `lasting` service, it runs only while the host is out of service.
    pub drain_timeout: Duration,
    /// For each service whose connections can outlast a pause of their host, the time from that
    /// host's last heartbeat until other hosts reset them.
    pub reset_after: BTreeMap<String, Duration>,
}

/// The representation of [`ConnectionTracking`] in recordings, whose format has no room for another
/// field.
#[derive(Serialize, Deserialize)]
struct Recorded {
    /// The service names. Those in [`ConnectionTracking::sessions`] appear a second time, prefixed
    /// with [`SESSIONS`], and those in [`ConnectionTracking::lasting`] with [`LASTING`]. Each entry
    /// of [`ConnectionTracking::reset_after`] is a name, [`RESET_AFTER`] and the time in
    /// milliseconds.
    services: BTreeSet<String>,
    drain_timeout: Duration,
}

/// Characters that never occur in a service name.
const SESSIONS: char = '~';
const LASTING: char = '+';
const RESET_AFTER: char = '=';

impl From<ConnectionTracking> for Recorded {
    fn from(follow: ConnectionTracking) -> Self {
        let ConnectionTracking {
            mut services,
            sessions,
            lasting,
            drain_timeout,
            reset_after,
        } = follow;

        for service in sessions {
            services.insert(format!("{SESSIONS}{service}"));
        }
        for service in lasting {
            services.insert(format!("{LASTING}{service}"));
        }
        for (service, time) in reset_after {
            services.insert(format!("{service}{RESET_AFTER}{}", time.as_millis()));
        }

        Recorded {
            services,
            drain_timeout,
        }
    }
}

impl From<Recorded> for ConnectionTracking {
    fn from(recorded: Recorded) -> Self {
        let mut tracking = ConnectionTracking {
            drain_timeout: recorded.drain_timeout,
            ..Self::default()
        };

        for entry in recorded.services {
            if let Some(service) = entry.strip_prefix(SESSIONS) {
                tracking.sessions.insert(service.into());
            } else if let Some(service) = entry.strip_prefix(LASTING) {
                tracking.lasting.insert(service.into());
            } else if let Some((service, ms)) = entry.split_once(RESET_AFTER) {
                let time = Duration::from_millis(ms.parse().unwrap_or(0));
                tracking.reset_after.insert(service.into(), time);
            } else {
                tracking.services.insert(entry);
            }
        }
        tracking
    }
}

/// Result of a conntrack scan.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConntrackScan {
    /// When the scan started, according to this host's clock.
    pub at: Time,
    /// Slices that have open connections, whether they are owned by this host or by another.
    pub alive: Claims,
    /// The connections that remain in moved slices.
    pub left: RemainingConnections,
}

impl ConntrackScan {
    /// Returns whether a slice has connections of a service, or of one that is linked to it.
    ///
    /// A host may open connections for one service, such as data transfers, as long as a client is
    /// connected to a linked service.
    fn is_in_use(&self, cluster: &Cluster, service: &str, slice: u32) -> bool {
        if service_slices(&self.alive, service).contains(slice) {
            return true;
        }

        cluster.service(service).is_some_and(|service| {
            cluster
                .linked_services(service)
                .any(|linked| service_slices(&self.alive, &linked.name).contains(slice))
        })
    }
}

/// State of this host's connections.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Connections {
    pub(super) follow: ConnectionTracking,
    /// For each service and slice, the time since which the kernel has accepted only established
    /// connections.
    since: BTreeMap<String, BTreeMap<u32, Time>>,
    /// Slices that accept only established connections and have none left.
    pub(super) ended: Claims,
    pub(super) left: RemainingConnections,
    /// The services that gain traffic under a config that the kernel does not have yet.
    suspended: BTreeSet<String>,
    /// The lasting services for which this host is in service, so that no timeout runs.
    kept: BTreeSet<String>,
    /// The view from which `kept` was derived.
    kept_in: Option<ViewId>,
    /// When each service was last removed from `kept`.
    kept_until: BTreeMap<String, Time>,
}

impl Connections {
    pub(super) fn new(follow: ConnectionTracking) -> Self {
        Connections {
            follow,
            ..Connections::default()
        }
    }

    pub(super) fn is_tracked(&self, service: &str) -> bool {
        self.follow.services.contains(service)
    }

    /// Stops draining services that gain traffic in a reload. Until the kernel has the new config,
    /// their slices may still get new connections, and a scan counts those for another service.
    pub(super) fn suspend_draining<'a>(&mut self, services: impl Iterator<Item = &'a String>) {
        for service in services {
            self.since.remove(service);
            self.ended.remove(service);
            self.suspended.insert(service.clone());
        }
    }

    /// Lets the next [`Self::update_from_kernel`] cover all services again.
    pub(super) fn resume_draining(&mut self) {
        self.suspended.clear();
    }

    /// Updates the state after the kernel has applied new slice states.
    pub(super) fn update_from_kernel(&mut self, now: Time, held: &SliceStates) {
        self.since.retain(|service, _| held.contains_key(service));
        self.ended.clear();

        for (service, held) in held {
            if self.suspended.contains(service) {
                continue;
            }

            // A slice that still receives relayed new flows cannot finish draining, but one that is
            // relayed to another host can.
            let closed = held
                .moving
                .union(&held.all_relaying())
                .difference(&held.accepted)
                .difference(&held.incoming);

            let since = self.since.entry(service.clone()).or_default();
            since.retain(|&slice, _| closed.contains(slice));
            for slice in closed.iter() {
                since.entry(slice).or_insert(now);
            }
        }

        if self.since.values().all(BTreeMap::is_empty) {
            self.left = RemainingConnections::default();
        }
    }

    /// Applies a scan result and returns whether any slice finished draining.
    fn handle_scan(&mut self, scan: &ConntrackScan, cluster: &Cluster) -> bool {
        self.left = scan.left;

        let mut changed = false;
        for (service, slices) in &self.since {
            for (&slice, &since) in slices {
                if since < scan.at && !scan.is_in_use(cluster, service, slice) {
                    changed |= self.ended.entry(service.clone()).or_default().insert(slice);
                }
            }
        }
        changed
    }

    /// Stops the drain timeout of the `kept` services, and starts that of the others.
    fn set_kept(&mut self, now: Time, kept: BTreeSet<String>) {
        for service in self.kept.difference(&kept) {
            self.kept_until.insert(service.clone(), now);
        }
        self.kept_until
            .retain(|service, _| self.follow.services.contains(service));
        self.kept = kept;
    }

    /// Returns when the drain timeout of a slice began, unless its service is kept.
    fn timeout_start(&self, service: &str, moved_at: Time) -> Time {
        let kept_until = self.kept_until.get(service);
        kept_until.map_or(moved_at, |&until| until.max(moved_at))
    }

    /// Returns the slices whose drain timeout is running, each with its service and its deadline.
    fn timeouts(&self) -> impl Iterator<Item = (&String, u32, Time)> {
        let limited = self.since.iter().filter(|(it, _)| !self.kept.contains(*it));
        limited.flat_map(move |(service, slices)| {
            let ended = service_slices(&self.ended, service);
            let open = slices.iter().filter(|(slice, _)| !ended.contains(**slice));
            open.map(move |(&slice, &moved_at)| {
                let start = self.timeout_start(service, moved_at);
                (service, slice, start + self.follow.drain_timeout)
            })
        })
    }

    /// Ends slices that have exceeded the drain timeout, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        let mut expired = Claims::new();
        for (service, slice, deadline) in self.timeouts() {
            if now >= deadline {
                expired.entry(service.clone()).or_default().insert(slice);
            }
        }

        merge_claims(&mut self.ended, &expired);
        !expired.is_empty()
    }

    /// Returns when the next slice reaches the drain timeout.
    pub(super) fn deadline(&self) -> Option<Time> {
        self.timeouts().map(|(_, _, deadline)| deadline).min()
    }
}

impl Node {
    /// Returns the slices that accept only established connections, each with the time when it
    /// entered that state. While there are any, the caller should scan conntrack periodically and
    /// pass in the result ([`super::Input::Scanned`]).
    pub fn moving_slices(&self) -> &BTreeMap<String, BTreeMap<u32, Time>> {
        &self.connections.since
    }

    /// Returns when the drain timeout of one of the [moving slices](Self::moving_slices) began, or
    /// `None` if it is not running.
    pub fn drain_timeout_start(&self, service: &str, slice: u32) -> Option<Time> {
        let connections = &self.connections;
        let moved_at = *connections.since.get(service)?.get(&slice)?;
        let is_running = !connections.kept.contains(service);
        is_running.then(|| connections.timeout_start(service, moved_at))
    }

    /// Returns whether the drain timeout of any slice is running.
    pub fn has_drain_timeouts(&self) -> bool {
        self.connections.timeouts().next().is_some()
    }

    /// Returns the slices that have moved away, and whose connections this host keeps without a
    /// time limit.
    pub fn kept_slices(&self) -> Claims {
        let kept = self.connections.kept.iter();
        kept.filter_map(|service| {
            let slices = self.handover.held.get(service)?.connection_only_slices();
            Some((service.clone(), slices))
        })
        .collect()
    }

    /// Works out for which services this host keeps its connections in the current view.
    pub(super) fn update_kept_services(&mut self, now: Time) {
        let Some(view) = &self.agreement.view else {
            return;
        };
        if self.connections.kept_in == Some(view.id) || self.is_rule_disabled(Broken::NothingLasts)
        {
            return;
        }

        let mut kept = self.connections.follow.lasting.clone();
        kept.retain(|service| self.is_in_service(view, service));
        self.connections.kept_in = Some(view.id);
        self.connections.set_kept(now, kept);
    }

    /// Returns whether this host may have slices of a service. One that is drained or leaving is
    /// out of service even if it has to serve as the last resort.
    fn is_in_service(&self, view: &View, service: &str) -> bool {
        let (Some(member), Some(service)) =
            (view.members.get(&self.me), self.cluster.service(service))
        else {
            return false;
        };

        let ineligible = service.ineligible(&self.cluster, &view.members);
        member.eligible
            && !member.drained.contains(&service.name)
            && !ineligible.contains_key(&self.me)
    }

    /// Handles the result of a conntrack scan.
    pub(super) fn handle_scan(&mut self, scan: &ConntrackScan) {
        let before = self.connections.left;
        self.handover.stale |= self.connections.handle_scan(scan, &self.cluster);
        if (before.connections == 0) != (scan.left.connections == 0) {
            self.outbox.queue_broadcast();
        }
    }
}
