//! Delivery probes received from each host, and those missed. Pure: the time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::sight::{IpVersion, PerVersion};
use onemac_core::time::Time;

use crate::gossip::probe::Probe;

/// Limit of probe packets that a host sends and receives in a second, in a cluster of any size.
const PER_SECOND: u32 = 20;
/// Least interval of a host's probes; a small cluster needs no shorter one.
const INTERVAL_MIN: Duration = Duration::from_millis(200);
/// Time without any host's probe that counts as a fault; a lease, if that is longer.
const SILENCE: Duration = Duration::from_millis(800);
/// Time without a turn after which this host counts as having stood still; half a lease, if that is longer.
const STOOD: Duration = Duration::from_millis(400);
/// Time by which a probe may take longer than the last one of its sender, in milliseconds.
const LATE_MS: u64 = 2000;
/// Limit of probes that count as missed at once, after a host was stopped.
const GAP_MAX: u64 = 3;
/// Limit of a host's probes that count as lost at once: more are missing after it has stood still.
const LOST_AT_ONCE: u64 = 2;
/// Lost probes among the last 32 of a host that are no fault, and those up to which a fault is over.
const LOST: u32 = 7;
const LOST_STILL: u32 = 3;
/// Received probes among the last 32 below which all count as missing, and from which they count as received again.
const TOO_FEW: u32 = 16;
const ENOUGH: u32 = 24;

/// Last probe of a host.
#[derive(Clone, Copy, Debug)]
struct Last {
    at: Time,
    incarnation: u64,
    sent_ms: u64,
    number: Option<u32>,
}

impl Last {
    /// Returns how many probes were sent between this one and `next`, if their numbers tell. The time alone does not: an agent
    /// that is busy or restarts sends none.
    fn sent_before(&self, next: &Probe) -> Option<u64> {
        let (last, next) = (self.number?, next.number?);
        // A restarted agent counts anew.
        let last = if next > last { last } else { 0 };
        Some((next - last).saturating_sub(1).into())
    }
}

#[derive(Debug)]
struct Known {
    /// Time since which the host lives and its probes are expected.
    since: Time,
    last: PerVersion<Option<Last>>,
    /// The last 32 probes, of both IP versions: a bit each, set if the probe came.
    came: u32,
    /// Whether too many of them are missing.
    is_lossy: bool,
}

/// Place where probes get lost now and then.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Loss {
    /// On their way to this host, whoever sends them.
    Here,
    /// On their way from these hosts.
    From(Vec<String>),
}

/// Probes of one IP version from all hosts together.
#[derive(Clone, Copy, Debug)]
struct Together {
    newest: Option<Time>,
    /// The last 32 probes: a bit each, set if the probe came.
    came: u32,
    too_few: bool,
}

/// Probes that a host has received from the others.
#[derive(Debug)]
pub struct Seen {
    /// Interval of a host's probes.
    pub interval: Duration,
    lease: Duration,
    /// Time since which any probes are expected.
    since: Time,
    /// Time of the last call of [`Self::meet`].
    met: Time,
    known: BTreeMap<String, Known>,
    together: PerVersion<Together>,
}

impl Seen {
    /// Creates the state for a cluster of this many hosts, with addresses of this many IP versions.
    pub fn new(now: Time, hosts: usize, versions: usize, lease: Duration) -> Self {
        let packets = (hosts * versions) as u32;
        let interval = (Duration::from_secs(1) * packets / PER_SECOND).max(INTERVAL_MIN);
        let together = Together { newest: None, came: u32::MAX, too_few: false };
        let together = PerVersion { v4: together, v6: together };
        Seen { interval, lease, since: now, met: now, known: BTreeMap::new(), together }
    }

    /// Sets the living hosts. Called regularly: a long gap means that this host stood still, perhaps with its neighbours, so that
    /// no silence counts.
    pub fn meet(&mut self, now: Time, alive: &[&str]) {
        let stood = now.since(std::mem::replace(&mut self.met, now));
        if stood >= STOOD.max(self.lease / 2) {
            self.put_off(stood);
        }
        if !alive.is_empty()
            && alive.len() == self.known.len()
            && alive.iter().all(|host| self.known.contains_key(*host))
        {
            return;
        }
        let mut before = std::mem::take(&mut self.known);
        for host in alive {
            let new = || Known { since: now, last: PerVersion::default(), came: u32::MAX, is_lossy: false };
            self.known.insert((*host).into(), before.remove(*host).unwrap_or_else(new));
        }
        if self.known.is_empty() {
            self.since = now;
        }
    }

    /// Moves all times on by this much.
    fn put_off(&mut self, by: Duration) {
        let later = |at: Time| at + by;
        self.since = later(self.since);
        for version in IpVersion::BOTH {
            let together = self.together.of_mut(version);
            together.newest = together.newest.map(later);
        }
        for known in self.known.values_mut() {
            known.since = later(known.since);
            for version in IpVersion::BOTH {
                if let Some(last) = known.last.of_mut(version) {
                    last.at = later(last.at);
                }
            }
        }
    }

    /// Notes a probe. `incarnation` is its sender's by its reports. False if the probe is forged or old.
    pub fn take(&mut self, now: Time, probe: &Probe, incarnation: Option<u64>) -> bool {
        let version = if probe.v6 { IpVersion::V6 } else { IpVersion::V4 };
        let Some(known) = self.known.get_mut(&probe.host).filter(|_| incarnation == Some(probe.incarnation))
        else {
            return false;
        };
        let last = known.last.of_mut(version);
        let before = last.filter(|last| last.incarnation == probe.incarnation);
        let mut missed = 0;
        if let Some(last) = before {
            let (went, came) =
                (probe.sent_ms.saturating_sub(last.sent_ms), now.since(last.at).as_millis() as u64);
            if went == 0 || went + LATE_MS < came {
                return false;
            }
            let interval = self.interval.as_millis() as u64;
            missed = ((went + interval / 2) / interval).saturating_sub(1).min(GAP_MAX);
            missed = last.sent_before(probe).map_or(missed, |sent| sent.min(missed));
        }
        *last = Some(Last {
            at: now,
            incarnation: probe.incarnation,
            sent_ms: probe.sent_ms,
            number: probe.number,
        });
        known.came = (known.came << missed.min(LOST_AT_ONCE)) << 1 | 1;
        known.is_lossy = known.came.count_zeros() > if known.is_lossy { LOST_STILL } else { LOST };
        let together = self.together.of_mut(version);
        together.newest = Some(now);
        together.came = (together.came << missed) << 1 | 1;
        together.too_few = together.came.count_ones() < if together.too_few { ENOUGH } else { TOO_FEW };
        true
    }

    /// Returns the time since a host's last probe.
    pub fn age(&self, now: Time, host: &str, version: IpVersion) -> Option<Duration> {
        let last = (*self.known.get(host)?.last.of(version))?;
        Some(now.since(last.at))
    }

    /// Returns the time of the last probe of an IP version, or that from which this host expects one.
    pub fn newest(&self, version: IpVersion) -> Time {
        self.together.of(version).newest.unwrap_or_default().max(self.since)
    }

    /// Returns the time for which all probes may be missing.
    pub fn silence(&self) -> Duration {
        self.lease.max(SILENCE).max(self.interval * 5 / 4)
    }

    /// Whether no probes of an IP version come, or hardly any.
    pub fn misses_all(&self, now: Time, version: IpVersion) -> bool {
        let silent = now.since(self.newest(version)) >= self.silence();
        !self.known.is_empty() && (silent || self.together.of(version).too_few)
    }

    /// Returns where probes get lost, if more do than by accident.
    pub fn loss(&self) -> Option<Loss> {
        let lossy = self.known.iter().filter(|(_, known)| known.is_lossy);
        let lossy: Vec<String> = lossy.map(|(host, _)| host.clone()).collect();
        let all_lose = self.known.values().all(|known| known.came.count_zeros() > LOST_STILL);
        match lossy.is_empty() {
            true => None,
            false if all_lose && self.known.len() > 1 => Some(Loss::Here),
            false => Some(Loss::From(lossy)),
        }
    }

    /// Returns the living hosts whose probes do not come, for the IP versions of the shared addresses.
    pub fn unseen(&self, now: Time, versions: &[IpVersion]) -> BTreeMap<String, PerVersion<bool>> {
        let mut unseen: BTreeMap<String, PerVersion<bool>> = BTreeMap::new();
        for version in versions {
            let all = self.misses_all(now, *version);
            for (host, known) in &self.known {
                let last = known.last.of(*version).map_or(known.since, |last| last.at.max(known.since));
                if all || now.since(last) >= self.silence().max(self.interval * 3) {
                    *unseen.entry(host.clone()).or_default().of_mut(*version) = true;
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
        Probe { host: host.into(), incarnation: 7, sent_ms, v6: false, number: None }
    }

    fn three_hosts() -> Seen {
        let mut seen = Seen::new(at(0), 3, 2, LEASE);
        seen.meet(at(0), &["b", "c"]);
        seen
    }

    #[test]
    fn a_host_sends_and_receives_no_more_for_being_one_of_many() {
        for hosts in [2, 3, 4, 16, 255] {
            for versions in [1, 2] {
                let interval = Seen::new(at(0), hosts, versions, LEASE).interval;
                let packets = (hosts * versions) as f64 / interval.as_secs_f64();
                assert!(packets <= 20.001, "{packets} a second with {hosts} hosts");
            }
        }
    }

    #[test]
    fn who_is_silent_is_missed_and_all_are_where_nobody_is_heard() {
        let mut seen = three_hosts();
        let interval = seen.interval.as_millis() as u64;
        let mut now = 0;
        while now < 5000 {
            now += interval;
            assert!(seen.take(at(now), &probe("b", now), Some(7)));
        }
        let missed = |seen: &Seen, now| {
            let unseen = seen.unseen(at(now), &[IpVersion::V4]);
            unseen.into_keys().collect::<Vec<_>>()
        };
        assert_eq!(missed(&seen, now), ["c"], "it has never been heard");
        assert_eq!(missed(&seen, now + 799), ["c"]);
        assert_eq!(missed(&seen, now + 800), ["b", "c"]);
        assert!(!seen.misses_all(at(now + 799), IpVersion::V4));
        seen.meet(at(now), &[]);
        assert!(missed(&seen, now + 5000).is_empty(), "nobody lives");
    }

    #[test]
    fn a_host_that_stood_still_heard_no_silence() {
        let mut seen = three_hosts();
        let looks = |from: u64, to: u64| (from..=to).step_by(200);
        let missed = |seen: &Seen, now| !seen.unseen(at(now), &[IpVersion::V4]).is_empty();
        for now in looks(200, 600) {
            seen.meet(at(now), &["b", "c"]);
            assert!(!missed(&seen, now));
        }
        seen.meet(at(3600), &["b", "c"]);
        assert!(!missed(&seen, 3600), "nobody listened for three seconds");
        seen.meet(at(3800), &["b", "c"]);
        assert!(missed(&seen, 3800), "nobody's probes came while it ran, for 800 ms");
        seen.meet(at(6800), &["b", "c"]);
        assert!(missed(&seen, 6800), "it knew that before it stood still once more");
    }

    #[test]
    fn who_looks_rarely_by_design_hears_silence() {
        let mut seen = Seen::new(at(0), 3, 2, Duration::from_secs(5));
        (0..6).for_each(|second| seen.meet(at(second * 1000), &["b", "c"]));
        assert!(seen.misses_all(at(5000), IpVersion::V4));
    }

    #[test]
    fn what_was_recorded_is_no_news() {
        let mut seen = three_hosts();
        assert!(seen.take(at(0), &probe("b", 1000), Some(7)));
        assert!(!seen.take(at(10), &probe("b", 1000), Some(7)), "it is the same");
        assert!(!seen.take(at(10), &probe("b", 900), Some(7)), "it is older");
        assert!(!seen.take(at(10), &probe("b", 1300), Some(8)), "another incarnation");
        assert!(!seen.take(at(10), &probe("x", 1300), Some(7)), "a stranger");
        assert!(!seen.take(at(60_000), &probe("b", 1300), Some(7)), "it was kept for a minute");
        assert!(seen.take(at(60_000), &probe("b", 60_900), Some(7)));
    }

    #[test]
    fn a_host_whose_probes_get_lost_is_told_from_one_that_loses_them() {
        let mut seen = three_hosts();
        let interval = seen.interval.as_millis() as u64;
        let mut run = |numbers: std::ops::Range<u64>, lossy: &[&str]| {
            for n in numbers {
                for host in ["b", "c"] {
                    let comes = !lossy.contains(&host) || n % 4 != 0;
                    assert!(!comes || seen.take(at(n * interval), &probe(host, n * interval), Some(7)));
                }
            }
            seen.loss()
        };
        assert_eq!(run(1..50, &["b"]), Some(Loss::From(vec!["b".into()])));
        assert_eq!(run(50..100, &["b", "c"]), Some(Loss::Here));
        assert_eq!(run(100..150, &[]), None);
    }

    #[test]
    fn probes_that_were_not_sent_are_not_lost() {
        // Every third interval brings a probe, with these numbers.
        let loss = |number: fn(u32) -> Option<u32>| {
            let mut seen = three_hosts();
            for n in 1..50 {
                let ms = u64::from(n) * 3 * seen.interval.as_millis() as u64;
                assert!(seen.take(at(ms), &Probe { number: number(n), ..probe("b", ms) }, Some(7)));
            }
            (seen.loss().is_some(), seen.together.v4.too_few)
        };
        assert_eq!(loss(Some), (false, false), "a slow agent");
        assert_eq!(loss(|n| Some(n % 2 + 1)), (false, false), "an agent that restarts again and again");
        assert_eq!(loss(|n| Some(n * 3)), (true, true), "two of three are lost");
        assert_eq!(loss(|_| None), (true, true), "an earlier release");
    }

    #[test]
    fn where_most_are_lost_all_count_as_lost() {
        let mut seen = three_hosts();
        let interval = seen.interval.as_millis() as u64;
        let mut run = |from: u64, every: u64| {
            let numbers = (from..from + 60).filter(|n| n % every == 0);
            numbers.for_each(|n| assert!(seen.take(at(n * interval), &probe("b", n * interval), Some(7))));
            seen.misses_all(at((from + 57) * interval), IpVersion::V4)
        };
        assert!(!run(0, 1));
        assert!(!run(60, 2) && run(120, 3), "every second one is lost, then two of three");
        assert!(!run(180, 1));
    }
}
