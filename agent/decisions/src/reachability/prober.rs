//! Schedules the probes of one IP version, one at a time.

use std::net::IpAddr;
use std::time::Duration;

use onemac_core::time::{Time, Timing};

use super::target::{History, Target};
use super::{Peers, Probe};
use crate::arp_budget::{ArpBudget, ROUTER_PROBES};

/// Interval between probes while nothing is in doubt.
const INTERVAL: Duration = Duration::from_secs(1);
/// Time after which a probe counts as lost, unless the result is urgent or the lease leaves time to
/// wait longer.
const TIMEOUT: Duration = Duration::from_millis(200);
/// Number of replies in a row that end a doubt.
const CONFIRMATIONS: u32 = 2;

/// A probe that is waiting for its reply.
#[derive(Clone, Copy, Debug)]
struct Outstanding {
    target: IpAddr,
    sent: Time,
    /// When to look for the reply next.
    poll_at: Time,
}

#[derive(Debug)]
pub(super) struct Prober {
    /// The timeout while the peers are unresponsive. Three of them must leave time to promise not
    /// to take over before the peers' leases expire.
    urgent_timeout: Duration,
    /// The routers, or else at most one client. Only the probes to the first one count in
    /// `history`. The others are probed in turn, for the status, and replace it if it stops
    /// replying.
    targets: Vec<Target>,
    probes_clients: bool,
    history: History,
    /// Whether any probe has been answered.
    has_answered: bool,
    /// Whether the agent has been stalled since the last reply.
    is_outdated: bool,
    /// Whether the silence of the target says nothing about this host.
    is_excused: bool,
    outstanding: Option<Outstanding>,
    /// When the next regular probe is due, and the number of those so far.
    next_regular: Time,
    rounds: usize,
    /// Number of probes to send without waiting for the interval.
    hurried: u32,
    /// Whether a frame from the silent target has already caused a probe.
    has_retried: bool,
    budget: ArpBudget,
}

impl Prober {
    pub fn new(Timing { heartbeat, lease }: Timing) -> Self {
        let urgent_timeout = (lease.saturating_sub(heartbeat * 5) / 2).max(heartbeat / 2) / 3;

        Prober {
            urgent_timeout: urgent_timeout.min(INTERVAL / 2),
            targets: Vec::new(),
            probes_clients: false,
            history: History::default(),
            has_answered: false,
            is_outdated: false,
            is_excused: false,
            outstanding: None,
            next_regular: Time::default(),
            rounds: 0,
            hurried: 0,
            has_retried: false,
            budget: ArpBudget::new(),
        }
    }

    /// Sets the routers, and whether to probe a client instead.
    pub fn set_routers(&mut self, routers: Vec<IpAddr>, probes_clients: bool) {
        let was_probing_clients = std::mem::replace(&mut self.probes_clients, probes_clients);
        if was_probing_clients && probes_clients {
            return;
        }

        self.targets
            .retain(|target| !was_probing_clients && routers.contains(&target.address));
        if self.targets.is_empty() {
            self.history = History::default();
            self.has_answered = false;
            self.is_excused = false;
            self.outstanding = None;
            self.next_regular = Time::default();
        }

        for router in routers {
            if self.target(router).is_none() {
                self.targets.push(Target::new(router, None));
            }
        }
    }

    /// Makes a client the target, unless there is a router or the current target replies.
    pub fn offer_client(&mut self, client: IpAddr, mac: [u8; 6]) {
        if self.probes_clients && !self.has_responsive_target() && self.target(client).is_none() {
            self.targets = vec![Target::new(client, Some(mac))];
            self.outstanding = None;
            self.has_retried = false;
        }
    }

    /// Returns whether a frame comes from a target. If so, and the target has been silent, it may
    /// have come back.
    pub fn handle_frame_from(&mut self, mac: [u8; 6]) -> bool {
        let is_target = self.is_target(mac);
        if is_target && self.history.is_silent() && !self.has_retried {
            self.has_retried = true;
            self.hurried = 1;
        }
        is_target
    }

    pub fn is_target(&self, mac: [u8; 6]) -> bool {
        self.targets.iter().any(|target| target.mac == Some(mac))
    }

    /// Returns whether a reply comes from a target.
    pub fn handle_reply(&mut self, address: IpAddr, mac: [u8; 6], peers: Peers) -> bool {
        let Some(index) = self.target(address) else {
            return false;
        };
        self.targets[index].mac = Some(mac);

        let answered = self.outstanding.take_if(|probe| probe.target == address);
        if answered.is_some() {
            self.record(index, true, peers);
        }
        true
    }

    /// Advances to `now`, and returns the probe to send. `needs_check` means that the peers have
    /// just given a reason for doubt.
    pub fn poll(&mut self, now: Time, peers: Peers, needs_check: bool) -> Option<Probe> {
        let timeout = if peers.unresponsive > 0 {
            self.urgent_timeout
        } else {
            TIMEOUT.max(self.urgent_timeout)
        };
        self.expire_probe(now, timeout, peers);

        if needs_check && !self.history.is_failing {
            self.hurried = CONFIRMATIONS;
        }
        self.update_excuse(peers);

        let is_due =
            self.outstanding.is_none() && self.next_deadline().is_some_and(|due| now >= due);
        let probe = if is_due { Some(self.send(now)) } else { None };
        self.schedule_reply_check(now, timeout);
        probe
    }

    /// Records the outstanding probe as lost if it has timed out.
    fn expire_probe(&mut self, now: Time, timeout: Duration, peers: Peers) {
        let lost = self
            .outstanding
            .take_if(|probe| now >= probe.sent + timeout);
        if let Some(index) = lost.and_then(|probe| self.target(probe.target)) {
            self.record(index, false, peers);
        }
    }

    /// Decides whether the target's silence is held against this host.
    fn update_excuse(&mut self, peers: Peers) {
        // A client may have left, and a router may be configured not to reply to this host.
        let is_expected_to_reply = self.has_answered && !self.probes_clients;
        let is_excusable = !is_expected_to_reply && self.history.is_silent() && !peers.miss_probes;
        self.is_excused = is_excusable && (self.is_excused || peers.are_steady);
    }

    fn schedule_reply_check(&mut self, now: Time, timeout: Duration) {
        let Some(probe) = &mut self.outstanding else {
            return;
        };

        // A reply does not wake the agent, so look for it early if another probe is to follow.
        let is_in_doubt = self.hurried > 0 || self.history.is_failing || !self.has_answered;
        let wait = if is_in_doubt {
            self.urgent_timeout.min(TIMEOUT / 4)
        } else {
            timeout
        };
        probe.poll_at = (now + wait).min(probe.sent + timeout);
    }

    pub fn next_deadline(&self) -> Option<Time> {
        if self.targets.is_empty() {
            return None;
        }
        if let Some(probe) = self.outstanding {
            return Some(probe.poll_at);
        }

        let earliest = self.budget.available_at(ROUTER_PROBES);
        if self.hurried > 0 {
            Some(earliest)
        } else {
            Some(earliest.max(self.next_regular))
        }
    }

    /// Returns whether the probes are answered, or `None` if that is unknown.
    pub fn result(&self) -> Option<bool> {
        let is_known = if self.history.is_failing {
            !self.is_excused
        } else {
            self.has_answered && !self.is_outdated
        };
        is_known.then_some(!self.history.is_failing)
    }

    pub fn is_doubtful(&self) -> bool {
        self.history.is_doubtful()
    }

    pub fn has_lost_latest_probe(&self) -> bool {
        self.history.lost_of_last(1) > 0
    }

    pub fn is_loss_free(&self) -> bool {
        self.has_answered && self.history.is_loss_free()
    }

    pub fn is_improving(&self) -> bool {
        self.history.is_failing && self.history.lost_of_last(1) == 0
    }

    pub fn has_partial_loss(&self) -> bool {
        self.history.has_partial_loss()
    }

    /// Probes again at once. The reply to an outstanding probe may have been dropped during the
    /// stall.
    pub fn handle_stall(&mut self) {
        self.is_outdated = true;
        self.outstanding = None;
        self.hurried = self.hurried.max(1);
    }

    pub fn router_states(&self) -> impl Iterator<Item = (IpAddr, bool)> {
        let routers = self
            .targets
            .iter()
            .filter(|target| !self.probes_clients && target.mac.is_some());
        routers.map(|router| (router.address, router.is_reliable()))
    }

    /// Returns whether a router is being probed, and has not replied once.
    pub fn has_never_heard(&self, router: IpAddr) -> bool {
        self.target(router)
            .is_some_and(|index| self.targets[index].mac.is_none())
    }

    pub fn probes_clients(&self) -> bool {
        self.probes_clients
    }

    pub fn has_responsive_target(&self) -> bool {
        self.targets.iter().any(Target::is_responsive)
    }

    fn send(&mut self, now: Time) -> Probe {
        let target = self.take_next_target();

        self.next_regular = now + INTERVAL;
        self.budget.spend(now, ROUTER_PROBES);
        self.outstanding = Some(Outstanding {
            target: target.address,
            sent: now,
            poll_at: now,
        });

        let mac = if target.is_responsive() {
            target.mac
        } else {
            None
        };
        Probe {
            target: target.address,
            mac,
        }
    }

    /// Hurried probes go to the first target, and regular ones to each target in turn.
    fn take_next_target(&mut self) -> Target {
        if self.hurried > 0 {
            self.hurried -= 1;
            return self.targets[0];
        }

        let index = self.rounds % self.targets.len();
        self.rounds += 1;
        self.targets[index]
    }

    fn record(&mut self, index: usize, is_answered: bool, peers: Peers) {
        self.targets[index].record(is_answered);
        if index == 0 {
            self.record_for_first_target(is_answered, peers);
        }

        if let Some(responsive) = self.targets.iter().position(Target::is_responsive) {
            self.targets.swap(0, responsive);
        }
    }

    /// Records a result that counts for this host, and decides how many probes follow at once.
    fn record_for_first_target(&mut self, is_answered: bool, peers: Peers) {
        let before = self.history;
        self.history.record(is_answered, peers.is_unacknowledged);
        let is_failing = self.history.is_failing;
        if !is_answered {
            // Following up every loss can keep a router's rate limit exhausted. A host that waits
            // for the loss to end would then wait for ever.
            let awaits_end_of_loss =
                peers.is_held_down && peers.unresponsive == 0 && !self.targets[0].is_reliable();
            self.hurried = if is_failing || awaits_end_of_loss {
                0
            } else {
                CONFIRMATIONS
            };
            return;
        }

        self.is_outdated = false;
        self.has_answered = true;
        self.has_retried = false;

        // Scattered replies are not followed up, which would exhaust a router's rate limit.
        if is_failing && before.is_silent() {
            self.hurried = ROUTER_PROBES as u32 - 1;
        } else if before.is_failing && !is_failing {
            self.hurried = 0;
        }
    }

    fn target(&self, address: IpAddr) -> Option<usize> {
        self.targets
            .iter()
            .position(|target| target.address == address)
    }
}
