//! Relay mode (`link: relay`): decides which host receives each VIP's traffic, and where each
//! slice's packets go.
//!
//! Neither decision needs agreement. Every host can relay, so it is harmless if two hosts answer
//! ARP for a moment, and the slice states of the host that a packet is sent to still decide whether
//! it is accepted.

mod announcer;
mod host;
mod impact;
mod leftover;
mod local_state;
mod role;
mod services;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::ClusterConfig;
use onemac_core::node::Node;
use onemac_core::ownership::Table;
use onemac_core::report::{Claims, HostState, Report};
use onemac_core::slices::SliceSet;

pub use self::announcer::{Announcement, Announcer, Refresh};
pub use self::host::{Relay, RelayAction, ResponderState};
pub use self::impact::Outage;
pub(crate) use self::local_state::LocalState;
pub use self::role::{OwnVips, Routes};
use self::services::DecidingServices;
use crate::roles::holds;

/// What the decisions need to know about a live host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// The MAC address of the host's service interface, or `None` for the local host.
    pub mac: Option<[u8; 6]>,
    state: HostState,
    no_delivery: bool,
    claims: Claims,
    moving: Claims,
    relayed: BTreeMap<String, Claims>,
}

impl Member {
    fn local(node: &Node) -> Self {
        Member {
            state: node.state(),
            no_delivery: node.has_delivery_failure(),
            claims: node.own_claims(),
            ..Member::default()
        }
    }

    fn of_peer(report: &Report) -> Self {
        Member {
            mac: Some(report.mac),
            state: report.state,
            no_delivery: report.no_delivery,
            claims: report.claims.clone(),
            moving: report.moving.clone(),
            relayed: report.relayed.clone(),
        }
    }

    /// Compares this with [`Self::of_peer`], without copying the claims.
    fn matches_peer(&self, report: &Report) -> bool {
        let Member {
            mac,
            state,
            no_delivery,
            claims,
            moving,
            relayed,
        } = self;

        *mac == Some(report.mac)
            && *state == report.state
            && *no_delivery == report.no_delivery
            && *claims == report.claims
            && *moving == report.moving
            && *relayed == report.relayed
    }

    /// Ranks this host as the receiver of a VIP. Returns `None` if it is not serving.
    fn rank(&self, services: &DecidingServices, turn: Option<usize>) -> Option<ReceiverRank> {
        let has_claims = self.claims.values().any(|slices| !slices.is_empty());
        let serves = self.state.is_serving() || (self.state == HostState::Leaving && has_claims);
        if !serves {
            return None;
        }

        let count_held = |names: &[String]| {
            let held = names.iter().filter(|name| holds(&self.claims, name));
            held.count()
        };
        Some(ReceiverRank {
            receives_traffic: !self.no_delivery,
            active_services: count_held(&services.single),
            owns_slices: count_held(&services.all) > 0,
            is_in_service: self.state == HostState::Serving,
            turn: turn.map(Reverse),
        })
    }
}

/// Returns a peer's report, unless it is down, has left or has no MAC address.
fn member_report<'a>(node: &'a Node, name: &str) -> Option<&'a Report> {
    let report = node.live_report(name)?;
    let is_member = report.state != HostState::Left && node.peer_mac(name).is_some();
    is_member.then_some(report)
}

/// How suitable a host is as the receiver of a VIP. The fields are compared in order, and the
/// highest rank wins.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct ReceiverRank {
    receives_traffic: bool,
    /// Number of `mode: single` services on the VIP for which the host is active.
    active_services: usize,
    owns_slices: bool,
    is_in_service: bool,
    /// The host's position in the VIP's order of hosts, or `None` if it has been removed.
    turn: Option<Reverse<usize>>,
}

/// The other hosts that need the packets of one slice, by MAC address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The host that decides about new flows.
    pub owner: Option<[u8; 6]>,
    /// The hosts that may have connections in the slice, including the owner.
    pub holders: Vec<[u8; 6]>,
}

/// The live hosts by name, as one host sees them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members(pub BTreeMap<String, Member>);

impl Members {
    /// Collects the local host `me` and those of `peers` that are alive.
    pub fn new<'a>(node: &Node, me: &str, peers: impl Iterator<Item = &'a str>) -> Self {
        let mut members = BTreeMap::new();
        for report in peers.filter_map(|name| member_report(node, name)) {
            members.insert(report.host.clone(), Member::of_peer(report));
        }

        members.insert(me.to_owned(), Member::local(node));
        Members(members)
    }

    /// Returns whether [`Self::new`] would return the same. This runs at every step, and is much
    /// cheaper.
    fn are_current<'a>(&self, node: &Node, me: &str, peers: impl Iterator<Item = &'a str>) -> bool {
        let mut count = 1;
        for report in peers.filter_map(|name| member_report(node, name)) {
            count += 1;
            let known = self.0.get(&report.host);
            if !known.is_some_and(|member| member.matches_peer(report)) {
                return false;
            }
        }

        count == self.0.len() && self.0.get(me) == Some(&Member::local(node))
    }

    /// Returns the host that answers ARP and neighbour solicitations for each VIP, if any host is
    /// serving.
    ///
    /// The active host of a `mode: single` service on the VIP is preferred, and then hosts that own
    /// slices of its other services. Ties are broken in the order of the host names, starting at a
    /// different host for each VIP.
    ///
    /// If several `mode: single` services use a VIP, the host that is active for most of them
    /// receives it. `default` does not count if other services have all of the VIP's TCP and UDP
    /// ports.
    pub fn receivers(&self, config: &ClusterConfig) -> BTreeMap<IpAddr, String> {
        let mut vips = config.vips.clone();
        vips.sort();
        let mut order: Vec<&String> = config.hosts.iter().map(|host| &host.name).collect();
        order.sort();

        let mut receivers = BTreeMap::new();
        for vip in vips {
            let services = DecidingServices::of_vip(config, vip);

            let ranked = self.0.iter().filter_map(|(name, member)| {
                let turn = order.iter().position(|host| *host == name);
                Some((member.rank(&services, turn)?, name))
            });
            if let Some((_, name)) = ranked.max() {
                receivers.insert(vip, name.clone());
            }

            if !order.is_empty() {
                order.rotate_left(1);
            }
        }
        receivers
    }

    /// Returns the routes of a service's slices. `table` decides if two hosts report a claim, or
    /// none does.
    pub fn routes(&self, service: &str, table: Option<&Table>) -> BTreeMap<u32, Route> {
        let mut routes: BTreeMap<u32, Route> = BTreeMap::new();
        for (_, mac, member) in self.peers() {
            let held =
                slices_in(&member.claims, service).union(&slices_in(&member.moving, service));
            for slice in held.iter() {
                routes.entry(slice).or_default().holders.push(mac);
            }

            // The new owner already accepts what it is sent. If that is this host, it accepts only
            // what comes back.
            for (new_owner, relayed) in &member.relayed {
                let new_mac = self.0.get(new_owner).and_then(|member| member.mac);
                for slice in slices_in(relayed, service).iter() {
                    routes.entry(slice).or_default().owner = Some(new_mac.unwrap_or(mac));
                }
            }
        }

        // A claim takes precedence over a handover.
        let mut claimed = SliceSet::new();
        for (name, mac, member) in self.peers() {
            for slice in slices_in(&member.claims, service).iter() {
                let is_first_claim = claimed.insert(slice);
                if is_first_claim || table.and_then(|table| table.owner(slice)) == Some(name) {
                    routes.entry(slice).or_default().owner = Some(mac);
                }
            }
        }

        // The successor of a failed host accepts its slices up to a heartbeat before it reports
        // them.
        for (name, mac, _) in self.peers() {
            for slice in table.into_iter().flat_map(|table| table.slices_of(name)) {
                routes.entry(slice).or_default().owner.get_or_insert(mac);
            }
        }
        routes
    }

    /// Returns the name, MAC address and state of every host except the local one.
    fn peers(&self) -> impl Iterator<Item = (&String, [u8; 6], &Member)> {
        self.0
            .iter()
            .filter_map(|(name, member)| Some((name, member.mac?, member)))
    }
}

fn slices_in(claims: &Claims, service: &str) -> SliceSet {
    claims.get(service).cloned().unwrap_or_else(SliceSet::new)
}

#[cfg(test)]
mod tests;
