//! Proofs that a host's answers to ARP and neighbour discovery arrive: every serving host sends an unsolicited answer now and
//! then. Pure: the time is an argument.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::sight::{IpVersion, PerVersion};
use onemac_core::time::Time;

/// Proofs that all hosts together send in a second, in a cluster of any size.
const PER_SECOND: u32 = 4;
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Factor by which proofs of the second IP version are rarer.
const SECOND: u32 = 4;
/// Missing proofs in a row that count as a fault: one or two are lost now and then.
const MISSING: u32 = 3;

/// Returns the interval of a host's proofs, for the first IP version of the shared addresses or the second.
pub fn interval(hosts: usize, is_second: bool) -> Duration {
    let interval = (Duration::from_secs(1) * hosts as u32 / PER_SECOND).max(INTERVAL_MIN);
    if is_second { interval * SECOND } else { interval }
}

/// Time of each host's last proof, or of the start of waiting for the first one.
#[derive(Debug, Default)]
pub struct Proofs(BTreeMap<String, PerVersion<Time>>);

impl Proofs {
    /// Sets the hosts that send proofs.
    pub fn expect(&mut self, now: Time, hosts: &[&str]) {
        for host in hosts {
            if !self.0.contains_key(*host) {
                self.0.insert((*host).into(), PerVersion { v4: now, v6: now });
            }
        }
        if self.0.len() > hosts.len() {
            self.0.retain(|host, _| hosts.contains(&host.as_str()));
        }
    }

    /// Notes a proof.
    pub fn heard(&mut self, now: Time, host: &str, version: IpVersion) {
        if let Some(last) = self.0.get_mut(host) {
            *last.of_mut(version) = now;
        }
    }

    /// Restarts the waiting: a host that did not run has missed no proof.
    pub fn forgive(&mut self, now: Time) {
        self.0.values_mut().for_each(|last| *last = PerVersion { v4: now, v6: now });
    }

    /// Whether proofs of a host are missing although another frame of it has come since they were due, at the time `other`.
    pub fn are_missing(
        &self,
        host: &str,
        version: IpVersion,
        interval: Duration,
        other: Option<Time>,
    ) -> bool {
        let due = self.0.get(host).map(|last| *last.of(version) + interval * MISSING + interval / 8);
        due.is_some_and(|due| other >= Some(due))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_proofs_of_a_host_that_is_heard_mean_something() {
        let at = Time::from_millis;
        let (interval, mut proofs) = (interval(4, false), Proofs::default());
        proofs.expect(at(0), &["b"]);
        proofs.heard(at(1000), "b", IpVersion::V4);
        let missing = |proofs: &Proofs, other| proofs.are_missing("b", IpVersion::V4, interval, other);
        assert!(!missing(&proofs, Some(at(4000))) && missing(&proofs, Some(at(4200))));
        assert!(!missing(&proofs, None), "nothing comes of it: it stands still");
        assert!(!proofs.are_missing("c", IpVersion::V4, interval, Some(at(9000))), "it sends none");
        proofs.forgive(at(4100));
        assert!(!missing(&proofs, Some(at(4200))));
    }

    #[test]
    fn a_large_cluster_sends_no_more_than_a_small_one() {
        for hosts in [1, 4, 64, 255] {
            assert!(hosts as f64 / interval(hosts, false).as_secs_f64() <= 4.001);
        }
    }
}
