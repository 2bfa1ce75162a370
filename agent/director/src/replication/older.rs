//! The reports of directors before protocol 14. They list exceptions without times, and are not
//! acknowledged. Their receiver adds the keys that it lacks, and changes no others.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use super::IDLE_TIMEOUT;
use super::kernel::{Element, Endpoint, Key, Kind, Map, Prediction, Reading, State};
use super::record::Record;

/// Maximum number of connections per message. An IPv4 connection takes about 20 bytes.
const MAX_PER_MESSAGE: usize = 500;
/// Maximum number of connections to report. A director only has more than this if its set of
/// servers is unstable.
const MAX: usize = 50_000;
/// Interval between repeated reports of a connection. The first two reports are sent without delay,
/// in case a datagram is lost.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const IMMEDIATE_REPORTS: u8 = 2;

/// A client endpoint, a VIP endpoint and a server ID. An entry with client port 0 represents a
/// persistent client.
pub type Entry = (Endpoint, Endpoint, u32);

/// The pinned connections of one service, as reported by one director to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedConnections {
    /// Name of the service.
    pub service: String,
    /// The connections and persistent clients.
    pub connections: Vec<Entry>,
}

impl PinnedConnections {
    /// Moves one server's connections, but not its persistent clients, into a report of their own.
    pub fn take_connections_of(&mut self, server: u32) -> Self {
        let taken = self
            .connections
            .extract_if(.., |((_, client_port), _, id)| {
                *id == server && *client_port != 0
            });
        PinnedConnections {
            service: self.service.clone(),
            connections: taken.collect(),
        }
    }
}

/// A received report, with what the configuration says about its service.
#[derive(Clone, Debug)]
pub struct OlderReport {
    /// The report.
    pub pinned: PinnedConnections,
    /// Where the service's connections belong.
    pub kind: Kind,
    /// The service's `persistence`.
    pub persistence: Option<Duration>,
}

impl OlderReport {
    pub(super) fn records(&self, now: Time) -> Vec<(Map, Key, Record)> {
        let mut records = Vec::new();
        for &(client @ (address, port), vip, server) in &self.pinned.connections {
            let (kind, key, lifetime) = match self.persistence {
                _ if port != 0 => (
                    self.kind.clone(),
                    Key::of_connection(client, vip),
                    IDLE_TIMEOUT,
                ),
                Some(persistence) => {
                    let kind = Kind::Clients(self.pinned.service.clone());
                    (kind, Key::of_client(address), persistence)
                }
                None => continue,
            };

            let map = Map {
                kind,
                is_ipv6: address.is_ipv6(),
            };
            let element = Element {
                server,
                expires_at: now + lifetime,
            };
            records.push((map, key, Record::undated(element)));
        }
        records
    }
}

/// Lists the exceptions in a reading by service, with the closing connections last.
pub fn exceptions(reading: &Reading) -> Vec<(String, Entry)> {
    let mut open = Vec::new();
    let mut closing = Vec::new();
    let is_exception = |entry: &&super::Entry| entry.prediction == Prediction::Wrong;

    for service in &reading.services {
        let is_ipv6 = service.map.is_ipv6;
        for entry in service.connections.iter().filter(is_exception) {
            let (client, vip) = entry.key.endpoints(is_ipv6);
            let list = if entry.state == State::Open {
                &mut open
            } else {
                &mut closing
            };
            list.push((service.name.clone(), (client, vip, entry.server)));
        }

        let no_vip: IpAddr = if is_ipv6 {
            Ipv6Addr::UNSPECIFIED.into()
        } else {
            Ipv4Addr::UNSPECIFIED.into()
        };
        for entry in service.clients.iter().filter(is_exception) {
            let client = (entry.key.client(is_ipv6), 0);
            open.push((service.name.clone(), (client, (no_vip, 0), entry.server)));
        }
    }

    open.append(&mut closing);
    open
}

/// How many times each connection has been reported, and when it was last reported.
#[derive(Debug, Default)]
pub struct ReportSchedule(BTreeMap<(String, Entry), Reported>);

#[derive(Clone, Copy, Debug, Default)]
struct Reported {
    count: u8,
    last_at: Time,
}

impl ReportSchedule {
    /// Returns the reports that are now due, given all connections that the slots map to a
    /// different server.
    pub fn messages(&mut self, now: Time, all: Vec<(String, Entry)>) -> Vec<PinnedConnections> {
        let before = std::mem::take(&mut self.0);
        let mut due: BTreeMap<String, Vec<_>> = BTreeMap::new();

        for key in all.into_iter().take(MAX) {
            let mut reported = before.get(&key).copied().unwrap_or_default();
            let is_due = reported.count < IMMEDIATE_REPORTS
                || now.since(reported.last_at) >= REPEAT_INTERVAL;
            if is_due {
                let (service, connection) = key.clone();
                due.entry(service).or_default().push(connection);
                reported.count = reported.count.saturating_add(1);
                reported.last_at = now;
            }
            self.0.insert(key, reported);
        }

        let mut messages = Vec::new();
        for (service, connections) in due {
            for chunk in connections.chunks(MAX_PER_MESSAGE) {
                messages.push(PinnedConnections {
                    service: service.clone(),
                    connections: chunk.to_vec(),
                });
            }
        }
        messages
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connection(port: u16, server: u32) -> Entry {
        (
            ([198, 51, 100, 7].into(), port),
            ([192, 0, 2, 25].into(), 80),
            server,
        )
    }

    #[test]
    fn reports_twice_then_periodically() {
        let (mut schedule, start) = (
            ReportSchedule::default(),
            Time::default() + Duration::from_secs(100),
        );
        let mut at = |seconds, ports: &[u16]| -> usize {
            let all = ports
                .iter()
                .map(|port| ("web".to_owned(), connection(*port, 1)))
                .collect();
            let messages = schedule.messages(start + Duration::from_secs(seconds), all);
            messages
                .iter()
                .map(|message| message.connections.len())
                .sum()
        };
        assert_eq!(
            [at(0, &[1]), at(2, &[1, 2]), at(4, &[1, 2]), at(6, &[1, 2])],
            [1, 2, 1, 0]
        );
        assert_eq!([at(62, &[1, 2]), at(64, &[1, 2])], [1, 1]);
    }
}
