//! Decides whether a host whose peers do not acknowledge it is the faulty one.
//!
//! A missing reply alone never keeps a host from serving, because the router may have failed together with the peer. After a failed
//! burst the host stays out of service only while no client reaches it, or while a peer that can serve may be running.

use std::net::IpAddr;
use std::time::Duration;

use onemac_core::time::{Time, Timing};

use super::PASS;

/// Time for which a host that loses most incoming frames assumes that a silent peer is still running.
pub const LOSSY_PEER_TIMEOUT: Duration = Duration::from_secs(20);

/// The peers that may be running and do not acknowledge this host in time.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnresponsivePeers {
    /// Number of these peers that were heard from within the last two expiry periods.
    pub recent: usize,
    /// When this host last heard from one of these peers whose own self-check has not failed.
    pub last_heard: Option<Time>,
    /// Whether one of these peers has reported a rate-limited router.
    pub reports_rate_limit: bool,
    /// Whether this host is serving.
    pub is_serving: bool,
}

/// A received frame that provides evidence about this host's network path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Traffic {
    /// An IP packet to the cluster MAC from a client beyond a router.
    Routed,
    /// An IP packet to the cluster MAC, or a neighbour solicitation for a VIP, from the neighbour with this MAC address.
    Local([u8; 6]),
    /// An ARP request for a VIP from the neighbour with this MAC address.
    Arp([u8; 6]),
    /// An unsolicited ARP reply, which only a serving agent sends, from an unresponsive peer.
    PeerArp,
}

/// The machine that is most likely to reply to a probe.
#[derive(Clone, Copy, Debug)]
pub(super) struct Witness {
    pub address: IpAddr,
    /// Whether it was replying to nearly every probe when the peers were last heard.
    pub was_dependable: bool,
    /// Whether it had replied to its latest probe at that time, whatever happened to earlier ones.
    pub was_replying: bool,
    /// Whether there is other evidence that it replies to a host with a working link.
    pub should_reply: bool,
    /// Whether it is known to have no rate limit.
    pub answers_bursts: bool,
}

/// The evidence collected since the peers stopped acknowledging this host.
#[derive(Debug, Default)]
pub(super) struct SelfCheck {
    peers: UnresponsivePeers,
    /// When the last peer became unresponsive.
    since: Time,
    /// When the peers became responsive again.
    suspended: Option<Time>,
    /// The target of the bursts.
    witness: Option<Witness>,
    wants_burst: bool,
    /// Result of the last burst.
    passed: Option<bool>,
    /// Number of consecutive regular probes that received a reply.
    regular_replies: u32,
    has_clients: bool,
    receives_ip: bool,
    hears_peer_by_arp: bool,
    /// Whether inbound frames appear to be getting lost, because only some of a machine's frames arrive.
    is_lossy: bool,
}

impl SelfCheck {
    /// Updates the state of the peers and the best machine to probe. Restarts the check when another peer becomes
    /// unresponsive.
    pub fn update(&mut self, now: Time, peers: UnresponsivePeers, best: Option<Witness>, timing: &Timing) {
        if self.suspended.take().is_some() {
            // A stray acknowledgement does not clear a failure, because the next burst may have to wait for tokens.
            let stays_failed = self.has_failed() && !peers.is_serving;
            (self.passed, self.wants_burst) = (stays_failed.then_some(false), true);
        }
        let has_news = peers.recent > self.peers.recent && !self.has_failed() && !self.is_lossy;
        if has_news || self.witness.is_none() && best.is_some() {
            let witness = best.map(|it| match peers.recent {
                0 => Witness { was_dependable: false, was_replying: false, ..it },
                _ => it,
            });
            *self = SelfCheck { since: now, witness, wants_burst: best.is_some(), ..SelfCheck::default() };
        } else if let Some((before, heard)) = self.peers.last_heard.zip(peers.last_heard) {
            self.is_lossy |= self.passed == Some(false) && heard.since(before) > timing.silence_timeout();
        }
        if let Some((witness, best)) = self.witness.as_mut().zip(best) {
            witness.should_reply = best.should_reply;
        }
        self.peers = peers;
        // A rate-limited router never passes a burst, but replies to every regular probe. A lossy link does not.
        if self.regular_replies >= 3 && self.is_peer_silent_for(now, timing.expiry() * 2) {
            self.record_burst_result(true);
        }
    }

    /// Records that the peers are responsive, and returns whether the check is over. A host that loses most frames
    /// still receives an occasional acknowledgement in time, so a failed check is kept for a while.
    pub fn suspend(&mut self, now: Time, timing: &Timing) -> bool {
        self.is_lossy |= self.has_failed();
        let since = *self.suspended.get_or_insert(now);
        !self.is_lossy || now.since(since) >= timing.expiry() * 2
    }

    /// Records a reply. A reply to a regular probe triggers another burst, unless the last burst passed.
    pub fn record_reply(&mut self, address: IpAddr, is_regular: bool) {
        self.receives_ip |= address.is_ipv6();
        if !is_regular || self.passed == Some(true) {
            return;
        }
        self.witness.iter_mut().for_each(|witness| witness.address = address);
        (self.regular_replies, self.wants_burst) = (self.regular_replies + 1, true);
        // A rate-limited router never passes a burst, and there is no sign of a peer that could do better.
        let may_be_limited = self.witness.is_none_or(|witness| !witness.answers_bursts);
        if may_be_limited && self.regular_replies >= 2 && !self.has_heard_peer() {
            self.record_burst_result(true);
        }
    }

    /// Records a lost regular probe. This triggers another burst only while an unresponsive peer may be serving.
    pub fn record_loss(&mut self, address: IpAddr) {
        if self.witness.is_some_and(|witness| witness.address == address) {
            self.regular_replies = 0;
            self.wants_burst |= self.passed == Some(true) && self.has_heard_peer() && self.peers.recent > 0;
        }
    }

    /// Records a received frame, and whether it came from or through a probed machine whose replies are missing.
    pub fn observe(&mut self, traffic: Traffic, is_from_target: bool) {
        match traffic {
            Traffic::Routed | Traffic::Local(_) => (self.has_clients, self.receives_ip) = (true, true),
            Traffic::Arp(_) => self.has_clients = true,
            Traffic::PeerArp => self.hears_peer_by_arp |= !self.has_heard_peer(),
        }
        // That machine is running, so its replies should arrive too. It may also have just come back.
        if is_from_target && self.passed != Some(true) && !std::mem::replace(&mut self.is_lossy, true) {
            self.wants_burst = true;
        }
    }

    /// Returns the target for a burst, if one should be sent now.
    pub fn wanted_burst(&self) -> Option<IpAddr> {
        self.witness.filter(|_| self.wants_burst).map(|witness| witness.address)
    }

    /// Records the number of replies to a burst.
    pub fn record_burst(&mut self, replies: u32) {
        // Earlier faults of this host's own link make a machine look lossy. Loss does not explain complete silence, though.
        if let Some(witness) = &mut self.witness {
            witness.was_dependable |= std::mem::take(&mut witness.was_replying) && replies == 0;
        }
        self.record_burst_result(replies >= PASS);
    }

    fn record_burst_result(&mut self, passed: bool) {
        (self.passed, self.wants_burst) = (Some(passed), false);
        self.is_lossy &= !passed;
    }

    /// Whether client frames could change the verdict.
    pub fn wants_traffic(&self) -> bool {
        match self.passed {
            Some(true) => self.hears_peer_by_arp && !self.receives_ip,
            _ => !self.peers.is_serving || self.wants_burst || self.has_failed() && !self.is_lossy,
        }
    }

    /// Whether expected replies are missing.
    pub fn has_failed(&self) -> bool {
        let is_evidence = |it: Witness| it.was_dependable || it.should_reply && self.has_heard_peer();
        self.passed == Some(false) && self.witness.is_some_and(is_evidence)
    }

    /// Whether this host's network path works well enough to serve; `None` if that is unknown.
    pub fn verdict(&self, now: Time, timing: &Timing) -> Option<bool> {
        let peer_is_silent_for = |time| self.is_peer_silent_for(now, time);
        if self.suspended.is_some() {
            None
        } else if self.passed == Some(true) {
            // A port filter may pass ARP and nothing else.
            Some(self.receives_ip || !self.hears_peer_by_arp)
        } else if self.has_failed() {
            let patience = if self.is_lossy { LOSSY_PEER_TIMEOUT } else { timing.expiry() };
            Some(self.has_clients && peer_is_silent_for(patience))
        } else {
            (self.has_clients && !self.wants_burst && peer_is_silent_for(timing.expiry() * 2)).then_some(true)
        }
    }

    fn is_peer_silent_for(&self, now: Time, time: Duration) -> bool {
        self.peers.last_heard.is_none_or(|heard| now.since(heard) >= time)
    }

    fn has_heard_peer(&self) -> bool {
        self.peers.last_heard > Some(self.since)
    }
}
