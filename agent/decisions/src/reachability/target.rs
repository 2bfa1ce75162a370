//! Probe statistics for a single machine.

use std::time::Duration;

use onemac_core::time::Time;

use super::PeerResult;

/// Number of losses among the last 8 probes at which a machine is considered failing.
const FAILING: u32 = 5;
/// Number of losses among the last 32 probes above which a machine becomes lossy, and above which it remains lossy.
const LOSSY: u32 = 8;
const STILL_LOSSY: u32 = 3;
/// Time within which every host notices that a router has failed or returned. Until then the hosts' results may differ.
const DETECTION_TIME: Duration = Duration::from_secs(3);
/// Time to wait for late replies before probes count as really lost.
const LATE_REPLIES: Duration = Duration::from_millis(500);
/// How long before a peer's last message a probe may have been lost to the same fault. A lossy link passes stray messages.
const SAME_FAULT: Duration = Duration::from_millis(400);
/// Age after which a reply is no longer evidence that the machine is up.
const STALE: Duration = Duration::from_secs(10);
/// Number of replies after which a burst tests again whether the machine rate-limits ARP.
const CALIBRATE_EVERY: u32 = 64;
/// Minimum time between a reply from a rate-limited machine and the next regular probe.
const BACKOFF: Duration = Duration::from_secs(3);

/// A router or a neighbour.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Target {
    /// Its MAC address, once it has replied.
    pub mac: Option<[u8; 6]>,
    /// When the outstanding regular probe times out.
    pub deadline: Option<Time>,
    pub last_reply: Option<Time>,
    /// When a probe was last counted as lost.
    pub last_loss: Option<Time>,
    /// When a reply last arrived that no probe was waiting for.
    pub late_reply: Option<Time>,
    /// Start of the period during which another host has continuously reported that this machine replies to it.
    replies_to_peer_since: Option<Time>,
    /// The last 32 probes, the newest in bit 0. A set bit is a lost probe.
    losses: u32,
    failing_since: Option<Time>,
    is_lossy: bool,
    /// When the current run of lost probes began.
    silent_since: Option<Time>,
    /// When it last stopped being dependable.
    undependable_since: Option<Time>,
    regular_replies: u32,
    /// Number of bursts still to be sent to test for a rate limit.
    calibrations: u8,
    /// When it was found to ignore bursts. If this is set, missing replies to a burst are not meaningful.
    rate_limited_since: Option<Time>,
    /// The last two times at which the peers began to miss this host's heartbeats, the latest first.
    missed_heartbeats: [Option<Time>; 2],
    /// Whether a burst should find out if frames to this machine are being lost as well.
    is_suspect: bool,
}

impl Target {
    /// Records the result of a regular probe.
    pub fn record_regular(&mut self, now: Time, replied: bool) {
        self.record(now, replied);
        if replied {
            self.calibrations = match self.regular_replies {
                // Common rate limits allow five packets at once, so a single burst would not trigger them.
                0 => 2,
                count => self.calibrations.max(count.is_multiple_of(CALIBRATE_EVERY).into()),
            };
            self.regular_replies = self.regular_replies.wrapping_add(1);
        }
    }

    /// Records the result of a burst. A self-check burst is not used for calibration, because the fault may be local.
    pub fn record_burst(&mut self, now: Time, probes: u32, replies: u32, for_self_check: bool) {
        let has_passed = probes - replies <= 1;
        self.is_suspect = false;
        if self.calibrations > 0 && !for_self_check {
            self.calibrations = if has_passed { self.calibrations - 1 } else { 0 };
            self.rate_limited_since = self.rate_limited_since.or(Some(now)).filter(|_| !has_passed);
        }
        // A single missing reply may still be on its way. It counts only if heartbeats are being lost too.
        let probes = if has_passed && !self.has_lost_heartbeats(now) { replies } else { probes };
        if has_passed || self.should_answer_bursts(now) {
            (0..probes).for_each(|probe| self.record(now, probe < replies));
        }
    }

    /// Records that the peers have begun to miss this host's heartbeats. Only the first two times in a series
    /// trigger a burst, and only to a machine that `is_probed` regularly.
    pub fn record_missed_heartbeats(&mut self, now: Time, is_probed: bool) {
        let [previous, earlier] = self.missed_heartbeats;
        self.is_suspect = is_probed
            && self.has_passed_calibration()
            && (self.is_suspect || earlier.is_none_or(|at| now.since(at) >= STALE));
        self.missed_heartbeats = [Some(now), previous];
    }

    /// Records the best result that another host reports for this machine.
    pub fn record_peer_result(&mut self, now: Time, result: PeerResult) {
        let counts = result == PeerResult::Replies
            || result == PeerResult::RateLimitedReplies && self.loses_heartbeats(now);
        self.replies_to_peer_since = self.replies_to_peer_since.or(Some(now)).filter(|_| counts);
    }

    fn record(&mut self, now: Time, replied: bool) {
        if replied {
            self.last_reply = Some(now);
        } else {
            self.last_loss = Some(now);
            if self.is_dependable() {
                self.undependable_since = Some(now);
            }
        }
        self.silent_since = self.silent_since.or(Some(now)).filter(|_| !replied);
        self.losses = self.losses << 1 | u32::from(!replied);
        if self.lost_of_last(8) >= FAILING {
            self.failing_since.get_or_insert(now);
        } else if self.lost_of_last(8) == 0 && self.failing_since.take().is_some() {
            // An outage that is over says nothing about the quality of the link. It may have looked like a rate limit, too.
            self.losses = 0;
            self.calibrations = self.rate_limited_since.is_some().into();
        }
        self.is_lossy = match self.is_lossy {
            true => self.losses.count_ones() > STILL_LOSSY,
            // A few long runs of losses indicate reboots rather than a lossy link.
            false => self.losses.count_ones() > LOSSY && runs(self.losses) > STILL_LOSSY,
        };
    }

    /// Whether it was replying to nearly every probe at `time`, which makes a missing reply since then significant. A
    /// router gets the benefit of the doubt until it has been probed.
    pub fn was_dependable_at(&self, time: Time, is_router: bool) -> bool {
        self.last_reply.map_or(is_router, |reply| time.since(reply) < STALE)
            && self.rate_limited_since.is_none_or(|since| since > time)
            && (self.is_dependable() || self.undependable_since > Some(time - SAME_FAULT))
    }

    /// Whether it had replied to its latest probe at `time`, and this host or a peer has found no rate limit.
    pub fn was_replying_at(&self, time: Time) -> bool {
        self.last_reply.is_some_and(|reply| time.since(reply) < STALE)
            && self.silent_since.is_none_or(|since| since > time - SAME_FAULT)
            && (self.has_passed_calibration() || self.replies_to_peer(time))
    }

    /// Whether it is known to be running and to reply to bursts. For a router, only results from other hosts count as
    /// evidence that it is running.
    pub fn should_reply(&self, is_router: bool) -> bool {
        let is_running = if is_router { self.replies_to_peer_since } else { self.last_reply }.is_some();
        is_running && self.rate_limited_since.is_none()
    }

    /// Whether it has replied to one of its last probes, or has not been probed yet.
    pub fn may_be_reachable(&self) -> bool {
        self.lost_of_last(2) < if self.mac.is_some() { 2 } else { 1 }
    }

    /// Whether it ignored a calibration burst. A link that fails during a calibration has the same effect.
    pub fn is_rate_limited(&self) -> bool {
        self.rate_limited_since.is_some()
    }

    /// Whether regular probes should pause, so that the kernel and other machines get their share of a rate limit.
    pub fn needs_backoff(&self, now: Time) -> bool {
        self.is_rate_limited()
            // If another host has found no limit, this host's link may be lossy, which must be detected quickly.
            && self.replies_to_peer_since.is_none()
            && self.failing_since.is_none()
            && self.last_reply.is_some_and(|reply| now.since(reply) < BACKOFF)
    }

    /// Whether it has replied to all calibration bursts.
    pub fn has_passed_calibration(&self) -> bool {
        self.regular_replies > 0 && self.calibrations == 0 && !self.is_rate_limited()
    }

    /// Whether it is neither failing nor lossy.
    pub fn is_reliable(&self) -> bool {
        (self.failing_since.is_none() || self.is_back()) && !self.is_lossy
    }

    /// Whether a burst is needed, for calibration or because new evidence contradicts the recorded state.
    pub fn wants_burst(&self, now: Time) -> bool {
        let has_changed = match self.failing_since {
            Some(_) => self.lost_of_last(1) == 0,
            None if self.is_lossy && !self.loses_heartbeats(now) => false,
            None => self.mac.is_some() && self.lost_of_last(1) == 1,
        };
        self.calibrations > 0 || self.is_suspect || has_changed && self.should_answer_bursts(now)
    }

    /// Whether probes from this host fail while the machine replies to another host.
    ///
    /// A machine that has never replied may just be ignoring this host's probes, so it counts only if `peers_miss_frames`.
    pub fn fails_only_here(&self, now: Time, peers_miss_frames: bool) -> bool {
        let has_lasted = self.failing_since.is_some_and(|since| now.since(since) >= DETECTION_TIME);
        // A router that goes down or comes up loses one contiguous run of probes. Scattered losses of probes or heartbeats
        // rule that out immediately.
        let is_scattered = runs(self.losses & 0xff) > 1 || self.loses_heartbeats(now);
        (self.mac.is_some() || peers_miss_frames)
            && self.loses_most_probes(now)
            && self.replies_to_peer(now)
            && (is_scattered || has_lasted)
    }

    /// Whether this machine is running but misses most probes, while the peers keep missing this host's heartbeats.
    pub fn confirms_lost_heartbeats(&self, now: Time) -> bool {
        self.loses_most_probes(now) && self.loses_heartbeats(now) && runs(self.losses & 0xffff) > 1
    }

    fn loses_most_probes(&self, now: Time) -> bool {
        // A handover over a link that delays frames would duplicate replies. The self-check deals with such a link.
        let is_delayed = self.late_reply.is_some_and(|at| now.since(at) < DETECTION_TIME * 2);
        // A lossy link passes a few probes in a row now and then, so they prove little while heartbeats are lost too.
        let may_be_luck =
            runs(self.losses) > 1 && self.missed_heartbeats[0].is_some_and(|at| now.since(at) < STALE);
        let seems_repaired = self.is_back() || self.lost_of_last(4) == 0 && !may_be_luck;
        !is_delayed
            && self.failing_since.is_some_and(|since| now.since(since) >= LATE_REPLIES)
            && (!seems_repaired || self.loses_heartbeats(now))
    }

    /// Returns the MAC address to send the next probe to.
    pub fn unicast(&self) -> Option<[u8; 6]> {
        self.mac.filter(|_| self.lost_of_last(1) == 0)
    }

    /// Whether probes that are lost in a burst count. If another host has had time to find a rate limit and has found none, our
    /// own finding was probably caused by a lossy link.
    fn should_answer_bursts(&self, now: Time) -> bool {
        !self.is_rate_limited() || self.replies_to_peer(now)
    }

    /// Whether a peer's report that it gets replies can be relied on. A new report needs confirmation by lost heartbeats, because
    /// the peer may be about to find a rate limit.
    fn replies_to_peer(&self, now: Time) -> bool {
        self.replies_to_peer_since
            .is_some_and(|since| now.since(since) >= DETECTION_TIME || self.loses_heartbeats(now))
    }

    /// Whether the peers have recently begun to miss this host's heartbeats, and a rate limit cannot explain lost probes.
    fn has_lost_heartbeats(&self, now: Time) -> bool {
        self.has_passed_calibration()
            && self.missed_heartbeats[0].is_some_and(|at| now.since(at) < DETECTION_TIME)
    }

    /// Whether the peers have repeatedly missed this host's heartbeats.
    fn loses_heartbeats(&self, now: Time) -> bool {
        self.missed_heartbeats[1].is_some_and(|at| now.since(at) < DETECTION_TIME)
    }

    fn is_dependable(&self) -> bool {
        self.lost_of_last(3) == 0 && self.losses.count_ones() <= 1 || self.is_back()
    }

    /// Whether it replies again after a single outage. The burst that would confirm this may have to wait for tokens.
    fn is_back(&self) -> bool {
        self.failing_since.is_some()
            && self.lost_of_last(1) == 0
            && runs(self.losses) == 1
            && self.has_passed_calibration()
    }

    fn lost_of_last(&self, probes: u32) -> u32 {
        (self.losses & ((1 << probes) - 1)).count_ones()
    }
}

/// Returns the number of runs of set bits.
fn runs(bits: u32) -> u32 {
    (bits & !(bits << 1)).count_ones()
}
