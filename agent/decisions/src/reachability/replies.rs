//! Tracks whether replies arrive from any probed machine at all.

use onemac_core::time::Time;

/// Number of consecutive losses after which replies count as missing. A rate limit rarely causes that many.
const FALL: u32 = 5;
/// Number of consecutive replies, or of replies among the last 16 probes, after which they no longer do. A link that loses most
/// frames rarely passes that many.
const RISE: u32 = 4;
const RISE_SCATTERED: u32 = 8;

/// The results of the latest probes to all targets.
#[derive(Debug, Default)]
pub(super) struct Replies {
    /// The newest probe is in bit 0. A set bit is a lost probe.
    losses: u16,
    /// Since when replies have been missing, if they are.
    pub missing_since: Option<Time>,
}

impl Replies {
    /// Records the result of a probe.
    pub fn record(&mut self, now: Time, replied: bool) {
        self.losses = self.losses << 1 | u16::from(!replied);
        if self.losses.trailing_ones() >= FALL {
            (self.losses, self.missing_since) = (u16::MAX, self.missing_since.or(Some(now)));
        } else if self.losses.trailing_zeros() >= RISE || self.losses.count_zeros() >= RISE_SCATTERED {
            self.missing_since = None;
        }
    }

    /// Records the result of a burst. If a rate limit may have cut it short, it counts as a single probe.
    pub fn record_burst(&mut self, now: Time, probes: u32, replies: u32, may_be_limited: bool) {
        let probes = if may_be_limited && replies < probes { 1 } else { probes };
        (0..probes).rev().for_each(|probe| self.record(now, probe < replies));
    }
}
