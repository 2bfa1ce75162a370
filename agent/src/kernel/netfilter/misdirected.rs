//! Decides when VIP traffic that is sent to this host's own MAC address deserves a warning.
//!
//! Such traffic is normal after a cutover from keepalived, until the router has received the
//! gratuitous ARP.

use std::time::Duration;

use onemac_core::time::Time;
use onemac_rules::MacAddr;

/// Time after the first lease in which the VIPs are announced and routers learn the cluster MAC.
const ANNOUNCING: Duration = Duration::from_secs(3);
/// Time after which packets count even though this host has never served.
const JOINING: Duration = Duration::from_secs(30);
/// Time without a packet after which the warning ends.
const QUIET: Duration = Duration::from_secs(3);
/// A warning that returns within this time has a slow sender, and lasts for as long as the kernel
/// lists that sender.
const RELAPSE: Duration = Duration::from_mins(1);

pub(super) struct MisdirectedTraffic {
    /// Packets before this time are ignored.
    counts_from: Time,
    has_served: bool,
    /// When the last warning ended.
    ended: Option<Time>,
    /// While the warning is active, the time without a packet that ends it.
    quiet: Option<Duration>,
}

impl MisdirectedTraffic {
    pub(super) fn new(now: Time) -> Self {
        MisdirectedTraffic {
            counts_from: now + JOINING,
            has_served: false,
            ended: None,
            quiet: None,
        }
    }

    /// Returns the sender to warn about. `senders` has the time since each one's last packet.
    pub(super) fn update(
        &mut self,
        now: Time,
        has_lease: bool,
        senders: &[(MacAddr, Duration)],
    ) -> Option<MacAddr> {
        if has_lease && !self.has_served {
            self.has_served = true;
            self.counts_from = now + ANNOUNCING;
        }

        let is_relapse = self.ended.is_some_and(|at| now.since(at) < RELAPSE);
        let quiet = match self.quiet {
            Some(quiet) => quiet,
            None if is_relapse => Duration::MAX,
            None => QUIET,
        };

        let max_age = quiet.min(now.since(self.counts_from));
        if let Some((sender, _)) = senders.iter().find(|(_, age)| *age < max_age) {
            self.quiet = Some(quiet);
            return Some(*sender);
        }

        let was_warning = self.quiet.take().is_some();
        if was_warning {
            self.ended = Some(now);
            self.counts_from = self.counts_from.max(now);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds of the first minute in which there is a warning.
    fn warned(serves_from: u64, sends: impl Fn(u64) -> bool) -> Vec<u64> {
        let mut traffic = MisdirectedTraffic::new(Time::default());
        let warns = |second: &u64| {
            let age = (0..10).find(|age| second.checked_sub(*age).is_some_and(&sends));
            let senders =
                Vec::from_iter(age.map(|age| (MacAddr([2; 6]), Duration::from_secs(age))));
            traffic
                .update(
                    Time::from_millis(second * 1000),
                    *second >= serves_from,
                    &senders,
                )
                .is_some()
        };
        (0..60).filter(warns).collect()
    }

    #[test]
    fn cutover_causes_no_warning() {
        assert!(warned(8, |second| second <= 10).is_empty());
    }

    #[test]
    fn router_that_ignores_the_announcement_is_reported_until_it_stops() {
        assert_eq!(warned(8, |second| second <= 20), Vec::from_iter(12..23));
    }

    #[test]
    fn host_that_never_serves_warns_too() {
        assert_eq!(warned(99, |_| true), Vec::from_iter(31..60));
    }

    #[test]
    fn slow_sender_does_not_make_the_warning_flap() {
        assert_eq!(
            warned(0, |second| second % 8 == 0),
            Vec::from_iter((8..11).chain(16..60))
        );
    }
}
