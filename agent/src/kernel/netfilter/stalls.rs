//! Tells whether the agent's own nftables update has stalled the event loop.
//!
//! Most kernels cannot be preempted while they validate a transaction, so even a real-time thread
//! waits if it wakes up on the same CPU. To the core, that looks like a paused machine. The
//! difference is that the netfilter thread has used the missing time. With several CPUs, the event
//! loop may move to another one, so that only the lease's renewal waits.
//!
//! Linux 6.1 validates the rules of each service once for every port or range, whenever any program
//! adds a rule. According to their sources, so do the kernels of RHEL 9.3 to 9.6, while those of
//! RHEL 10.0 and Ubuntu 24.04 (6.8) validate them only when onemac's own table changes. A
//! validation that another program causes is reported as an ordinary stall.
//!
//! The worst case is relay mode with IPv4 and IPv6 VIPs. Each port then costs about two million CPU
//! instructions per protocol, which is 2 ms on a slow virtual machine, so that 100 ports with both
//! TCP and UDP take half of the default lease. Flooding takes a fraction of that time. A host
//! firewall adds about half to the cost of a director's `direct` services, and more for those with
//! both local and other servers.

use std::collections::VecDeque;
use std::time::Duration;

use onemac_config::Timing;
use onemac_core::time::Time;

/// Compares the gaps between the event loop's iterations with the netfilter thread's CPU time.
#[derive(Debug, Default)]
pub struct UpdateStalls {
    previous: Option<Sample>,
    /// One sample for each heartbeat of the last lease, oldest first.
    last_lease: VecDeque<Sample>,
    /// Until when the latest long gap explains a lost lease, if an update has caused it.
    explains_until: Option<Time>,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    at: Time,
    cpu_time: Duration,
}

impl UpdateStalls {
    /// Records that the event loop is running. `cpu_time` is the netfilter thread's total.
    pub fn sample(&mut self, now: Time, cpu_time: Duration, timing: &Timing) {
        let sample = Sample { at: now, cpu_time };
        self.remember(sample, timing);
        let Some(previous) = self.previous.replace(sample) else {
            return;
        };

        // An idle loop sleeps for up to a heartbeat, during which an update delays nothing.
        let gap = now.since(previous.at);
        if gap < timing.lease / 4 || gap <= timing.heartbeat * 3 / 2 {
            return;
        }

        let is_own = cpu_time.saturating_sub(previous.cpu_time) >= gap / 2;
        self.explains_until = is_own.then(|| now + timing.lease);
    }

    /// Whether an update has caused the latest stall, and that was less than a lease ago.
    pub fn is_recent(&self, now: Time) -> bool {
        self.explains_until.is_some_and(|until| now < until)
    }

    /// Whether the netfilter thread has run for at least half of the last lease.
    pub fn has_filled_lease(&self, timing: &Timing) -> bool {
        let (Some(first), Some(last)) = (self.last_lease.front(), self.previous) else {
            return false;
        };
        last.cpu_time.saturating_sub(first.cpu_time) >= timing.lease / 2
    }

    fn remember(&mut self, sample: Sample, timing: &Timing) {
        let age = |earlier: &Sample| sample.at.since(earlier.at);
        self.last_lease
            .retain(|earlier| age(earlier) <= timing.lease + timing.heartbeat);

        let latest = self.last_lease.back();
        if latest.is_none_or(|latest| age(latest) >= timing.heartbeat) {
            self.last_lease.push_back(sample);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Takes the time and the thread's total CPU time of each sample, in milliseconds.
    fn blames_update(samples: &[(u64, u64)]) -> bool {
        let timing = Timing::default();
        let mut stalls = UpdateStalls::default();
        let mut now = Time(0);
        for &(at_ms, cpu_ms) in samples {
            now = Time(0) + Duration::from_millis(at_ms);
            stalls.sample(now, Duration::from_millis(cpu_ms), &timing);
        }
        stalls.is_recent(now)
    }

    #[test]
    fn gap_filled_by_an_update_is_blamed_on_it() {
        assert!(blames_update(&[(0, 50), (1800, 1750), (1900, 1750)]));
    }

    #[test]
    fn pause_is_not_blamed_on_an_update() {
        assert!(!blames_update(&[(0, 5000), (1800, 5100)]));
    }

    #[test]
    fn pause_right_after_an_update_is_not_blamed_on_it() {
        assert!(!blames_update(&[(0, 0), (300, 300), (800, 300)]));
    }

    #[test]
    fn update_on_another_cpu_is_no_stall() {
        assert!(!blames_update(&[
            (0, 0),
            (100, 100),
            (200, 200),
            (300, 300)
        ]));
    }

    #[test]
    fn update_on_another_cpu_explains_a_failed_renewal_for_one_lease() {
        let timing = Timing::default();
        let mut stalls = UpdateStalls::default();
        let update = timing.lease;

        for beat in 0..20 {
            let elapsed = timing.heartbeat * beat;
            stalls.sample(Time(0) + elapsed, elapsed.min(update), &timing);
            let expected = (4..=13).contains(&beat);
            assert_eq!(stalls.has_filled_lease(&timing), expected, "{beat}");
        }
    }

    #[test]
    fn blame_ends_after_a_lease() {
        let idle = (4..=12).map(|beat| (beat * 100, 300));
        let samples: Vec<_> = [(0, 0), (300, 300)].into_iter().chain(idle).collect();
        assert!(!blames_update(&samples));
    }
}
