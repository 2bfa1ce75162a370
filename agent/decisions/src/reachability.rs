//! Probes the router, or a neighbour if the network has no router, to find out whether this host's own network path
//! works.
//!
//! When its peers stop acknowledging it, a host cannot tell from their silence alone which side has failed. If a
//! machine outside the cluster still replies, the fault is not local. Probes are ARP requests and neighbour
//! solicitations from the host's own address, because every machine must reply to those. One probe is sent per second,
//! plus a short burst when a result is needed quickly.
//!
//! This module schedules the probes. `target` keeps the statistics for each probed machine, `replies` those for all of
//! them together, and `self_check` and `uplink` evaluate the results.

mod replies;
mod self_check;
mod target;
#[cfg(test)]
mod tests;
mod uplink;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use onemac_core::delivery::PerVersion;
use onemac_core::time::{Time, Timing};

use self::replies::Replies;
pub use self::self_check::{LOSSY_PEER_TIMEOUT, Traffic, UnresponsivePeers};
use self::self_check::{SelfCheck, Witness};
use self::target::Target;
use self::uplink::{Silence, Uplink};

/// Interval between regular probes, shared across all routers.
const INTERVAL: Duration = Duration::from_secs(1);
/// Factor by which a host that cannot receive slows down its probes to a router that may have a rate limit.
const SLOWDOWN: usize = 4;
/// Time after which a regular probe counts as lost.
const TIMEOUT: Duration = Duration::from_millis(400);
/// Number of probes in a burst, and number of replies required for it to pass.
const BURST: u32 = 4;
const PASS: u32 = 3;
/// Duration of a burst that is not part of a self-check.
const BURST_LENGTH: Duration = Duration::from_millis(200);
/// Token bucket for all probes: one token every 800 ms, and at most 40.
const TOKEN: Duration = Duration::from_millis(800);
const BUCKET: u32 = 40;

/// An ARP request or neighbour solicitation to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The address to resolve.
    pub target: IpAddr,
    /// The MAC address to send it to. Without one it is broadcast, so that a replaced router is found.
    pub mac: Option<[u8; 6]>,
}

/// What another host reports about a router, ordered by how much it says about this host's missing replies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerResult {
    #[default]
    NoReplies,
    /// The router replies to that host, but may be spending all of its replies on it.
    RateLimitedReplies,
    Replies,
}

/// Several probes to one machine in quick succession.
#[derive(Debug)]
struct Burst {
    target: IpAddr,
    /// Whether the self-check is waiting for the result.
    for_self_check: bool,
    sent: u32,
    replies: u32,
    /// When the next probe is due or, after the last one, when the burst is evaluated.
    next: Time,
}

/// The probes of one host and their results.
#[derive(Debug)]
pub struct Reachability {
    timing: Timing,
    routers: Vec<IpAddr>,
    neighbours: Vec<IpAddr>,
    targets: BTreeMap<IpAddr, Target>,
    next_round: Time,
    rounds: usize,
    /// Index of the neighbour being probed. It advances when that neighbour does not reply.
    neighbour: usize,
    burst: Option<Burst>,
    /// When the token bucket will be full again.
    full_at: Time,
    self_check: Option<SelfCheck>,
    replies: Replies,
    uplink: Uplink,
    peers_miss_frames: bool,
    /// The last time at which no peer's heartbeats were arriving.
    pub(crate) heard_no_peer_at: Option<Time>,
    /// Whether this host is out of service because hardly any frames reach it.
    pub(crate) cannot_receive: bool,
}

impl Reachability {
    /// Creates a prober with no targets.
    pub fn new(timing: Timing) -> Self {
        Reachability {
            timing,
            routers: Vec::new(),
            neighbours: Vec::new(),
            targets: BTreeMap::new(),
            next_round: Time::default(),
            rounds: 0,
            neighbour: 0,
            burst: None,
            full_at: Time::default(),
            self_check: None,
            replies: Replies::default(),
            uplink: Uplink::default(),
            peers_miss_frames: false,
            heard_no_peer_at: None,
            cannot_receive: false,
        }
    }

    /// Sets the machines to probe. They must be outside the cluster, and this host needs an address of its own to probe them from:
    /// a probe from the unspecified address would look like duplicate address detection.
    pub fn set_targets(&mut self, routers: &[IpAddr], neighbours: &[IpAddr]) {
        if (routers, neighbours) == (&self.routers[..], &self.neighbours[..]) {
            return;
        }
        if self.targets.is_empty() {
            (self.next_round, self.replies) = Default::default();
        }
        let current = self.current_neighbour();
        self.neighbour = neighbours.iter().position(|it| Some(*it) == current).unwrap_or(0);
        (self.routers, self.neighbours) = (routers.to_vec(), neighbours.to_vec());
        let mut known = std::mem::take(&mut self.targets);
        for address in routers.iter().chain(neighbours) {
            self.targets.entry(*address).or_insert_with(|| known.remove(address).unwrap_or_default());
        }
        self.burst.take_if(|burst| !self.targets.contains_key(&burst.target));
    }

    /// Whether neighbours are needed as targets, because no router replies.
    pub fn needs_neighbours(&self) -> bool {
        !self.routers().any(|(_, router)| router.may_be_reachable())
    }

    /// Handles a reply that was addressed to this host.
    pub fn handle_reply(&mut self, now: Time, address: IpAddr, mac: [u8; 6]) {
        let Some(target) = self.targets.get_mut(&address) else { return };
        target.mac = Some(mac);
        match &mut self.burst {
            Some(burst) if burst.target == address => burst.replies += 1,
            _ if target.deadline.take().is_some() => {
                target.record_regular(now, true);
                self.replies.record(now, true);
            }
            _ => return target.late_reply = Some(now),
        }
        let is_regular = self.burst.as_ref().is_none_or(|burst| burst.target != address);
        self.self_check.iter_mut().for_each(|check| check.record_reply(address, is_regular));
    }

    /// Whether client frames should be passed to [`Self::observe`]. Capturing them costs CPU time, so this is rarely
    /// true.
    pub fn wants_traffic(&self) -> bool {
        self.self_check.as_ref().is_some_and(SelfCheck::wants_traffic) || self.uplink.wants_traffic
    }

    /// Handles a received frame that provides evidence about this host's network path.
    pub fn observe(&mut self, traffic: Traffic) {
        if traffic != Traffic::PeerArp {
            self.uplink.record_client();
        }
        let Some(check) = &mut self.self_check else { return };
        let is_from_target = match traffic {
            Traffic::Routed => !self.routers.is_empty(),
            Traffic::Local(mac) | Traffic::Arp(mac) => self.targets.values().any(|it| it.mac == Some(mac)),
            Traffic::PeerArp => false,
        };
        // The frame shows no loss while only the latest probe is unanswered. The machine may yet fail before the burst ends.
        let is_replying =
            !check.has_failed() && self.burst.as_ref().is_some_and(|burst| burst.replies + 1 >= burst.sent);
        check.observe(traffic, is_from_target && !is_replying);
    }

    /// Whether a self-check is in progress. If so, it must be polled after every step of the agent.
    pub fn is_checking(&self) -> bool {
        self.self_check.is_some()
    }

    /// Whether [`Self::check_uplink`] must be called after every step of the agent.
    pub(crate) fn doubts_uplink(&self) -> bool {
        self.uplink.is_in_doubt()
    }

    /// Returns whether nothing from outside the cluster reaches this host while a peer is silent. `silent_peer` returns when
    /// such a peer was last heard.
    pub(crate) fn check_uplink(&mut self, now: Time, silent_peer: impl FnOnce() -> Option<Time>) -> bool {
        let silence = self.misses_replies().then(silent_peer).flatten().map(|heard| {
            let was_dependable = |(address, it): (&IpAddr, &Target)| {
                it.has_passed_calibration() && it.was_dependable_at(heard, self.routers.contains(address))
            };
            Silence {
                last_reply: self.targets.values().filter_map(|target| target.last_reply).max(),
                // The peer may have been running until its next heartbeat was due.
                onset: self.targets.iter().any(was_dependable).then(|| heard + self.timing.heartbeat * 2),
                short_wait: self.timing.silence_timeout(),
                long_wait: self.timing.isolation_timeout(),
            }
        });
        self.uplink.update(now, silence);
        self.uplink.is_down
    }

    /// Returns the time of the next poll, if there is anything to probe.
    pub fn next_deadline(&self) -> Option<Time> {
        let deadlines = self.targets.values().filter_map(|target| target.deadline);
        let next = self.burst.as_ref().map_or(self.next_round, |burst| burst.next);
        deadlines.chain([next]).min().filter(|_| !self.targets.is_empty())
    }

    /// Advances to `now`, and returns the probes to send. All received replies must have been passed to [`Self::handle_reply`] before.
    /// `peers` is `None` while enough peers acknowledge this host.
    pub(crate) fn poll(&mut self, now: Time, peers: Option<UnresponsivePeers>) -> Vec<Probe> {
        self.update_peers(now, peers);
        self.expire(now);
        self.finish_burst(now);
        if self.burst.is_none() {
            self.start_burst(now, peers.is_some_and(|peers| peers.is_serving));
        }
        let probes = match self.burst {
            Some(_) => self.continue_burst(now).into_iter().collect(),
            None => self.round(now),
        };
        // Probes of one round go to different machines.
        self.full_at = self.full_at.max(now) + if probes.is_empty() { Duration::ZERO } else { TOKEN };
        probes.into_iter().map(|target| Probe { target, mac: self.targets[&target].unicast() }).collect()
    }

    /// Whether this host's network path works; `None` if that is unknown or does not matter.
    pub(crate) fn verdict(&self, now: Time) -> Option<bool> {
        self.self_check.as_ref()?.verdict(now, &self.timing)
    }

    /// Whether the self-check has failed, even if this host is still serving because no healthier host is.
    pub(crate) fn has_failed(&self) -> bool {
        self.self_check.as_ref().is_some_and(SelfCheck::has_failed)
    }

    /// Whether hardly any probes get a reply, for whatever reason.
    pub(crate) fn misses_replies(&self) -> bool {
        self.replies.missing_since.is_some() && !self.targets.is_empty()
    }

    /// Returns since when hardly any probes have got a reply, provided that a router has ever replied.
    pub(crate) fn router_lost_since(&self) -> Option<Time> {
        self.replies.missing_since.filter(|_| self.router_states().next().is_some())
    }

    /// Returns the value that was last passed to [`Self::set_peers_miss_frames`].
    pub(crate) fn peers_miss_frames(&self) -> bool {
        self.peers_miss_frames
    }

    /// Records whether peers are missing this host's frames. Heartbeats are more frequent than probes, so they reveal
    /// partial loss sooner.
    pub(crate) fn set_peers_miss_frames(&mut self, now: Time, miss: bool) {
        if !std::mem::replace(&mut self.peers_miss_frames, miss) && miss {
            let neighbour = self.current_neighbour();
            for (address, target) in &mut self.targets {
                target.record_missed_heartbeats(
                    now,
                    self.routers.contains(address) || Some(*address) == neighbour,
                );
            }
        }
    }

    /// Returns each router that has ever replied, and whether it replies reliably now.
    pub fn router_states(&self) -> impl Iterator<Item = (IpAddr, bool)> {
        let known = self.routers().filter(|(_, router)| router.mac.is_some());
        known.map(|(address, router)| (address, router.is_reliable()))
    }

    /// Returns, for each IP version, whether a router has been found to rate-limit its replies.
    pub(crate) fn rate_limited_routers(&self) -> PerVersion<bool> {
        let any =
            |ipv6| self.routers().any(|(address, it)| address.is_ipv6() == ipv6 && it.is_rate_limited());
        PerVersion { v4: any(false), v6: any(true) }
    }

    /// Whether a router may be rate-limiting ARP. A limit that is used up can also keep it from replying at all.
    pub(crate) fn may_limit_arp(&self) -> bool {
        self.routers().any(|(address, router)| address.is_ipv4() && !router.has_passed_calibration())
    }

    /// Records what the other hosts report about each router.
    pub(crate) fn record_peer_results(&mut self, now: Time, result: impl Fn(IpAddr) -> PeerResult) {
        self.targets
            .iter_mut()
            .for_each(|(address, target)| target.record_peer_result(now, result(*address)));
    }

    /// Whether all routers of an IP version miss most of this host's probes while they reply to another host. Then this host's
    /// replies to clients are lost too, and that host can serve them. Without a router, lost heartbeats and a neighbour show the same.
    pub fn is_cut_off(&self, now: Time, ipv6: bool) -> bool {
        if self.routers.is_empty() {
            return self.targets.values().any(|neighbour| neighbour.confirms_lost_heartbeats(now));
        }
        let mut routers = self.routers().filter(|(address, _)| address.is_ipv6() == ipv6).peekable();
        // Probes that were lost while nothing reached this host say nothing about its link now that it hears its peers again.
        let is_current = |router: &Target| router.last_loss > self.heard_no_peer_at.map(|at| at + TIMEOUT);
        routers.peek().is_some()
            && routers
                .all(|(_, router)| is_current(router) && router.fails_only_here(now, self.peers_miss_frames))
    }

    fn routers(&self) -> impl Iterator<Item = (IpAddr, &Target)> {
        self.routers.iter().map(|address| (*address, &self.targets[address]))
    }

    fn current_neighbour(&self) -> Option<IpAddr> {
        self.neighbours.get(self.neighbour % self.neighbours.len().max(1)).copied()
    }

    fn update_peers(&mut self, now: Time, peers: Option<UnresponsivePeers>) {
        let Some(peers) = peers else {
            // The acknowledgement may be a stray one, so a burst that has had no reply yet still counts.
            let is_pending = self.burst.as_ref().is_some_and(|it| it.for_self_check && it.replies == 0);
            self.self_check.take_if(|check| check.suspend(now, &self.timing) && !is_pending);
            return;
        };
        if !peers.is_serving {
            // Restore the reserve for a serving host's self-check, because the fault may recur as soon as this host is back.
            self.full_at = self.full_at.min(now + TOKEN * (BUCKET - BURST));
        }
        // A local fault makes the peers and the targets go silent at the same moment.
        let onset = peers.last_heard.unwrap_or(now);
        let neighbour = self.current_neighbour();
        let witnesses = self.targets.iter().map(|(address, target)| {
            let is_router = self.routers.contains(address);
            // A peer's calibration may have used up the router's replies before ours could find the limit.
            let may_be_limited = is_router && peers.reports_rate_limit && !target.has_passed_calibration();
            let was_dependable = target.was_dependable_at(onset, is_router) && !may_be_limited;
            let was_replying = target.was_replying_at(onset) && !may_be_limited;
            let rank =
                (was_dependable, was_replying, is_router || Some(*address) == neighbour, target.last_reply);
            let (should_reply, answers_bursts) =
                (target.should_reply(is_router), target.has_passed_calibration());
            (rank, Witness { address: *address, was_dependable, was_replying, should_reply, answers_bursts })
        });
        let best = witnesses.max_by_key(|(rank, _)| *rank).map(|(_, witness)| witness);
        self.self_check.get_or_insert_default().update(now, peers, best, &self.timing);
    }

    /// Records the regular probes that have timed out.
    fn expire(&mut self, now: Time) {
        let neighbour = self.current_neighbour();
        for (address, target) in &mut self.targets {
            if target.deadline.take_if(|deadline| now >= *deadline).is_some() {
                target.record_regular(now, false);
                self.replies.record(now, false);
                self.neighbour += usize::from(Some(*address) == neighbour);
                self.self_check.iter_mut().for_each(|check| check.record_loss(*address));
            }
        }
    }

    /// Returns the target that needs a burst, and whether that is for the self-check.
    fn wanted_burst(&self, now: Time) -> Option<(IpAddr, bool)> {
        let for_check = self.self_check.as_ref().and_then(SelfCheck::wanted_burst);
        let for_check = for_check.filter(|address| self.targets.contains_key(address));
        let changed = || self.targets.iter().find(|(_, target)| target.wants_burst(now));
        for_check.map(|address| (address, true)).or_else(|| changed().map(|(address, _)| (*address, false)))
    }

    fn start_burst(&mut self, now: Time, is_serving: bool) {
        let Some((target, for_self_check)) = self.wanted_burst(now) else { return };
        // The self-check of a serving host cannot wait, or the host would take over from healthy peers. Other bursts leave tokens
        // for it, and for the self-check that lets the host return.
        let reserve = match (for_self_check, is_serving) {
            (true, true) => 0,
            (true, false) => BURST,
            (false, _) => 2 * BURST,
        };
        if self.full_at.since(now) <= TOKEN * (BUCKET - BURST - reserve) {
            self.targets.entry(target).or_default().deadline = None;
            self.burst = Some(Burst { target, for_self_check, sent: 0, replies: 0, next: now });
        }
    }

    /// Evaluates a burst that has finished. A self-check burst finishes early as soon as it has passed.
    fn finish_burst(&mut self, now: Time) {
        let is_over = |burst: &mut Burst| {
            burst.sent == BURST && now >= burst.next || burst.for_self_check && burst.replies >= PASS
        };
        let Some(burst) = self.burst.take_if(is_over) else { return };
        let has_passed = burst.replies >= PASS;
        if let Some(check) = self.self_check.as_mut().filter(|_| burst.for_self_check) {
            check.record_burst(burst.replies);
        }
        // With a short lease, a router may be too slow for the self-check without actually losing any probes.
        let was_patient = self.length(&burst) >= BURST_LENGTH / 2;
        let probes = match was_patient {
            true => burst.sent,
            false if has_passed => burst.replies.min(burst.sent),
            false => 0,
        };
        let (target, replies) = (self.targets.entry(burst.target).or_default(), burst.replies.min(probes));
        self.replies.record_burst(now, burst.sent, burst.replies, !target.has_passed_calibration());
        if probes > 0 {
            target.record_burst(now, probes, replies, burst.for_self_check);
        }
    }

    /// Returns the target of the burst if its next probe is due.
    fn continue_burst(&mut self, now: Time) -> Option<IpAddr> {
        let length = self.length(self.burst.as_ref()?);
        let grace = (self.self_check_budget() * 3 / 4).saturating_sub(length);
        let burst = self.burst.as_mut().filter(|burst| now >= burst.next)?;
        (burst.sent, burst.next) = (burst.sent + 1, now + length / BURST);
        if burst.sent == BURST && burst.for_self_check {
            // An overloaded machine delays the peers' messages and the router's replies alike. A long lease leaves time
            // to wait for them.
            burst.next = burst.next + grace;
        }
        Some(burst.target)
    }

    /// Returns the time over which the probes of a burst are spread.
    fn length(&self, burst: &Burst) -> Duration {
        if burst.for_self_check { self.self_check_budget().min(TIMEOUT) } else { BURST_LENGTH }
    }

    /// Returns the time that a self-check may take, so that a faulty host reports its fault before its peers' leases
    /// expire.
    fn self_check_budget(&self) -> Duration {
        let Timing { heartbeat, lease } = self.timing;
        (lease.saturating_sub(heartbeat * 5) / 2).max(heartbeat / 2)
    }

    /// Returns the targets of the regular probes that are due: one router, and one neighbour if no router replies.
    fn round(&mut self, now: Time) -> Vec<IpAddr> {
        if now < self.next_round || self.targets.is_empty() {
            return Vec::new();
        }
        self.next_round = now + INTERVAL;
        if self.wanted_burst(now).is_some_and(|(_, for_self_check)| for_self_check) {
            // The self-check burst is waiting for tokens.
            return Vec::new();
        }
        let router = self.routers.get(self.rounds % self.routers.len().max(1)).copied();
        let router = router.filter(|it| self.is_checking() || !self.targets[it].needs_backoff(now));
        // The router spends its rate limit on replies that never arrive, and the serving hosts could not resolve it.
        let is_wasteful = self.cannot_receive
            && self.replies.missing_since.is_some()
            && !(self.rounds / self.routers.len().max(1)).is_multiple_of(SLOWDOWN);
        let router = router.filter(|it| !is_wasteful || self.targets[it].has_passed_calibration());
        self.rounds += 1;
        let neighbour = self.current_neighbour().filter(|it| self.needs_neighbours() && Some(*it) != router);
        let round: Vec<IpAddr> = router.into_iter().chain(neighbour).collect();
        for address in &round {
            self.targets.entry(*address).or_default().deadline = Some(now + TIMEOUT);
        }
        round
    }
}
