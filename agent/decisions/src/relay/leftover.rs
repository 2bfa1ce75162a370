//! Watches the VIP traffic that still reaches a host after it has been drained or has left.

use std::time::Duration;

use onemac_core::time::Time;

/// Traffic that goes on for this long shows that a router has not followed the announcements.
const SWITCHOVER: Duration = Duration::from_secs(5);
/// How long that is reported after the last packet.
const REPORTED: Duration = Duration::from_secs(10);

/// The readings of the kernel's count of packets to relay.
#[derive(Debug)]
pub(super) struct LeftoverTraffic {
    since: Time,
    last_packet: Time,
    /// The last time at which packets may have arrived without being counted.
    uncounted: Time,
    packets: Option<u64>,
}

impl LeftoverTraffic {
    pub(super) fn new(now: Time) -> Self {
        LeftoverTraffic {
            since: now,
            last_packet: now,
            uncounted: now,
            packets: None,
        }
    }

    /// Records a reading. The count starts again when the rules are reinstalled.
    pub(super) fn record(&mut self, now: Time, packets: u64) {
        match self.packets.replace(packets) {
            None => self.uncounted = now,
            Some(before) if packets != before && packets > 0 => self.last_packet = now,
            Some(_) => {}
        }
    }

    /// Records that some slices still have connections here. The kernel does not count their
    /// packets.
    pub(super) fn record_connections(&mut self, now: Time) {
        self.uncounted = now;
    }

    pub(super) fn is_quiet_for(&self, now: Time, duration: Duration) -> bool {
        now.since(self.last_packet.max(self.uncounted)) >= duration
    }

    /// Returns whether a machine keeps sending to this host, although it has had time to switch to
    /// another.
    pub(super) fn persists(&self, now: Time) -> bool {
        self.last_packet.since(self.since) >= SWITCHOVER && now.since(self.last_packet) < REPORTED
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn at(second: u64) -> Time {
        Time::from_millis(second * 1000)
    }

    #[test]
    fn traffic_persists_only_after_the_switchover_time() {
        let mut traffic = LeftoverTraffic::new(at(0));
        let persists = (0..20).filter(|second| {
            traffic.record(at(*second), (*second).min(6));
            traffic.persists(at(*second))
        });
        assert_eq!(Vec::from_iter(persists), Vec::from_iter(5..16));
    }

    #[test]
    fn connections_delay_quiet_but_are_not_reported() {
        let mut traffic = LeftoverTraffic::new(at(0));
        traffic.record_connections(at(30));
        assert!(!traffic.is_quiet_for(at(30), SECOND) && !traffic.persists(at(30)));
        assert!(traffic.is_quiet_for(at(31), SECOND));
    }

    #[test]
    fn reset_of_the_counter_is_not_traffic() {
        let mut traffic = LeftoverTraffic::new(at(0));
        traffic.record(at(0), 100);
        traffic.record(at(30), 0);
        assert!(traffic.is_quiet_for(at(30), SECOND));
    }
}
