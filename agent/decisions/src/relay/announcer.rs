//! The schedule for gratuitous ARP and unsolicited neighbour advertisements.

use std::time::Duration;

use onemac_core::node::Node;
use onemac_core::report::HostState;
use onemac_core::time::Time;

use super::member_report;
use crate::arp_budget::{BACKGROUND, REPEATS};
use crate::configs::Configs;

/// When announcements are sent, counted from a change. They are repeated because one can be lost,
/// and because some routers ignore a second change within a second.
const ANNOUNCE_AFTER_MS: [u64; 6] = [0, 100, 1100, 2200, 4000, 8000];
/// The interval of the announcements that follow those with [`Refresh::Needed`].
///
/// With more than 30 IPv4 VIPs, a round takes longer than this, because refreshes may send only
/// three ARP frames a second.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Whether announcements continue after those of a change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Refresh {
    /// All hosts are in service.
    #[default]
    Unneeded,
    /// A neighbour that has missed the announcements may be sending to a host that is down, is
    /// stopped or has lost the network.
    Needed,
}

impl Refresh {
    pub(crate) fn of(node: &Node, configs: &Configs) -> Self {
        let is_in_service = |peer: &str| {
            member_report(node, peer)
                .is_some_and(|report| report.state != HostState::Joining && !report.no_delivery)
        };

        let hosts = configs.active().hosts.iter();
        let mut peers = hosts.filter(|host| host.name != configs.me.name);
        if peers.all(|peer| is_in_service(&peer.name)) {
            Refresh::Unneeded
        } else {
            Refresh::Needed
        }
    }
}

/// Why an announcement is due.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Announcement {
    /// It follows a change.
    #[default]
    Change,
    /// It is a periodic one.
    Refresh,
}

impl Announcement {
    /// Returns its limit in the [ARP budget](crate::arp_budget). The refreshes of many VIPs never
    /// pause, so they must leave room for other frames.
    pub(super) fn arp_limit(self) -> usize {
        match self {
            Announcement::Change => BACKGROUND,
            Announcement::Refresh => REPEATS,
        }
    }
}

/// The schedule of one sender.
///
/// It restarts on every change among the members, and not only when the receiver changes. Another
/// host may have considered itself the receiver for a moment, and neighbours follow whichever
/// announcement came last.
#[derive(Clone, Copy, Debug, Default)]
pub struct Announcer {
    changed: Option<Time>,
    sent: usize,
    last_sent_at: Time,
}

impl Announcer {
    /// Starts the schedule from the beginning.
    pub fn restart(&mut self, now: Time) {
        self.changed = Some(now);
        self.sent = 0;
    }

    /// Returns whether further announcements of a change will become due.
    pub fn is_running(&self) -> bool {
        self.changed.is_some() && self.sent < ANNOUNCE_AFTER_MS.len()
    }

    /// Returns the announcement that is due, if any, and counts it as sent.
    ///
    /// The schedule ends once all hosts are in service after the announcements of a change. A host
    /// that merely keeps its addresses in a later partition is then silent. Its refreshes would move
    /// the clients back and forth between it and the host that has taken over.
    pub fn poll(&mut self, now: Time, refresh: Refresh) -> Option<Announcement> {
        let changed = self.changed?;
        let (due_at, announcement) = match (ANNOUNCE_AFTER_MS.get(self.sent), refresh) {
            (Some(ms), _) => (changed + Duration::from_millis(*ms), Announcement::Change),
            (None, Refresh::Needed) => {
                (self.last_sent_at + REFRESH_INTERVAL, Announcement::Refresh)
            }
            (None, Refresh::Unneeded) => {
                self.changed = None;
                return None;
            }
        };
        if now < due_at {
            return None;
        }

        self.sent += 1;
        self.last_sent_at = now;
        Some(announcement)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn times_in_30_seconds(refresh: Refresh) -> Vec<u64> {
        let mut announcer = Announcer::default();
        assert_eq!(announcer.poll(Time::from_millis(0), refresh), None);

        announcer.restart(Time::from_millis(0));
        let is_due = |ms: &u64| announcer.poll(Time::from_millis(*ms), refresh).is_some();
        (0..30_000).step_by(100).filter(is_due).collect()
    }

    #[test]
    fn announcements_repeat_and_end() {
        assert_eq!(times_in_30_seconds(Refresh::Unneeded), ANNOUNCE_AFTER_MS);
    }

    #[test]
    fn refreshes_follow_the_announcements_of_a_change() {
        let expected = [&ANNOUNCE_AFTER_MS[..], &[18_000, 28_000]].concat();
        assert_eq!(times_in_30_seconds(Refresh::Needed), expected);
    }

    #[test]
    fn ended_schedule_is_not_refreshed() {
        let mut announcer = Announcer::default();
        announcer.restart(Time::from_millis(0));
        for second in 0..20 {
            announcer.poll(Time::from_millis(second * 1000), Refresh::Unneeded);
        }

        let later = Time::from_millis(60_000);
        assert_eq!(announcer.poll(later, Refresh::Needed), None);
    }
}
