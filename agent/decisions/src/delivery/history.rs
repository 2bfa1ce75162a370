//! Tracks which delivery probes from each host were received and which were missed.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;

use super::Probe;
use super::large_probes::LargeProbes;

/// Maximum number of probe packets that a host sends and receives per second, regardless of cluster
/// size.
const PER_SECOND: u32 = 20;
/// Minimum interval between a host's probes. Small clusters do not need to probe more often.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// How long probes from all hosts must be missing to count as a fault. The lease is used instead if
/// it is longer.
const SILENCE: Duration = Duration::from_millis(800);
/// Gap between ticks after which this host is considered to have stalled. Half the lease is used
/// instead if it is longer.
const STALL_THRESHOLD: Duration = Duration::from_millis(400);
/// Maximum number of probes counted as missed in one gap, such as after a host was suspended.
const GAP_MAX: u64 = 3;
/// Maximum number of a host's probes counted as lost in one gap. Longer gaps occur when the host
/// has stalled.
const LOST_AT_ONCE: u64 = 2;
/// Thresholds for lost probes among a host's last 32. A fault is raised above the first, and
/// cleared at or below the second.
const LOST: u32 = 7;
const LOST_RECOVERY_THRESHOLD: u32 = 3;
/// Thresholds for received probes among the last 32. Below the first, all probes are treated as
/// missing until the count reaches the second.
const TOO_FEW: u32 = 16;
const ENOUGH: u32 = 24;

/// The last probe received from a host.
#[derive(Clone, Copy, Debug)]
struct LastProbe {
    at: Time,
    incarnation: u64,
    sent_ms: u64,
    number: u32,
}

impl LastProbe {
    /// Returns how many probes were missed between this one and `next`, which has just arrived, or
    /// `None` if `next` was not sent later.
    ///
    /// The sender's clock is compared only with itself. A pause of either host can shift the two
    /// clocks against each other for good, so a delayed probe cannot be told from a punctual one.
    fn missed_before(&self, next: &Probe, interval: Duration) -> Option<u64> {
        let send_gap_ms = next.sent_ms.saturating_sub(self.sent_ms);
        if send_gap_ms == 0 {
            return None;
        }

        let interval_ms = interval.as_millis() as u64;
        let rounds = (send_gap_ms + interval_ms / 2) / interval_ms;
        let missed = rounds.saturating_sub(1).min(GAP_MAX);
        Some(self.sent_before(next.number).min(missed))
    }

    /// Returns how many probes were sent between this one and that with the number `next`. Elapsed
    /// time alone is not enough, because a busy or restarting agent sends no probes.
    fn sent_before(&self, next: u32) -> u64 {
        // Sequence numbers start over when the agent restarts.
        let last = if next > self.number { self.number } else { 0 };
        (next - last).saturating_sub(1).into()
    }
}

#[derive(Debug)]
struct HostHistory {
    /// Time since which the host has been alive and is expected to send probes.
    since: Time,
    last: PerVersion<Option<LastProbe>>,
    /// Bitmap of the last 32 probes across both IP versions. A bit is set if the probe arrived.
    arrivals: u32,
    /// Whether too many of them are missing.
    is_lossy: bool,
    large: PerVersion<LargeProbes>,
}

impl HostHistory {
    fn new(now: Time) -> Self {
        HostHistory {
            since: now,
            last: PerVersion::default(),
            arrivals: u32::MAX,
            is_lossy: false,
            large: PerVersion::default(),
        }
    }

    /// Records a probe that arrived after `missed` others were lost.
    fn record(&mut self, missed: u64) {
        self.arrivals = (self.arrivals << missed.min(LOST_AT_ONCE)) << 1 | 1;

        let tolerated = if self.is_lossy {
            LOST_RECOVERY_THRESHOLD
        } else {
            LOST
        };
        self.is_lossy = self.arrivals.count_zeros() > tolerated;
    }

    fn record_number(&mut self, version: IpVersion, number: u32) {
        let had_small_mtu = self.has_small_mtu();
        self.large.get_mut(version).record(number);

        // The repaired MTU explains the earlier losses, so they must not suggest a bad cable now.
        if had_small_mtu && !self.has_small_mtu() {
            self.arrivals = u32::MAX;
        }
    }

    fn has_small_mtu(&self) -> bool {
        self.large.v4.are_lost() || self.large.v6.are_lost()
    }
}

/// Location of intermittent probe loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// On the path to this host, regardless of the sender.
    Here,
    /// On the path from these hosts.
    From(Vec<String>),
}

/// Probe history for one IP version, aggregated over all hosts.
#[derive(Clone, Copy, Debug)]
struct AggregateHistory {
    newest: Option<Time>,
    /// Bitmap of the last 32 probes. A bit is set if the probe arrived.
    arrivals: u32,
    too_few: bool,
}

impl AggregateHistory {
    /// Records a probe that arrived after `missed` others were lost.
    fn record(&mut self, now: Time, missed: u64) {
        self.newest = Some(now);
        self.arrivals = (self.arrivals << missed) << 1 | 1;

        let required = if self.too_few { ENOUGH } else { TOO_FEW };
        self.too_few = self.arrivals.count_ones() < required;
    }
}

/// History of the probes that this host has received from other hosts.
#[derive(Debug)]
pub struct ProbeHistory {
    /// Interval between a host's probes.
    pub interval: Duration,
    lease: Duration,
    /// Time since which probes have been expected from at least one host.
    since: Time,
    /// Time of the last call to [`Self::set_live_hosts`].
    last_tick: Time,
    known: BTreeMap<String, HostHistory>,
    together: PerVersion<AggregateHistory>,
}

impl ProbeHistory {
    /// Creates the state for a cluster with the given number of hosts and of IP versions among its
    /// VIPs.
    pub fn new(now: Time, hosts: usize, versions: usize, lease: Duration) -> Self {
        let packets = (hosts * versions) as u32;
        let interval = (Duration::from_secs(1) * packets / PER_SECOND).max(INTERVAL_MIN);

        let together = AggregateHistory {
            newest: None,
            arrivals: u32::MAX,
            too_few: false,
        };
        let together = PerVersion {
            v4: together,
            v6: together,
        };

        ProbeHistory {
            interval,
            lease,
            since: now,
            last_tick: now,
            known: BTreeMap::new(),
            together,
        }
    }

    /// Updates the set of live hosts. This must be called regularly. A long gap between calls means
    /// that this host stalled, possibly along with its neighbours, so probes missed during the gap
    /// are not counted.
    pub fn set_live_hosts(&mut self, now: Time, alive: &[&str]) {
        let stalled_for = now.since(self.last_tick);
        self.last_tick = now;
        if stalled_for >= STALL_THRESHOLD.max(self.lease / 2) {
            self.shift_timestamps(stalled_for);
        }

        let is_unchanged = alive.len() == self.known.len()
            && alive.iter().all(|host| self.known.contains_key(*host));
        if is_unchanged && !alive.is_empty() {
            return;
        }

        let mut before = std::mem::take(&mut self.known);
        for host in alive {
            let history = before.remove(*host).unwrap_or(HostHistory::new(now));
            self.known.insert((*host).into(), history);
        }
        if self.known.is_empty() {
            self.since = now;
        }
    }

    /// Returns the names of the live hosts.
    pub fn live_hosts(&self) -> impl Iterator<Item = &str> {
        self.known.keys().map(String::as_str)
    }

    /// Shifts all timestamps forward by `by`.
    fn shift_timestamps(&mut self, by: Duration) {
        self.since = self.since + by;
        for version in IpVersion::BOTH {
            let together = self.together.get_mut(version);
            together.newest = together.newest.map(|at| at + by);
        }

        for known in self.known.values_mut() {
            known.since = known.since + by;
            for version in IpVersion::BOTH {
                if let Some(last) = known.last.get_mut(version) {
                    last.at = last.at + by;
                }
            }
        }
    }

    /// Records a probe. `incarnation` is the sender's incarnation according to its reports. Returns
    /// false if the probe is forged or stale.
    pub fn record(&mut self, now: Time, probe: &Probe, incarnation: Option<u64>) -> bool {
        if incarnation != Some(probe.incarnation) {
            return false;
        }
        let Some(known) = self.known.get_mut(&probe.host) else {
            return false;
        };

        let version = probe.ip_version();
        let last = known.last.get_mut(version);
        let missed = match last {
            Some(last) if last.incarnation == probe.incarnation => {
                last.missed_before(probe, self.interval)
            }
            _ => Some(0),
        };
        let Some(missed) = missed else {
            return false;
        };

        *last = Some(LastProbe {
            at: now,
            incarnation: probe.incarnation,
            sent_ms: probe.sent_ms,
            number: probe.number,
        });
        known.record_number(version, probe.number);
        known.record(missed);
        self.together.get_mut(version).record(now, missed);
        true
    }

    /// Returns the time since the last probe from `host`.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        let last = (*self.known.get(host)?.last.get(version))?;
        Some(now.since(last.at))
    }

    /// Returns the time of the last probe of an IP version, or the time at which this host started
    /// expecting probes if that is later.
    pub fn newest(&self, version: IpVersion) -> Time {
        self.together
            .get(version)
            .newest
            .unwrap_or_default()
            .max(self.since)
    }

    /// Returns how long all probes may be missing before it counts as a fault. Hosts that started
    /// together send their probes together, so a short interruption can cost a whole round.
    pub fn silence_timeout(&self) -> Duration {
        self.lease.max(SILENCE).max(self.interval * 9 / 4)
    }

    /// Returns whether all, or almost all, probes of an IP version are missing.
    pub fn all_missing(&self, now: Time, version: IpVersion) -> bool {
        let silent = now.since(self.newest(version)) >= self.silence_timeout();
        !self.known.is_empty() && (silent || self.together.get(version).too_few)
    }

    /// Returns where probes are being lost, if the loss is more than occasional.
    ///
    /// With a single peer, the probes cannot show at which end they are lost. `loses_router_probes`
    /// decides it then.
    ///
    /// A host that misses probes from all of several peers blames its own link, and otherwise that
    /// of the senders. In a pair that has no router to probe, each host names the other.
    pub fn loss(&self, loses_router_probes: bool) -> Option<Loss> {
        let lossy = self.known.iter().filter(|(_, known)| known.is_lossy);
        let lossy: Vec<String> = lossy.map(|(host, _)| host.clone()).collect();
        if lossy.is_empty() {
            return None;
        }

        let is_here = if self.known.len() > 1 {
            self.known
                .values()
                .all(|known| known.arrivals.count_zeros() > LOST_RECOVERY_THRESHOLD)
        } else {
            loses_router_probes
        };
        Some(if is_here {
            Loss::Here
        } else {
            Loss::From(lossy)
        })
    }

    /// Returns the live hosts of whose probes only the small ones arrive.
    pub fn hosts_behind_small_mtu(&self) -> Vec<String> {
        let affected = self.known.iter().filter(|(_, known)| known.has_small_mtu());
        affected.map(|(host, _)| host.clone()).collect()
    }

    /// Returns the live hosts whose probes are not arriving, for each IP version used by the VIPs.
    pub fn missing_hosts(
        &self,
        now: Time,
        versions: &[IpVersion],
    ) -> BTreeMap<String, PerVersion<bool>> {
        let timeout = self.silence_timeout().max(self.interval * 3);

        let mut unseen: BTreeMap<String, PerVersion<bool>> = BTreeMap::new();
        for version in versions {
            let all_missing = self.all_missing(now, *version);
            for (host, known) in &self.known {
                let last = known
                    .last
                    .get(*version)
                    .map_or(known.since, |last| last.at.max(known.since));
                if all_missing || now.since(last) >= timeout {
                    *unseen.entry(host.clone()).or_default().get_mut(*version) = true;
                }
            }
        }
        unseen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_millis(800);

    fn at(ms: u64) -> Time {
        Time::from_millis(10_000 + ms)
    }

    fn probe(host: &str, sent_ms: u64) -> Probe {
        Probe {
            host: host.into(),
            incarnation: 7,
            sent_ms,
            v6: false,
            // The numbers grow so fast that only the send times limit how many count as missed.
            number: sent_ms as u32,
            relay: None,
        }
    }

    fn three_hosts() -> ProbeHistory {
        let mut seen = ProbeHistory::new(at(0), 3, 2, LEASE);
        seen.set_live_hosts(at(0), &["b", "c"]);
        seen
    }

    #[test]
    fn probe_rate_is_bounded_for_any_cluster_size() {
        for hosts in [2, 3, 4, 16, 255] {
            for versions in [1, 2] {
                let interval = ProbeHistory::new(at(0), hosts, versions, LEASE).interval;
                let packets = (hosts * versions) as f64 / interval.as_secs_f64();
                assert!(packets <= 20.001, "{packets} a second with {hosts} hosts");
            }
        }
    }

    #[test]
    fn detects_missing_probes_per_host_and_overall() {
        let mut seen = three_hosts();
        let interval = seen.interval.as_millis() as u64;
        let mut now = 0;
        while now < 5000 {
            now += interval;
            assert!(seen.record(at(now), &probe("b", now), Some(7)));
        }
        let missed = |seen: &ProbeHistory, now| {
            let unseen = seen.missing_hosts(at(now), &[IpVersion::V4]);
            unseen.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(missed(&seen, now), ["c"], "it has never been heard");
        assert_eq!(missed(&seen, now + 799), ["c"]);
        assert_eq!(missed(&seen, now + 800), ["b", "c"]);
        assert!(!seen.all_missing(at(now + 799), IpVersion::V4));
        seen.set_live_hosts(at(now), &[]);
        assert!(missed(&seen, now + 5000).is_empty(), "no peer is alive");
    }

    #[test]
    fn ignores_probes_missed_during_local_stall() {
        let mut seen = three_hosts();
        let looks = |from: u64, to: u64| (from..=to).step_by(200);
        let missed =
            |seen: &ProbeHistory, now| !seen.missing_hosts(at(now), &[IpVersion::V4]).is_empty();
        for now in looks(200, 600) {
            seen.set_live_hosts(at(now), &["b", "c"]);
            assert!(!missed(&seen, now));
        }
        seen.set_live_hosts(at(3600), &["b", "c"]);
        assert!(
            !missed(&seen, 3600),
            "this host was stalled for three seconds"
        );
        seen.set_live_hosts(at(3800), &["b", "c"]);
        assert!(
            missed(&seen, 3800),
            "no probe arrived during 800 ms of running time"
        );
        seen.set_live_hosts(at(6800), &["b", "c"]);
        assert!(
            missed(&seen, 6800),
            "a second stall does not clear the finding"
        );
    }

    #[test]
    fn slow_ticks_with_long_lease_are_not_a_stall() {
        let mut seen = ProbeHistory::new(at(0), 3, 2, Duration::from_secs(5));
        (0..6).for_each(|second| seen.set_live_hosts(at(second * 1000), &["b", "c"]));
        assert!(seen.all_missing(at(5000), IpVersion::V4));
    }

    #[test]
    fn rejects_replayed_probes() {
        let mut seen = three_hosts();
        assert!(seen.record(at(0), &probe("b", 1000), Some(7)));
        assert!(
            !seen.record(at(10), &probe("b", 1000), Some(7)),
            "it is the same"
        );
        assert!(
            !seen.record(at(10), &probe("b", 900), Some(7)),
            "it is older"
        );
        assert!(
            !seen.record(at(10), &probe("b", 1300), Some(8)),
            "another incarnation"
        );
        assert!(
            !seen.record(at(10), &probe("x", 1300), Some(7)),
            "an unknown host"
        );
    }

    #[test]
    fn rejected_probes_do_not_move_the_replay_window() {
        let mut seen = three_hosts();
        assert!(seen.record(at(0), &probe("b", 1000), Some(7)));

        assert!(!seen.record(at(10), &probe("b", 9000), Some(8)));
        assert!(!seen.record(at(10), &probe("b", 800), Some(7)));
        assert_eq!(seen.newest(IpVersion::V4), at(0));

        assert!(!seen.record(at(20), &probe("b", 900), Some(7)));
        assert!(seen.record(at(20), &probe("b", 1200), Some(7)));
    }

    #[test]
    fn delayed_probe_counts_once() {
        let mut seen = three_hosts();
        assert!(seen.record(at(0), &probe("b", 1000), Some(7)));

        assert!(seen.record(at(60_000), &probe("b", 1300), Some(7)));
        assert!(!seen.record(at(60_300), &probe("b", 1300), Some(7)));
    }

    #[test]
    fn distinguishes_sender_loss_from_receiver_loss() {
        let mut seen = three_hosts();
        let interval = seen.interval.as_millis() as u64;
        let mut run = |numbers: std::ops::Range<u64>, lossy: &[&str]| {
            for n in numbers {
                for host in ["b", "c"] {
                    let comes = !lossy.contains(&host) || n % 4 != 0;
                    assert!(
                        !comes
                            || seen.record(at(n * interval), &probe(host, n * interval), Some(7))
                    );
                }
            }
            seen.loss(false)
        };
        assert_eq!(run(1..50, &["b"]), Some(Loss::From(vec!["b".into()])));
        assert_eq!(run(50..100, &["b", "c"]), Some(Loss::Here));
        assert_eq!(run(100..150, &[]), None);
    }

    #[test]
    fn router_probes_locate_the_loss_in_a_pair() {
        let mut seen = ProbeHistory::new(at(0), 2, 1, LEASE);
        seen.set_live_hosts(at(0), &["b"]);
        assert_eq!(seen.loss(true), None);
        let interval = seen.interval.as_millis() as u64;
        for n in (1..50).filter(|n| n % 4 != 0) {
            assert!(seen.record(at(n * interval), &probe("b", n * interval), Some(7)));
        }
        assert_eq!(seen.loss(false), Some(Loss::From(vec!["b".into()])));
        assert_eq!(seen.loss(true), Some(Loss::Here));
    }

    #[test]
    fn unsent_probes_do_not_count_as_lost() {
        // One probe arrives every third interval, with its sequence number given by `number`.
        let loss = |number: fn(u32) -> u32| {
            let mut seen = three_hosts();
            for n in 1..50 {
                let ms = u64::from(n) * 3 * seen.interval.as_millis() as u64;
                assert!(seen.record(
                    at(ms),
                    &Probe {
                        number: number(n),
                        ..probe("b", ms)
                    },
                    Some(7)
                ));
            }
            (seen.loss(false).is_some(), seen.together.v4.too_few)
        };
        assert_eq!(loss(|n| n), (false, false), "a slow agent");
        assert_eq!(
            loss(|n| n % 2 + 1),
            (false, false),
            "an agent that restarts again and again"
        );
        assert_eq!(loss(|n| n * 3), (true, true), "two of three are lost");
    }

    #[test]
    fn heavy_loss_counts_as_total_loss() {
        let mut seen = three_hosts();
        let interval = seen.interval.as_millis() as u64;
        let mut run = |from: u64, every: u64| {
            let numbers = (from..from + 60).filter(|n| n % every == 0);
            numbers.for_each(|n| {
                assert!(seen.record(at(n * interval), &probe("b", n * interval), Some(7)))
            });
            seen.all_missing(at((from + 57) * interval), IpVersion::V4)
        };
        assert!(!run(0, 1));
        assert!(
            !run(60, 2) && run(120, 3),
            "every second one is lost, then two of three"
        );
        assert!(!run(180, 1));
    }
}
