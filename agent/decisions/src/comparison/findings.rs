//! The hosts that have been found to fail their clients.
//!
//! A finding outlasts the counts, which begin again after every restart and reload. Hosts adopt
//! each other's findings, because not all of them see the attempts, and one that restarts has lost
//! its own. Each host ends a finding by itself, because all of them have the served counts.
//!
//! The finding of a host that owns all slices does not expire, but ends as soon as that host serves
//! a few of them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use onemac_core::time::Time;

use super::Situation;
use super::ports::Port;
use super::tally::{Evidence, Finding, SharedFinding};

/// A finding ends when the host does well, or else after this long without a suspicion.
pub const HOLD_TIME: Duration = Duration::from_mins(5);
/// How long a finding is kept for a host that has no slices, as during a restart or a reboot.
pub const ABSENCE_TIME: Duration = Duration::from_mins(2);

#[derive(Debug, Default)]
pub(super) struct Findings(BTreeMap<(String, Port), Entry>);

#[derive(Debug)]
struct Entry {
    evidence: Evidence,
    suspected_at: Time,
    without_slices_since: Option<Time>,
}

impl Findings {
    pub fn raise(&mut self, suspected_at: Time, host: &str, port: &Port, evidence: Evidence) {
        let entry = self.0.entry(key(host, port)).or_insert(Entry {
            evidence,
            suspected_at,
            without_slices_since: None,
        });
        entry.suspected_at = entry.suspected_at.max(suspected_at);
    }

    /// Records another suspicion. Returns whether there is a finding that it belongs to.
    pub fn renew(&mut self, now: Time, host: &str, port: &Port) -> bool {
        let Some(entry) = self.0.get_mut(&key(host, port)) else {
            return false;
        };
        entry.suspected_at = now;
        true
    }

    pub fn remove(&mut self, host: &str, port: &Port) {
        self.0.remove(&key(host, port));
    }

    /// Takes over a peer's findings, except about hosts that do `well` or have no clients. They
    /// keep their age, so that hosts cannot keep one alive by passing it back and forth.
    pub fn adopt(
        &mut self,
        now: Time,
        shared: &[SharedFinding],
        situation: &Situation,
        well: &BTreeSet<(String, Port)>,
    ) {
        for SharedFinding { finding, age_s } in shared {
            let Finding { host, port, .. } = finding;
            if !well.contains(&key(host, port)) && situation.has_slices(host, port) {
                let age = Duration::from_secs((*age_s).into()) + super::MAX_TALLY_AGE;
                self.raise(now - age, host, port, finding.evidence);
            }
        }
    }

    pub fn expire(&mut self, now: Time, situation: &Situation) {
        self.0.retain(|(host, port), entry| {
            // Without a peer to compare it with, a host is never suspected.
            if situation.has_all_slices(host, port) {
                entry.suspected_at = now;
            }

            if !situation.ports.contains(port) || now.since(entry.suspected_at) >= HOLD_TIME {
                return false;
            }
            if situation.has_slices(host, port) {
                entry.without_slices_since = None;
                return true;
            }

            // A host is usually drained in order to be repaired.
            let since = *entry.without_slices_since.get_or_insert(now);
            !situation.drained.contains(host) && now.since(since) < ABSENCE_TIME
        });
    }

    /// Returns the findings about hosts that have clients.
    pub fn current(&self) -> Vec<Finding> {
        self.0
            .iter()
            .filter(|(_, entry)| entry.without_slices_since.is_none())
            .map(|(key, entry)| finding(key, entry))
            .collect()
    }

    pub fn for_peers(&self, now: Time) -> Vec<SharedFinding> {
        let shared = self.0.iter().map(|(key, entry)| SharedFinding {
            finding: finding(key, entry),
            age_s: now.since(entry.suspected_at).as_secs() as u16 + 1,
        });
        shared.collect()
    }
}

fn key(host: &str, port: &Port) -> (String, Port) {
    (host.to_owned(), port.clone())
}

fn finding((host, port): &(String, Port), entry: &Entry) -> Finding {
    Finding {
        host: host.clone(),
        port: port.clone(),
        evidence: entry.evidence,
    }
}
