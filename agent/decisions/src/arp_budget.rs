//! Limits the rate of ARP frames. A switch with dynamic ARP inspection shuts down a port that sends
//! too many, by default more than 15 in a second.
//!
//! An agent sends at most 10 in any second. Router probes have a share of their own, so that
//! nothing can delay them.
//!
//! Replies to other machines are not limited, and neither is the first announcement of each VIP
//! or floating address that changes hosts in relay mode. The agent cannot delay the kernel's
//! replies, so the routine traffic can reach 13 frames while a joining host repeats its request. The
//! budget makes the announcements take longer with more than four IPv4 VIPs, and the conflict check
//! at startup with more than five.

use std::collections::VecDeque;
use std::time::Duration;

use onemac_core::time::Time;

/// Slightly more than a second, because a frame leaves a moment after it has been counted.
const WINDOW: Duration = Duration::from_millis(1020);

/// Frames per second for the router probes.
pub const ROUTER_PROBES: usize = 4;
/// Frames per second for everything else, except one that is left for the kernel's reply to the
/// cluster's own test request.
pub const BACKGROUND: usize = 5;
/// A series with one frame for each VIP leaves room for the proofs, which the peers would miss
/// after a few seconds.
pub const SERIES: usize = BACKGROUND - 1;
/// Repeated announcements wait until fewer frames than this have been sent, which leaves room for
/// the replies to a joining host.
pub const REPEATS: usize = 3;

/// The frames that have been sent in the last second.
#[derive(Debug, Default)]
pub struct ArpBudget(VecDeque<Time>);

impl ArpBudget {
    /// Creates a budget of which nothing has been spent.
    pub const fn new() -> Self {
        ArpBudget(VecDeque::new())
    }

    /// Returns the earliest time at which a frame can be sent without exceeding `limit` frames per
    /// second.
    pub fn available_at(&self, limit: usize) -> Time {
        self.0
            .iter()
            .nth_back(limit - 1)
            .map_or(Time::default(), |at| *at + WINDOW)
    }

    /// Counts a frame and returns `true`, unless it would exceed `limit` frames per second.
    pub fn spend(&mut self, now: Time, limit: usize) -> bool {
        self.0.retain(|at| now < *at + WINDOW);

        let has_room = self.0.len() < limit;
        if has_room {
            self.0.push_back(now);
        }
        has_room
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_second_has_more_frames_than_the_limit() {
        let mut budget = ArpBudget::new();
        let spend = |ms: &u64| {
            let (now, available_at) = (Time::from_millis(*ms), budget.available_at(BACKGROUND));
            let is_sent = budget.spend(now, BACKGROUND);
            assert_eq!(is_sent, now >= available_at);
            is_sent
        };
        let sent: Vec<u64> = (900..5000).step_by(70).filter(spend).collect();
        assert!(
            sent.len() >= 4 * BACKGROUND
                && sent
                    .windows(BACKGROUND + 1)
                    .all(|it| it[BACKGROUND] - it[0] > 1000),
            "{sent:?}"
        );
    }
}
