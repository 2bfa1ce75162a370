//! Relay mode (`link: relay`): decides which host receives each VIP's traffic, and where each
//! slice's packets go.
//!
//! Neither decision needs agreement. Every host can relay, so it is harmless if two hosts answer
//! ARP for a moment, and the slice states of the host that a packet is sent to still decide whether
//! it is accepted.

mod impact;
mod leftover;
mod role;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{ClusterConfig, Mode};
use onemac_core::node::Node;
use onemac_core::ownership::Table;
use onemac_core::report::{Claims, HostState};
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;

pub use self::impact::{BrokenPaths, Outage};
pub use self::role::{OwnVips, RelayRole, Routes};

/// When announcements are sent, counted from a change. They are repeated because one can be lost,
/// and because some routers ignore a second change within a second.
const ANNOUNCE_AFTER_MS: [u64; 6] = [0, 100, 1100, 2200, 4000, 8000];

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
        let peer = |name: &str| {
            let report = node
                .live_report(name)
                .filter(|report| report.state != HostState::Left)?;
            let member = Member {
                mac: Some(node.peer_mac(name)?),
                state: report.state,
                no_delivery: report.no_delivery,
                claims: report.claims.clone(),
                moving: report.moving.clone(),
                relayed: report.relayed.clone(),
            };
            Some((name.to_owned(), member))
        };
        let (state, no_delivery, claims) =
            (node.state(), node.has_delivery_failure(), node.own_claims());
        let local = Member {
            state,
            no_delivery,
            claims,
            ..Member::default()
        };
        Members(
            peers
                .filter_map(peer)
                .chain([(me.to_owned(), local)])
                .collect(),
        )
    }

    /// Returns the host that answers ARP and neighbour solicitations for each VIP, if any host is
    /// serving.
    ///
    /// The active host of a `mode: single` service is preferred, and then hosts that own slices.
    /// Ties are broken in the order of the host names, starting at a different host for each VIP.
    pub fn receivers(&self, config: &ClusterConfig) -> BTreeMap<IpAddr, String> {
        let (mut vips, mut names) = (
            config.vips.clone(),
            Vec::from_iter(config.hosts.iter().map(|h| &h.name)),
        );
        vips.sort();
        names.sort();
        let receiver = |(index, vip): (usize, IpAddr)| {
            let is_on_vip = |vips: &[IpAddr]| vips.is_empty() || vips.contains(&vip);
            let single = config
                .services
                .iter()
                .filter(|s| s.mode == Mode::Single && is_on_vip(&s.vips));
            let rank = |(name, member): (&String, &Member)| {
                let owns =
                    |service: &String| member.claims.get(service).is_some_and(|it| !it.is_empty());
                let active_for = single.clone().filter(|service| owns(&service.name)).count();
                let owns_any = member.claims.keys().any(owns);
                let place = names.iter().position(|host| *host == name);
                let turn = place.map(|place| {
                    names.len() - (place + names.len() - index % names.len()) % names.len()
                });
                let serves =
                    member.state.is_serving() || member.state == HostState::Leaving && owns_any;
                serves.then_some((
                    !member.no_delivery,
                    active_for,
                    owns_any,
                    member.state == HostState::Serving,
                    turn,
                ))
            };
            let ranked = self.0.iter().filter_map(|host| Some((rank(host)?, host.0)));
            ranked.max().map(|(_, name)| (vip, name.clone()))
        };
        vips.into_iter().enumerate().filter_map(receiver).collect()
    }

    /// Returns the routes of a service's slices. `table` decides if two hosts report a claim, or
    /// none does.
    pub fn routes(&self, service: &str, table: Option<&Table>) -> BTreeMap<u32, Route> {
        let mut routes: BTreeMap<u32, Route> = BTreeMap::new();
        let of = |claims: &Claims| claims.get(service).cloned().unwrap_or_else(SliceSet::new);
        let peers = || {
            self.0
                .iter()
                .filter_map(|(name, member)| Some((name, member.mac?, member)))
        };
        for (_, mac, member) in peers() {
            for slice in of(&member.claims).union(&of(&member.moving)).iter() {
                routes.entry(slice).or_default().holders.push(mac);
            }
            // The new owner already accepts what it is sent. If that is this host, it accepts only
            // what comes back.
            for (to, slices) in &member.relayed {
                let to = self.0.get(to).and_then(|to| to.mac).unwrap_or(mac);
                of(slices)
                    .iter()
                    .for_each(|slice| routes.entry(slice).or_default().owner = Some(to));
            }
        }
        let mut claimed = SliceSet::new();
        for (name, mac, member) in peers() {
            for slice in of(&member.claims).iter() {
                if claimed.insert(slice) || table.and_then(|table| table.owner(slice)) == Some(name)
                {
                    routes.entry(slice).or_default().owner = Some(mac);
                }
            }
        }
        // The successor of a failed host accepts its slices up to a heartbeat before it reports
        // them.
        for (name, mac, _) in peers() {
            for slice in table.into_iter().flat_map(|table| table.slices_of(name)) {
                routes.entry(slice).or_default().owner.get_or_insert(mac);
            }
        }
        routes
    }
}

/// The schedule for gratuitous ARP and unsolicited neighbour advertisements.
///
/// It restarts on every change among the members, and not only when the receiver changes. Another
/// host may have considered itself the receiver for a moment, and neighbours follow whichever
/// announcement came last.
#[derive(Clone, Copy, Debug, Default)]
pub struct Announcer {
    changed: Option<Time>,
    sent: usize,
}

impl Announcer {
    /// Starts the schedule from the beginning.
    pub fn restart(&mut self, now: Time) {
        *self = Announcer {
            changed: Some(now),
            sent: 0,
        };
    }

    /// Returns whether further announcements will become due.
    pub fn is_running(&self) -> bool {
        self.changed.is_some() && self.sent < ANNOUNCE_AFTER_MS.len()
    }

    /// Returns whether an announcement is due, and if so, counts it as sent.
    pub fn poll(&mut self, now: Time) -> bool {
        let next = self.changed.zip(ANNOUNCE_AFTER_MS.get(self.sent));
        let is_due = next.is_some_and(|(changed, ms)| now >= changed + Duration::from_millis(*ms));
        self.sent += usize::from(is_due);
        is_due
    }
}

#[cfg(test)]
mod tests;
