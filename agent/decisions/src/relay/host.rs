//! One host's part in relay mode. It combines the [role](super::role) with the results of the relay
//! test, and turns them into actions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::time::Time;

use super::impact::{BrokenPaths, Outage};
use super::role::{OwnVips, RelayRole, Routes};
use super::{Announcement, LocalState};

/// How long an outage must last before it is reported. A service and the receiver of its VIP do not
/// move at quite the same time.
const OUTAGE_DELAY: Duration = Duration::from_secs(1);

/// An action for the driver to execute.
#[derive(Debug)]
pub enum RelayAction {
    /// Replace the kernel's routes.
    SetRoutes(Routes),
    /// Answer ARP requests and neighbour solicitations for exactly these VIPs.
    Answer(OwnVips),
    /// Send gratuitous ARP or an unsolicited neighbour advertisement for a VIP.
    Announce(IpAddr),
    /// Read the kernel's count of packets to relay, and pass it to
    /// [`Agent::record_packets_to_relay`](crate::agent::Agent::record_packets_to_relay).
    CountPackets,
    /// Tell the kernel whether all other hosts are behind a router, so that relaying is pointless.
    SetNetworkRouted(bool),
    /// Give up the connections to these VIPs whose slices have moved, because their packets cannot
    /// be relayed to this host. This replaces the previous set.
    SetStrandedVips(BTreeSet<IpAddr>),
}

/// Whether the driver can answer for VIPs and announce them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponderState {
    /// It can.
    Running,
    /// It has no socket on the service interface.
    Missing,
}

/// The state of relay mode on one host.
#[derive(Debug, Default)]
pub struct Relay {
    role: RelayRole,
    /// The VIPs that this host has announced since it became their receiver.
    announced: BTreeSet<IpAddr>,
    /// The VIPs whose next announcement is due.
    to_announce: Vec<IpAddr>,
    /// Why they are due.
    announcement: Announcement,
    /// Whether the driver still owes the result of [`RelayAction::CountPackets`].
    is_counting: bool,
    next_count: Time,
    /// What the kernel was last told by [`RelayAction::SetNetworkRouted`].
    are_all_routed: bool,
    stranded_vips: BTreeSet<IpAddr>,
    /// The clients of this host whose relayed packets the network drops, and since when.
    outage: Option<(Time, Outage)>,
}

impl Relay {
    /// Returns the host that receives each VIP's traffic.
    pub fn receivers(&self) -> &BTreeMap<IpAddr, String> {
        &self.role.receivers
    }

    /// Returns whether this host has left the cluster but should keep relaying.
    pub fn is_lingering(&self, now: Time) -> bool {
        self.role.is_lingering(now)
    }

    /// Returns whether this host is drained, and no machine sends it VIP traffic any more.
    pub fn is_idle(&self, now: Time) -> bool {
        self.role.is_idle(now)
    }

    /// Returns whether a machine keeps sending VIP traffic to this host, although it should get
    /// none.
    pub fn has_stale_sender(&self, now: Time) -> bool {
        self.role.has_stale_sender(now)
    }

    /// Returns whether the network is routed, so that the traffic which reaches a standby is lost.
    pub fn is_network_routed(&self) -> bool {
        self.role.is_network_routed
    }

    /// Returns the clients of this host that get no reply, once that has lasted long enough to be
    /// reported.
    pub fn outage(&self, now: Time) -> Option<&Outage> {
        let (since, outage) = self.outage.as_ref()?;
        (now.since(*since) >= OUTAGE_DELAY).then_some(outage)
    }

    pub(crate) fn poll(
        &mut self,
        now: Time,
        local: LocalState,
        responder: ResponderState,
        spend_arp_budget: impl FnMut(usize) -> bool,
    ) -> Vec<RelayAction> {
        let mut actions = Vec::new();

        // Until the kernel has the new config, it lacks the maps of the new services.
        if !local.is_installing_config {
            actions.extend(self.role.tick(now, local).map(RelayAction::SetRoutes));
        }

        if responder == ResponderState::Running {
            let own = self.role.own_vips(local);
            let announcements = self.poll_announcements(now, local, &own.vips, spend_arp_budget);
            actions.push(RelayAction::Answer(own));
            actions.extend(announcements.into_iter().map(RelayAction::Announce));
        }

        actions.extend(self.poll_count(now));
        actions.extend(self.follow_routed_peers(now, local));
        actions.extend(self.follow_broken_paths(now, local));
        actions
    }

    pub(crate) fn routes_before_change(&mut self, local: LocalState) -> Option<Routes> {
        self.role.routes_before_change(local)
    }

    pub(crate) fn record_packets(&mut self, now: Time, packets: Option<u64>) {
        self.is_counting = false;
        self.role.record_packets(now, packets);
    }

    /// Returns those of this host's VIPs that must be announced now.
    fn poll_announcements(
        &mut self,
        now: Time,
        local: LocalState,
        own: &[IpAddr],
        mut spend_arp_budget: impl FnMut(usize) -> bool,
    ) -> Vec<IpAddr> {
        self.announced.retain(|vip| own.contains(vip));
        self.to_announce.retain(|vip| own.contains(vip));

        if let Some(announcement) = self.role.poll_announcement(now, local) {
            self.announcement = announcement;
            for vip in own {
                if !self.to_announce.contains(vip) {
                    self.to_announce.push(*vip);
                }
            }
        }

        // Failover waits for the first announcement of a VIP, so only the repeats count towards the
        // ARP budget.
        let limit = self.announcement.arp_limit();
        let may_send = |vip: &mut IpAddr| {
            self.announced.insert(*vip) || vip.is_ipv6() || spend_arp_budget(limit)
        };
        self.to_announce.extract_if(.., may_send).collect()
    }

    fn poll_count(&mut self, now: Time) -> Option<RelayAction> {
        let interval = self.role.counting_interval()?;
        if self.is_counting || now < self.next_count {
            return None;
        }

        self.is_counting = true;
        self.next_count = now + interval;
        Some(RelayAction::CountPackets)
    }

    fn follow_routed_peers(&mut self, now: Time, local: LocalState) -> Option<RelayAction> {
        let tests = local.tests;
        self.role.is_network_routed = tests.routed_peers().next().is_some();

        let are_all_routed = tests.are_all_routed(now)?;
        if are_all_routed == self.are_all_routed {
            return None;
        }
        self.are_all_routed = are_all_routed;
        Some(RelayAction::SetNetworkRouted(are_all_routed))
    }

    /// Works out which clients and connections the failed relay tests affect.
    fn follow_broken_paths(&mut self, now: Time, local: LocalState) -> Option<RelayAction> {
        let tests = local.tests;
        let paths = BrokenPaths::new(&self.role.receivers, |host, version| {
            tests.outcome(now, host, version)
        });

        let outage = if paths.is_empty() {
            None
        } else {
            let config = local.config();
            paths.outage(config, &local.node.own_claims(), tests.listening_ports())
        };
        let since = self.outage.as_ref().map_or(now, |(since, _)| *since);
        self.outage = outage.map(|outage| (since, outage));

        let stranded_vips = paths.stranded_vips();
        if stranded_vips == self.stranded_vips {
            return None;
        }
        self.stranded_vips.clone_from(&stranded_vips);
        Some(RelayAction::SetStrandedVips(stranded_vips))
    }
}
