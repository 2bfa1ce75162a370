//! A simpler design of replication, as proof that the scenarios can fail. Its reports list
//! exceptions without times, and are not acknowledged.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_director::replication::briefing::MAX_WAIT;
use onemac_director::replication::{
    Edit, Element, Entry, IDLE_TIMEOUT, Key, Map, Peer, Prediction, Reading, ServiceReading, State,
};

use crate::kernel::{Kernel, client_map, inherited_map};

/// How long it reports IPv6 connections after a change of the slots.
const CHANGE_MEMORY: Duration = Duration::from_hours(1);
/// An exception is reported at this many readings in a row, and then at the interval.
const IMMEDIATE_REPORTS: u8 = 2;
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);

/// A connection or a persistent client that the hash would send to another server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Exception {
    map: Map,
    key: Key,
    server: u32,
}

#[derive(Clone, Copy, Default)]
struct Reported {
    count: u8,
    last_at: Time,
}

#[derive(Default)]
pub struct UnacknowledgedAgent {
    reported: BTreeMap<Exception, Reported>,
    peers: BTreeMap<String, Peer>,
    /// It waits only once per process.
    pub waits_until: Option<Time>,
}

impl UnacknowledgedAgent {
    /// Returns whether the peers have changed.
    pub fn set_peers(&mut self, now: Time, peers: BTreeMap<String, Peer>) -> bool {
        if peers == self.peers {
            return false;
        }

        self.waits_until.get_or_insert(now + MAX_WAIT);
        self.reported.clear();
        self.peers = peers;
        true
    }

    /// Returns the reports that are due, each with its receiver.
    pub fn report(&mut self, now: Time, reading: &Reading) -> Vec<(String, Vec<Exception>)> {
        let before = std::mem::take(&mut self.reported);
        let mut due = Vec::new();
        for exception in exceptions(now, reading) {
            let mut reported = before.get(&exception).copied().unwrap_or_default();
            let is_due = reported.count < IMMEDIATE_REPORTS
                || now.since(reported.last_at) >= REPEAT_INTERVAL;
            if is_due {
                due.push(exception.clone());
                reported.count = reported.count.saturating_add(1);
                reported.last_at = now;
            }
            self.reported.insert(exception, reported);
        }

        if due.is_empty() {
            return Vec::new();
        }
        let peers = self.peers.keys();
        peers.map(|peer| (peer.clone(), due.clone())).collect()
    }
}

/// Lists the exceptions in a reading, with the closing connections last.
fn exceptions(now: Time, reading: &Reading) -> Vec<Exception> {
    let mut found: Vec<(Map, &Entry)> = Vec::new();
    for service in &reading.services {
        let is_ipv6 = service.map.is_ipv6;
        let includes_all = is_ipv6 && has_unsettled_slots(now, service);

        for entry in &service.connections {
            if includes_all || entry.prediction == Prediction::Wrong {
                found.push((inherited_map(is_ipv6), entry));
            }
        }
        for entry in &service.clients {
            if entry.prediction == Prediction::Wrong {
                found.push((client_map(is_ipv6), entry));
            }
        }
    }
    found.sort_by_key(|(_, entry)| entry.state != State::Open);

    let exceptions = found.into_iter().map(|(map, entry)| Exception {
        map,
        key: entry.key,
        server: entry.server,
    });
    exceptions.collect()
}

fn has_unsettled_slots(now: Time, service: &ServiceReading) -> bool {
    let changed_at = service.slots_changed_at;
    service.will_slots_change || changed_at.is_some_and(|at| now < at + CHANGE_MEMORY)
}

/// Adds the keys that the kernel lacks, as far as they fit, and changes no others.
pub fn import(kernel: &mut Kernel, now: Time, report: Vec<Exception>) {
    for Exception { map, key, server } in report {
        if kernel.elements(now, &map).contains_key(&key) {
            continue;
        }

        let lifetime = match kernel.persistence {
            Some(persistence) if map == client_map(map.is_ipv6) => persistence,
            _ => IDLE_TIMEOUT,
        };
        let element = Element {
            server,
            expires_at: now + lifetime,
        };
        let edit = Edit {
            key,
            old: None,
            new: Some(element),
        };
        kernel.edit(now, &map, &[edit]);
    }
}
