//! Probes the router, or a client if the network has no router, to find out whether this host's own
//! network path works.
//!
//! Probes are ARP requests and neighbour solicitations from the host's own address, because every
//! machine must reply to those. The result becomes part of the host's
//! [`Grade`](onemac_core::grade::Grade), and the core decides what follows from it. Each IP version
//! has its own `prober`.
//!
//! Ping is not used, because routers may ignore or rate-limit it. A host sends one probe per second
//! for each IP version of the VIPs, and up to four when something looks wrong. It probes only in
//! subnets where it has an address. It never probes cluster hosts or real servers, because they may
//! be behind the same broken link.
//!
//! `target` decides when the probes count as failing, and as answered again. The result is unknown
//! in these cases:
//!
//! - There is nothing to probe, or the agent has been paused since the last reply.
//! - Probes are lost, but all hosts hear each other well, and the target is a client, which may
//!   have left, or a router that has never replied.
//! - The other IP version is failing, and this one has lost two of its last four probes.

pub mod default_router;
pub mod neighbours;
mod prober;
mod target;
#[cfg(test)]
mod tests;

use std::net::IpAddr;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::grade::Answered;
use onemac_core::time::{Time, Timing};

use self::default_router::{DefaultRouterMonitor, DefaultRoutes};
use self::neighbours::{Heard, NeighbourSearch, Neighbourhood};
use self::prober::Prober;
use crate::arp_budget::ArpBudget;
use crate::delivery::version_of;

/// An ARP request or neighbour solicitation to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The address to resolve.
    pub target: IpAddr,
    /// The MAC address to send it to. Without one it is broadcast, so that a replaced router is
    /// found.
    pub mac: Option<[u8; 6]>,
}

/// What a host knows about its routers.
#[derive(Clone, Debug, Default)]
pub struct Routers {
    /// The routers to probe, which must be outside the cluster.
    pub addresses: Vec<IpAddr>,
    /// False for an IP version that has no VIP, or in which this host has no link or no address of
    /// its own. A probe from the unspecified address would look like duplicate address detection.
    pub can_probe: PerVersion<bool>,
    /// The default routes, or `None` if they are unknown or their loss has a warning of its own.
    pub default_routes: PerVersion<Option<DefaultRoutes>>,
}

/// A frame that a machine outside the cluster has sent towards a VIP.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ClientFrame {
    /// The frame's source address.
    pub mac: [u8; 6],
    /// The address of its sender, if that is a neighbour that this host can probe.
    pub neighbour: Option<IpAddr>,
}

/// How well the peers hear this host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Peers {
    /// Number of running peers whose acknowledgements are late.
    pub unresponsive: usize,
    /// Whether they miss its heartbeat frames, although its other messages arrive.
    pub miss_frames: bool,
    /// Whether they miss its delivery probes.
    pub miss_probes: bool,
    /// Whether it hears all of them, and they have been acknowledging it in time for a while.
    pub are_steady: bool,
    /// Whether it is out of the view, and their acknowledgements are still missing.
    pub is_unacknowledged: bool,
    /// Whether it is held down, and so leaves its clients to them.
    pub is_held_down: bool,
}

/// The probes of one host and their results.
#[derive(Debug)]
pub struct Reachability {
    probers: PerVersion<Prober>,
    default_routers: PerVersion<DefaultRouterMonitor>,
    peers: Peers,
    /// Set if a frame from outside the cluster has arrived that the core does not know about:
    /// whether a probed machine sent one.
    contact: Option<bool>,
    search: Option<NeighbourSearch>,
    /// The request that a neighbour last answered in an earlier search.
    last_answered: Option<Probe>,
    /// Whether a peer or a target has been heard during a search, and probes have been lost ever
    /// since. The link may then be lossy, whatever a neighbour replies.
    has_sign_of_life: bool,
    /// Whether the router and the peers have fallen silent together while a neighbour replies. The
    /// lost probes then say nothing about this host.
    is_excused_by_neighbour: bool,
}

impl Reachability {
    /// Creates a prober with no targets.
    pub fn new(timing: Timing) -> Self {
        Reachability {
            probers: PerVersion {
                v4: Prober::new(timing),
                v6: Prober::new(timing),
            },
            default_routers: PerVersion::default(),
            peers: Peers::default(),
            contact: None,
            search: None,
            last_answered: None,
            has_sign_of_life: false,
            is_excused_by_neighbour: false,
        }
    }

    /// Sets the routers to probe, and the IP versions in which this host can probe at all.
    pub fn set_routers(&mut self, routers: &[IpAddr], can_probe: PerVersion<bool>) {
        let mut usable = routers.to_vec();
        usable.retain(|router| *can_probe.get(version_of(router)));

        for version in IpVersion::BOTH {
            let routers = usable.iter().filter(|router| version_of(router) == version);
            let probes_clients = *can_probe.get(version) && usable.is_empty();
            let prober = self.probers.get_mut(version);
            prober.set_routers(routers.copied().collect(), probes_clients);
        }
    }

    /// Handles a reply that was addressed to this host.
    pub fn handle_reply(&mut self, address: IpAddr, mac: [u8; 6]) {
        let prober = self.probers.get_mut(version_of(&address));
        if prober.handle_reply(address, mac, self.peers) {
            self.contact = Some(true);
            self.record_sign_of_life();
        }
    }

    /// Records that a peer's report or a target's frame has arrived.
    pub(crate) fn record_sign_of_life(&mut self) {
        self.has_sign_of_life |= self.search.is_some();
    }

    /// Handles a client's frame.
    pub fn handle_client_frame(&mut self, frame: ClientFrame) {
        if let Some(client) = frame.neighbour {
            self.probers
                .get_mut(version_of(&client))
                .offer_client(client, frame.mac);
        }
        self.record_contact(frame.mac);
    }

    /// Starts or continues the search for a [neighbour](neighbours), and returns the requests to
    /// send.
    pub(crate) fn search_neighbours(
        &mut self,
        now: Time,
        mut news: Neighbourhood,
        budget: &mut ArpBudget,
    ) -> Vec<Probe> {
        for heard in &news.heard {
            self.handle_neighbour_frame(*heard);
        }

        // A router is being probed already, and may limit its replies.
        news.known.retain(|it| !self.is_target(it.mac));
        news.heard.retain(|it| !self.is_target(it.neighbour.mac));

        let new_search = || NeighbourSearch::starting_with(self.last_answered);
        let search = self.search.get_or_insert_with(new_search);
        search.learn(now, news);

        if search.is_confirmed() {
            self.contact.get_or_insert(false);
        }
        search.poll(now, budget)
    }

    fn handle_neighbour_frame(&mut self, heard: Heard) {
        // Replies count only once they are confirmed. Asking for long enough would get one through
        // any lossy link.
        if !heard.has_replied {
            self.record_contact(heard.neighbour.mac);
        }
    }

    /// Returns whether a peer is unresponsive and the latest probe was lost. The probes may be about
    /// to fail, and this host to yield.
    pub(crate) fn suspects_own_link(&self) -> bool {
        self.peers.unresponsive > 0 && self.probers().any(Prober::has_lost_latest_probe)
    }

    /// Ends the search for a neighbour, and returns whether there was one.
    pub(crate) fn end_search(&mut self) -> bool {
        let Some(search) = self.search.take() else {
            return false;
        };

        self.last_answered = search.last_answered().or(self.last_answered);
        true
    }

    fn is_target(&self, mac: [u8; 6]) -> bool {
        self.probers().any(|prober| prober.is_target(mac))
    }

    fn record_contact(&mut self, mac: [u8; 6]) {
        let is_v4_target = self.probers.v4.handle_frame_from(mac);
        let is_v6_target = self.probers.v6.handle_frame_from(mac);

        if is_v4_target || is_v6_target {
            self.contact = Some(true);
            self.record_sign_of_life();
        } else {
            self.contact.get_or_insert(false);
        }
    }

    /// Returns the time of the next poll, if there is anything to probe.
    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.probers().filter_map(Prober::next_deadline).min()
    }

    /// Returns each router that has ever replied, and whether it replies reliably now.
    pub fn router_states(&self) -> impl Iterator<Item = (IpAddr, bool)> {
        self.probers().flat_map(Prober::router_states)
    }

    /// Returns whether scattered probes have been lost lately, as on a lossy link. An outage of the
    /// router does not count.
    pub fn has_partial_loss(&self) -> bool {
        self.probers().any(Prober::has_partial_loss)
    }

    /// Returns whether this host knows a machine to probe.
    pub fn has_target(&self) -> bool {
        self.next_deadline().is_some()
    }

    /// Returns whether client frames are needed to find a client to probe.
    pub(crate) fn wants_client_frames(&self) -> bool {
        self.probers().any(Prober::probes_clients)
            && !self.probers().any(Prober::has_responsive_target)
    }

    /// Returns whether [`Self::poll`] has any work to do.
    pub(crate) fn is_due(&self, now: Time, peers: Peers) -> bool {
        peers != self.peers || self.next_deadline().is_some_and(|due| now >= due)
    }

    /// Advances to `now`, and returns the probes to send. All received replies must have been
    /// passed to [`Self::handle_reply`] before.
    pub(crate) fn poll(&mut self, now: Time, peers: Peers) -> Vec<Probe> {
        let before = std::mem::replace(&mut self.peers, peers);
        let has_lost_peer = peers.unresponsive > before.unresponsive;
        let needs_check = has_lost_peer || (peers.miss_frames && !before.miss_frames);

        let had_fault = self.has_fault();
        let mut probes = Vec::new();
        probes.extend(self.probers.v4.poll(now, peers, needs_check));
        probes.extend(self.probers.v6.poll(now, peers, needs_check));

        if self.search.is_none() && self.probers().any(Prober::is_loss_free) {
            self.has_sign_of_life = false;
        }

        // A fault that has been reported is not excused later. The core would forget what it has
        // learned since about a lossy uplink.
        let is_unreported = self.is_excused_by_neighbour || !had_fault;
        self.is_excused_by_neighbour = is_unreported && self.hears_only_neighbours();
        probes
    }

    /// Returns whether a neighbour replies, while the targets and the peers are entirely silent.
    fn hears_only_neighbours(&self) -> bool {
        let search = self.search.as_ref();
        search.is_some_and(NeighbourSearch::is_confirmed)
            && self.peers.unresponsive > 0
            && !self.has_sign_of_life
    }

    fn has_fault(&self) -> bool {
        self.probers().any(|prober| prober.result() == Some(false))
    }

    /// Returns whether the probes of each IP version are answered.
    ///
    /// Both versions use the same link. If one fails and the other loses half of its probes, the
    /// remaining replies do not show that the fault is limited to one version.
    pub(crate) fn results(&self) -> Answered {
        let has_fault = self.has_fault();

        let mut results = Answered::default();
        for version in IpVersion::BOTH {
            let prober = self.probers.get(version);
            *results.get_mut(version) = match prober.result() {
                Some(true) if has_fault && prober.is_doubtful() => None,
                Some(false) if self.is_excused_by_neighbour => None,
                result => result,
            };
        }
        results
    }

    /// Returns whether the latest probe was answered in an IP version whose probes still count as
    /// failing.
    pub(crate) fn is_improving(&self) -> bool {
        self.probers().any(Prober::is_improving)
    }

    /// Records that the agent has been stalled, so that its earlier replies are outdated.
    pub(crate) fn handle_stall(&mut self) {
        self.probers.v4.handle_stall();
        self.probers.v6.handle_stall();
    }

    /// Returns whether a frame from outside the cluster has arrived since the last call and, if so,
    /// whether a probed machine sent one.
    pub(crate) fn take_contact(&mut self) -> Option<bool> {
        self.contact.take()
    }

    fn probers(&self) -> impl Iterator<Item = &Prober> {
        [&self.probers.v4, &self.probers.v6].into_iter()
    }
}
