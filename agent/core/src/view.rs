//! The view and its ID. A view is the set of hosts that one host considers alive, together with all
//! inputs to the ownership calculation.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;
use core::fmt;

use serde::{Deserialize, Serialize};

use crate::grade::Grade;
use crate::load::Share;
use crate::service::Service;

/// The part of the config that is shared by all hosts in a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// The cluster's name.
    pub name: String,
    /// A digest of all config settings that must be identical on every host.
    pub config: ConfigId,
    /// Number of slices that the client hash space is divided into.
    pub slices: u32,
    /// The configured hosts and their weights, in the range 0..=100.
    pub hosts: BTreeMap<String, u8>,
    /// The services, each of which has its own ownership table.
    pub services: Vec<Service>,
}

impl Cluster {
    /// Returns the names of the services.
    pub fn service_names(&self) -> impl Iterator<Item = &String> {
        self.services.iter().map(|service| &service.name)
    }

    /// Looks up a service by name.
    pub fn service(&self, name: &str) -> Option<&Service> {
        self.services.iter().find(|service| service.name == name)
    }
}

/// Identifies a cluster config by a 16-byte BLAKE3 digest.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct ConfigId(pub [u8; 16]);

/// Identifies a view by a 16-byte BLAKE3 digest of all inputs to the ownership calculation.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ViewId(pub [u8; 16]);

impl fmt::Display for ViewId {
    /// Formats the first four bytes as hex, which is enough for operators to compare views by eye
    /// or over the phone.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0[..4].iter().try_for_each(|b| write!(f, "{b:02x}"))
    }
}

impl fmt::Debug for ViewId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Marker in [`Member::drained`] for a host that serves only as a last resort. It cannot collide
/// with a service, because service names are never empty.
///
/// The marker appears only in views whose hosts all support this rule. The view ID therefore
/// reflects whether the rule applies, and is unchanged for hosts that do not support it.
const LAST_RESORT: &str = "";
/// Markers of the same kind for the parts of a host's [`Grade`] that affect ownership. Service
/// names contain no spaces.
const HELD_DOWN: &str = "held down";
const SERVES_SOME_CLIENTS: &str = "some clients";
/// Marker for a host whose hold-down does not apply to the services that it holds.
const KEEPS_ROLES: &str = "keeps roles";
/// Starts the marker `stays SERVICE`, for a host that remains active despite a drain or `preempt`.
const STAYS: &str = "stays ";
/// Starts the marker `barred SERVICE`, for a host that must not serve it or any of its followers.
const BARRED: &str = "barred ";
/// Starts the marker `closed SERVICE`, for an unhealthy service on whose port nothing listens.
const PORT_CLOSED: &str = "closed ";
/// Starts the marker `share SERVICE SLOW_START BALANCE`, for a reduced [`Share`].
const SHARE: &str = "share ";

/// A host in a view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The host's incarnation.
    pub incarnation: u64,
    /// The host's weight, in the range 0..=100.
    pub weight: u8,
    /// Whether the host may own slices. This is false while it is leaving.
    pub eligible: bool,
    /// The services that the operator has drained on the host, and possibly markers such as
    /// `LAST_RESORT`.
    pub drained: BTreeSet<String>,
    /// The services whose health check is failing on the host.
    #[serde(rename = "ill")]
    pub unhealthy: BTreeSet<String>,
    /// The `mode: single` services without `preempt` that the host holds. It keeps all of their
    /// slices.
    pub holds: BTreeSet<String>,
    /// Whether the host receives no client traffic.
    #[serde(rename = "blind")]
    pub no_delivery: bool,
}

impl Member {
    /// Returns whether the host serves when no other host does, even though it is leaving, drained
    /// or has weight 0.
    pub fn is_last_resort(&self) -> bool {
        self.drained.contains(LAST_RESORT)
    }

    /// Allows the host to serve when no other host does.
    pub fn set_last_resort(&mut self) {
        self.drained.insert(LAST_RESORT.into());
    }

    /// Undoes [`Self::set_last_resort`].
    pub(crate) fn clear_last_resort(&mut self) {
        self.drained.remove(LAST_RESORT);
    }

    /// Ranks the host by its grade.
    pub fn set_grade(&mut self, grade: &Grade) {
        if grade.is_held_down {
            self.drained.insert(HELD_DOWN.into());
        }
        if grade.serves_some_clients {
            self.drained.insert(SERVES_SOME_CLIENTS.into());
        }
    }

    /// Returns whether the host is held down after repeated faults.
    pub fn is_held_down(&self) -> bool {
        self.drained.contains(HELD_DOWN)
    }

    /// Exempts the services that the host holds from its hold-down, if it has both.
    pub fn set_keeps_roles(&mut self) {
        if self.is_held_down() && !self.holds.is_empty() {
            self.drained.insert(KEEPS_ROLES.into());
        }
    }

    /// Returns whether the host stays active for a service although it is held down.
    pub fn keeps_role(&self, service: &str) -> bool {
        self.drained.contains(KEEPS_ROLES) && self.holds.contains(service)
    }

    /// Keeps an active/standby service on the host, despite a drain, a weight of 0 or `preempt`.
    pub fn set_stays_in(&mut self, service: &str) {
        self.drained.insert(format!("{STAYS}{service}"));
    }

    /// Returns whether [`Self::set_stays_in`] applies to a service.
    pub fn stays_in(&self, service: &str) -> bool {
        self.staying().any(|name| name == service)
    }

    /// Undoes [`Self::set_stays_in`], except for the matching services.
    pub fn retain_staying(&mut self, matches: impl Fn(&str) -> bool) {
        self.drained
            .retain(|entry| entry.strip_prefix(STAYS).is_none_or(&matches));
    }

    pub(crate) fn staying(&self) -> impl Iterator<Item = &str> {
        self.markers(STAYS)
    }

    /// Keeps a service and its followers off the host, even if no other host can serve them.
    pub fn set_barred_from(&mut self, leader: &str) {
        self.drained.insert(format!("{BARRED}{leader}"));
    }

    /// Returns whether [`Self::set_barred_from`] applies to a service.
    pub fn is_barred_from(&self, leader: &str) -> bool {
        self.bars().any(|name| name == leader)
    }

    /// Undoes [`Self::set_barred_from`], except for the matching services.
    pub fn retain_bars(&mut self, matches: impl Fn(&str) -> bool) {
        self.drained
            .retain(|entry| entry.strip_prefix(BARRED).is_none_or(&matches));
    }

    pub(crate) fn bars(&self) -> impl Iterator<Item = &str> {
        self.markers(BARRED)
    }

    /// Returns whether the host's delivery failure affects all clients.
    pub fn serves_no_clients(&self) -> bool {
        self.no_delivery && !self.drained.contains(SERVES_SOME_CLIENTS)
    }

    /// Ranks the host last among those on which a service is unhealthy.
    pub fn set_port_closed(&mut self, service: &str) {
        self.drained.insert(format!("{PORT_CLOSED}{service}"));
    }

    /// Returns whether a service is unhealthy on the host, and nothing listens on its port.
    pub fn is_port_closed(&self, service: &str) -> bool {
        self.markers(PORT_CLOSED).any(|name| name == service)
    }

    /// Gives the host only a part of its weight for a service. Call this once per service.
    pub fn set_share(&mut self, service: &str, share: Share) {
        if share != Share::FULL {
            let marker = format!("{SHARE}{service} {} {}", share.slow_start, share.balance);
            self.drained.insert(marker);
        }
    }

    /// Returns the part of its weight that the host has for a service.
    pub fn share(&self, service: &str) -> Share {
        let marked = self.markers(SHARE).find_map(|marker| {
            let factors = marker.strip_prefix(service)?.strip_prefix(' ')?;
            let (slow_start, balance) = factors.split_once(' ')?;
            Some(Share {
                slow_start: slow_start.parse().ok()?,
                balance: balance.parse().ok()?,
            })
        });
        marked.unwrap_or(Share::FULL)
    }

    /// Returns this member without the markers for its shares and closed ports.
    pub fn without_loads(&self) -> Member {
        let mut member = self.clone();
        member
            .drained
            .retain(|entry| !entry.starts_with(SHARE) && !entry.starts_with(PORT_CLOSED));
        member
    }

    /// Returns the rest of each marker that starts with `prefix`.
    fn markers(&self, prefix: &'static str) -> impl Iterator<Item = &str> {
        let entries = self.drained.iter();
        entries.filter_map(move |entry| entry.strip_prefix(prefix))
    }
}

/// The set of hosts from which a host computes slice ownership. Equal views have the same ID and
/// yield the same ownership on every host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct View {
    /// The view's ID.
    pub id: ViewId,
    /// The hosts in the view.
    pub members: BTreeMap<String, Member>,
}

impl View {
    /// Creates the view of `cluster` with the given members.
    pub fn new(cluster: &Cluster, members: BTreeMap<String, Member>) -> Self {
        let mut hasher = blake3::Hasher::new();
        hasher.update(b"onemac/view/4");
        hasher.update(&cluster.config.0);

        for (name, member) in &members {
            hasher.update(&[name.len() as u8]);
            hasher.update(name.as_bytes());
            hasher.update(&member.incarnation.to_le_bytes());
            hasher.update(&[
                member.weight,
                u8::from(member.eligible),
                u8::from(member.no_delivery),
            ]);

            for services in [&member.drained, &member.unhealthy, &member.holds] {
                hasher.update(&[services.len() as u8]);
                for service in services {
                    hasher.update(&[service.len() as u8]);
                    hasher.update(service.as_bytes());
                }
            }
        }

        let mut id = [0; 16];
        id.copy_from_slice(&hasher.finalize().as_bytes()[..16]);
        View {
            id: ViewId(id),
            members,
        }
    }
}
