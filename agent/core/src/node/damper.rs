//! Holds down a host whose faults keep recurring, so that its clients are not moved back and forth.
//!
//! The faults are yielding, isolation, a delivery failure, and a lease that is lost through the
//! host's own pause or network. The hold-down counts from the end of the fault. After any of them,
//! a host is also held down for as long as it keeps losing probes to a router that replies reliably
//! to a serving peer. A router that limits ARP may lose the peer's probes too, and then only the
//! hold-down time applies.

use core::time::Duration;

use serde::Serialize;

use crate::health::MAX_HOLD_DOWN;
use crate::time::Time;

/// Hold-down time after the first repeated fault. It doubles with each further one.
const FIRST_HOLD_DOWN: Duration = Duration::from_secs(10);
/// A fault is a repeat if it comes within this time of the end of the previous hold-down.
const REPEAT_WINDOW: Duration = Duration::from_mins(1);

/// The recent faults of this host.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct Damper {
    /// When the latest fault was last seen.
    last_fault: Option<Time>,
    hold_down: Duration,
    /// Whether the host has had its share of the slices since then.
    has_returned: bool,
}

impl Damper {
    /// Records that a fault has begun or is still present.
    pub(super) fn record_fault(&mut self, now: Time) {
        if let Some(last) = self.last_fault.replace(now)
            && core::mem::take(&mut self.has_returned)
        {
            let is_repeat = now < last + self.hold_down + REPEAT_WINDOW;
            self.hold_down = if is_repeat {
                (self.hold_down * 2).clamp(FIRST_HOLD_DOWN, MAX_HOLD_DOWN)
            } else {
                Duration::ZERO
            };
        }
    }

    /// Records that the host is serving and has no fault.
    pub(super) fn record_service(&mut self, now: Time) {
        self.has_returned = self.last_fault.is_some() && !self.is_held_down(now);
    }

    /// Returns whether the host has had a fault, and has not had its share of the slices since.
    pub(super) fn is_recovering(&self) -> bool {
        self.last_fault.is_some() && !self.has_returned
    }

    pub(super) fn is_held_down(&self, now: Time) -> bool {
        self.last_fault
            .is_some_and(|last| now < last + self.hold_down)
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec::Vec;

    use super::*;

    /// Returns the hold-down times in seconds for faults that follow the given seconds of service.
    fn hold_downs(service_s: &[u64]) -> Vec<u64> {
        let (mut damper, mut now) = (Damper::default(), Time::default());
        let second = Duration::from_secs(1);
        let hold_down = |service_s: &u64| {
            damper.record_service(now);
            now = now + Duration::from_secs(*service_s);
            // A fault that lasts is recorded many times, and counts once.
            (0..3).for_each(|_| damper.record_fault(now));
            let began = now;
            while damper.is_held_down(now) {
                damper.record_service(now);
                now = now + second;
            }
            now.since(began).as_secs()
        };
        service_s.iter().map(hold_down).collect()
    }

    #[test]
    fn repeated_faults_double_the_hold_down_up_to_five_minutes() {
        assert_eq!(hold_downs(&[5; 8]), [0, 10, 20, 40, 80, 160, 300, 300]);
    }

    #[test]
    fn a_minute_of_service_clears_earlier_faults() {
        assert_eq!(hold_downs(&[5, 59, 59, 60, 5]), [0, 10, 20, 0, 10]);
    }
}
