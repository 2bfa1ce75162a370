//! Detects one-way loss of heartbeats.
//!
//! Heartbeats alone do not show which end of a link is losing them. [`crate::reachability`] decides that with the router's
//! help.

use onemac_core::report::Stamp;
use onemac_core::time::{Time, Timing};

use super::Exchange;
use super::heartbeat::Missing;
use super::peer::Peer;
use crate::reachability::LOSSY_PEER_TIMEOUT;

/// Number of gaps after which reception counts as intermittent. A single gap is an outage that has ended.
const INTERMITTENT_GAPS: u8 = 2;

/// How regularly a peer's heartbeats arrive.
#[derive(Clone, Copy, Debug, Default)]
pub struct Reception {
    /// Arrival time and stamp of the latest heartbeat.
    latest: Option<(Time, Stamp)>,
    /// When the last gap ended.
    since: Time,
    /// Number of gaps caused by one-way loss since reception was last steady.
    gaps: u8,
}

impl Reception {
    /// Records a new heartbeat, and which of our messages it reports as missing.
    pub fn record(&mut self, now: Time, stamp: Stamp, missing: Option<Missing>, timing: &Timing) {
        let (at, previous) = self.latest.replace((now, stamp)).unwrap_or_default();
        if now.since(at) >= timing.silence_timeout() {
            // A peer that was stalled or down has sent nothing in the meantime.
            let known = if previous.incarnation == stamp.incarnation { previous.seq } else { 0 };
            let were_lost = stamp.seq.saturating_sub(known) > 2;
            let hears_us = matches!(missing, None | Some(Missing::Frames | Missing::Body));
            self.gaps = match missing {
                Some(Missing::Everything) => 0,
                _ => self.gaps.saturating_add((were_lost && hears_us).into()),
            };
            self.since = now;
        } else if self.is_steady(now, timing) {
            self.gaps = 0;
        }
    }

    fn is_steady(&self, now: Time, timing: &Timing) -> bool {
        self.latest.is_some_and(|(at, _)| {
            now.since(at) < timing.silence_timeout() && at.since(self.since) >= timing.expiry() * 2
        })
    }

    /// Returns whether the peer hears us, but is heard only now and then.
    pub fn is_intermittent(&self, now: Time) -> bool {
        self.gaps >= INTERMITTENT_GAPS
            && self.latest.is_some_and(|(at, _)| now.since(at) < LOSSY_PEER_TIMEOUT)
    }
}

impl Exchange {
    /// Returns whether the heartbeats of at least one peer are arriving.
    pub(crate) fn hears_any_peer(&self, now: Time) -> bool {
        self.peers.values().any(|peer| peer.proven && self.is_recent(now, peer.last_received()))
    }

    /// Returns whether a peer that hears this host is heard only now and then, and no peer is heard steadily.
    pub(crate) fn hears_peers_intermittently(&self, now: Time) -> bool {
        let peers = || self.others.iter().filter_map(|host| self.peers.get(host)).filter(|peer| peer.proven);
        peers().any(|peer| peer.reception.is_intermittent(now))
            && !peers().any(|peer| peer.reception.is_steady(now, &self.timing))
    }

    /// Returns whether this peer hears this host, but is heard only now and then.
    pub(crate) fn hears_intermittently(&self, now: Time, host: &str) -> bool {
        self.peers.get(host).is_some_and(|peer| peer.proven && peer.reception.is_intermittent(now))
    }

    /// Returns whether more than a quarter of the running peers were missing this host's frames when it sent its last
    /// heartbeat, although its other messages reached them.
    pub(crate) fn peers_miss_frames(&self) -> bool {
        self.peers_miss_frames
    }

    pub(super) fn detect_missed_frames(&mut self, now: Time) {
        let running =
            || self.peers.values().filter(|it| it.proven && self.is_recent(now, it.last_received()));
        let misses =
            |peer: &&Peer| matches!(peer.missing_from(self.tag), Some(Missing::Frames | Missing::Direct));
        self.peers_miss_frames = running().filter(misses).count() * 4 > running().count();
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TIMING: Timing =
        Timing { heartbeat: Duration::from_millis(100), lease: Duration::from_millis(800) };

    /// Returns whether reception is intermittent at `ms`, after heartbeats with these times and sequence numbers.
    fn is_intermittent(heartbeats: &[(u64, u64)], missing: Option<Missing>, ms: u64) -> bool {
        let mut reception = Reception::default();
        for &(at, seq) in heartbeats {
            reception.record(Time::from_millis(at), Stamp { incarnation: 1, seq }, missing, &TIMING);
        }
        reception.is_intermittent(Time::from_millis(ms))
    }

    const TWO_GAPS: [(u64, u64); 3] = [(1000, 1), (2000, 11), (3000, 21)];

    #[test]
    fn second_gap_makes_reception_intermittent() {
        assert!(!is_intermittent(&TWO_GAPS[..2], None, 3000));
        assert!(is_intermittent(&TWO_GAPS, None, 3000));
    }

    #[test]
    fn stalls_of_the_peer_do_not_count() {
        assert!(!is_intermittent(&[(1000, 1), (2000, 2), (3000, 3)], None, 3000));
    }

    #[test]
    fn peer_that_cannot_hear_us_does_not_count() {
        assert!(!is_intermittent(&TWO_GAPS, Some(Missing::Everything), 3000));
    }

    #[test]
    fn gaps_are_forgotten_after_silence_or_steady_reception() {
        assert!(!is_intermittent(&TWO_GAPS, None, 23_000));
        let steady: Vec<_> = TWO_GAPS.into_iter().chain((1..=20).map(|n| (3000 + n * 100, 21 + n))).collect();
        assert!(!is_intermittent(&steady, None, 5000));
    }
}
