//! A model of release 0.7.0, as a peer and as proof that the scenarios can fail.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_director::replication::briefing::MAX_WAIT;
use onemac_director::replication::older::{self, PinnedConnections, ReportSchedule};
use onemac_director::replication::{
    Edit, Element, IDLE_TIMEOUT, Key, Outgoing, Peer, Prediction, Reading,
};

use crate::kernel::{Kernel, client_map, inherited_map};

/// How long it reports IPv6 connections after a change of the slots.
const CHANGE_MEMORY: Duration = Duration::from_secs(3600);

#[derive(Default)]
pub struct Previous {
    schedule: ReportSchedule,
    peers: BTreeMap<String, Peer>,
    /// It waits only once per process.
    pub waits_until: Option<Time>,
}

impl Previous {
    /// Returns whether the peers have changed.
    pub fn set_peers(&mut self, now: Time, peers: BTreeMap<String, Peer>) -> bool {
        if peers == self.peers {
            return false;
        }

        self.waits_until.get_or_insert(now + MAX_WAIT);
        self.schedule = ReportSchedule::default();
        self.peers = peers;
        true
    }

    pub fn report(&mut self, now: Time, mut reading: Reading) -> Vec<(String, Outgoing)> {
        for service in reading
            .services
            .iter_mut()
            .filter(|service| service.map.is_ipv6)
        {
            let has_changed = service
                .slots_changed_at
                .is_some_and(|at| now < at + CHANGE_MEMORY);
            if has_changed || service.will_slots_change {
                for entry in &mut service.connections {
                    entry.prediction = Prediction::Wrong;
                }
            }
        }

        let mut messages = Vec::new();
        for report in self.schedule.messages(now, older::exceptions(&reading)) {
            for peer in self.peers.keys() {
                messages.push((peer.clone(), Outgoing::Older(report.clone())));
            }
        }
        messages
    }
}

/// Adds the keys that the kernel lacks, as far as they fit.
pub fn import(kernel: &mut Kernel, now: Time, report: &PinnedConnections) {
    for &(client @ (address, port), vip, server) in &report.connections {
        let (map, key, lifetime) = match kernel.persistence {
            Some(time) if port == 0 => {
                (client_map(address.is_ipv6()), Key::of_client(address), time)
            }
            _ => (
                inherited_map(address.is_ipv6()),
                Key::of_connection(client, vip),
                IDLE_TIMEOUT,
            ),
        };

        if !kernel.elements(now, &map).contains_key(&key) {
            let new = Some(Element {
                server,
                expires_at: now + lifetime,
            });
            kernel.edit(
                now,
                &map,
                &[Edit {
                    key,
                    old: None,
                    new,
                }],
            );
        }
    }
}
