//! Tracks proofs, which are the unsolicited ARP replies and neighbour advertisements that every
//! serving host sends periodically to show that its replies get through.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;

/// Total number of proofs per second across all hosts, regardless of cluster size.
const PER_SECOND: u32 = 4;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Factor by which the proof interval is longer for the second IP version.
const SECOND: u32 = 4;
/// Number of consecutive missing proofs that counts as a fault. Occasionally losing one or two is
/// normal.
const MISSING: u32 = 3;

/// Returns the interval between a host's proofs, for either the first or the second IP version of
/// the VIPs.
pub fn interval(hosts: usize, is_second: bool) -> Duration {
    let interval = (Duration::from_secs(1) * hosts as u32 / PER_SECOND).max(INTERVAL_MIN);
    if is_second {
        interval * SECOND
    } else {
        interval
    }
}

/// Time of each host's last proof or, if none has arrived yet, the time at which waiting started.
#[derive(Debug, Default)]
pub struct Proofs(BTreeMap<String, PerVersion<Time>>);

impl Proofs {
    /// Sets the hosts that are expected to send proofs.
    pub fn expect(&mut self, now: Time, hosts: &[&str]) {
        for host in hosts {
            if !self.0.contains_key(*host) {
                self.0
                    .insert((*host).into(), PerVersion { v4: now, v6: now });
            }
        }
        if self.0.len() > hosts.len() {
            self.0.retain(|host, _| hosts.contains(&host.as_str()));
        }
    }

    /// Records a received proof.
    pub fn record(&mut self, now: Time, host: &str, version: IpVersion) {
        if let Some(last) = self.0.get_mut(host) {
            *last.get_mut(version) = now;
        }
    }

    /// Resets all timers, because proofs missed while this host was stalled do not count.
    pub fn reset(&mut self, now: Time) {
        for last in self.0.values_mut() {
            *last = PerVersion { v4: now, v6: now };
        }
    }

    /// Returns whether a host's proofs are overdue even though another frame from it arrived, at
    /// time `other`, after they were due.
    pub fn are_missing(
        &self,
        host: &str,
        version: IpVersion,
        interval: Duration,
        other: Option<Time>,
    ) -> bool {
        let Some(last) = self.0.get(host) else {
            return false;
        };

        let due = *last.get(version) + interval * MISSING + interval / 8;
        other.is_some_and(|at| at >= due)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_proofs_count_only_if_other_frames_arrive() {
        let at = Time::from_millis;
        let (interval, mut proofs) = (interval(4, false), Proofs::default());
        proofs.expect(at(0), &["b"]);
        proofs.record(at(1000), "b", IpVersion::V4);
        let missing =
            |proofs: &Proofs, other| proofs.are_missing("b", IpVersion::V4, interval, other);
        assert!(!missing(&proofs, Some(at(4000))) && missing(&proofs, Some(at(4200))));
        assert!(
            !missing(&proofs, None),
            "a host that sends nothing at all has stalled"
        );
        assert!(
            !proofs.are_missing("c", IpVersion::V4, interval, Some(at(9000))),
            "it sends none"
        );
        proofs.reset(at(4100));
        assert!(!missing(&proofs, Some(at(4200))));
    }

    #[test]
    fn proof_rate_is_bounded_for_any_cluster_size() {
        for hosts in [1, 4, 64, 255] {
            assert!(hosts as f64 / interval(hosts, false).as_secs_f64() <= 4.001);
        }
    }
}
