//! Keeps established connections on their host while their slices move.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use core::time::Duration;

use serde::{Deserialize, Serialize};

use super::Node;
use crate::report::{Claims, RemainingConnections, service_slices};
use crate::slice_states::SliceStates;
use crate::time::Time;
use crate::view::Cluster;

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
    /// Time after which a moved slice is closed, even if it still has open connections.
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
    /// with [`SESSIONS`]. Each entry of [`ConnectionTracking::reset_after`] is a name,
    /// [`RESET_AFTER`] and the time in milliseconds.
    services: BTreeSet<String>,
    drain_timeout: Duration,
}

/// Characters that never occur in a service name.
const SESSIONS: char = '~';
const RESET_AFTER: char = '=';

impl From<ConnectionTracking> for Recorded {
    fn from(follow: ConnectionTracking) -> Self {
        let ConnectionTracking {
            mut services,
            sessions,
            drain_timeout,
            reset_after,
        } = follow;

        for service in sessions {
            services.insert(format!("{SESSIONS}{service}"));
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
        self.end(|service, slice, since| {
            since < scan.at && !scan.is_in_use(cluster, service, slice)
        })
    }

    /// Ends slices that have exceeded the drain timeout, and returns whether there were any.
    pub(super) fn expire(&mut self, now: Time) -> bool {
        let drain_timeout = self.follow.drain_timeout;
        self.end(|_, _, since| now.since(since) >= drain_timeout)
    }

    /// Marks the matching slices as ended, and returns whether any of them was not marked before.
    fn end(&mut self, has_ended: impl Fn(&str, u32, Time) -> bool) -> bool {
        let mut changed = false;
        for (service, slices) in &self.since {
            for (&slice, &since) in slices {
                if has_ended(service, slice, since) {
                    changed |= self.ended.entry(service.clone()).or_default().insert(slice);
                }
            }
        }
        changed
    }

    /// Returns when the next slice reaches the drain timeout.
    pub(super) fn deadline(&self) -> Option<Time> {
        let open = self.since.iter().flat_map(|(service, since)| {
            let ended = service_slices(&self.ended, service);
            since
                .iter()
                .filter(move |&(&slice, _)| !ended.contains(slice))
        });
        open.map(|(_, &at)| at + self.follow.drain_timeout).min()
    }
}

impl Node {
    /// Returns the slices that accept only established connections, each with the time when it
    /// entered that state. While there are any, the caller should scan conntrack periodically and
    /// pass in the result ([`super::Input::Scanned`]).
    pub fn moving_slices(&self) -> &BTreeMap<String, BTreeMap<u32, Time>> {
        &self.connections.since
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
