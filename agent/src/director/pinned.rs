//! Tracks pinned connections and persistent clients, whose real server differs from the one that their slot maps to.
//! This happens if they started before the servers or weights changed, or if the mapping will change once all servers
//! are healthy. They are reported to the other directors, so that a director that takes over their slices forwards them
//! to the correct server.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_config::Service;
use onemac_core::time::Time;
use onemac_rules::{FORWARD_SLOTS, Forward, ForwardedConnection, PersistentClient};
use serde::{Deserialize, Serialize};

/// Maximum number of connections per message. An IPv4 connection takes about 20 bytes.
const MAX_PER_MESSAGE: usize = 500;
/// Maximum number of connections to report. A director only has more than this if its set of servers is unstable.
const MAX: usize = 50_000;
/// Interval between repeated reports of a connection. The first two reports are sent without delay, in case a datagram
/// is lost.
const REPEAT_INTERVAL: Duration = Duration::from_secs(60);
const IMMEDIATE_REPORTS: u8 = 2;

/// An address and a port.
type Endpoint = (IpAddr, u16);

/// The pinned connections of one service, as reported by one director to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PinnedConnections {
    pub service: String,
    /// Entries of client endpoint, VIP endpoint and server ID. An entry with client port 0 represents a persistent
    /// client.
    pub connections: Vec<(Endpoint, Endpoint, u32)>,
}

/// How many times each connection has been reported, and when it was last reported.
#[derive(Debug, Default)]
pub struct ReportSchedule(BTreeMap<(String, ForwardedConnection), (u8, Time)>);

/// The slot tables that map new clients to servers, by service.
pub struct Slots<'a> {
    /// Seed of the kernel's slice hash.
    pub seed: u32,
    pub forwards: &'a [Forward],
    /// The slot tables that will apply once all servers are healthy, which may happen between this director's failure
    /// and a client's next packet.
    pub coming: &'a [Forward],
    /// Services whose IPv6 slots have changed recently. This is needed because the full client address of their
    /// connections is not known.
    pub changed: &'a BTreeSet<String>,
}

impl Slots<'_> {
    /// Returns whether the current or future slots map a client to a server other than `server`.
    fn maps_elsewhere(&self, service: &Service, (client, port): Endpoint, server: u32) -> bool {
        let port = Some(port).filter(|_| !service.ports.is_empty());
        self.for_service(service).any(|forward| {
            let slots = if client.is_ipv4() { &forward.slots4 } else { &forward.slots6 };
            // The rules use a different hash seed for selecting servers than for slices.
            let slot = forward.by.slice_of(client, port, FORWARD_SLOTS, !self.seed);
            let found = slots.get(slot as usize).and_then(|place| forward.servers.get(usize::from(*place)));
            found.is_some_and(|found| found.id != server)
        })
    }

    fn for_service(&self, service: &Service) -> impl Iterator<Item = &Forward> {
        self.forwards.iter().chain(self.coming).filter(|forward| forward.service == service.name)
    }

    /// Returns whether the slots map a connection of this service to a server other than its current one.
    pub fn misdirects_connection(&self, service: &Service, kept: &ForwardedConnection) -> bool {
        if kept.client.0.is_ipv4() || !kept.at.0.is_unspecified() {
            return self.maps_elsewhere(service, kept.client, kept.server);
        }
        let mut slots = self.for_service(service).map(|forward| &forward.slots6);
        self.changed.contains(&service.name) || slots.next() != slots.next()
    }

    /// Returns whether the slots map a persistent client to a server other than its current one.
    pub fn misdirects_client(&self, service: &Service, kept: &PersistentClient) -> bool {
        self.maps_elsewhere(service, (kept.client, 0), kept.server)
    }
}

/// Represents a persistent client as a connection.
pub fn as_connection(kept: &PersistentClient) -> ForwardedConnection {
    let none: IpAddr =
        if kept.client.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    ForwardedConnection { client: (kept.client, 0), at: (none, 0), server: kept.server }
}

impl ReportSchedule {
    /// Returns the reports that are now due, given all connections that the slots map to a different server.
    pub fn messages(&mut self, now: Time, all: Vec<(String, ForwardedConnection)>) -> Vec<PinnedConnections> {
        let before = std::mem::take(&mut self.0);
        let mut due: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for key in all.into_iter().take(MAX) {
            let (times, last) = before.get(&key).copied().unwrap_or_default();
            let is_due = times < IMMEDIATE_REPORTS || now.since(last) >= REPEAT_INTERVAL;
            if is_due {
                let kept = key.1;
                due.entry(key.0.clone()).or_default().push((kept.client, kept.at, kept.server));
            }
            self.0.insert(key, if is_due { (times.saturating_add(1), now) } else { (times, last) });
        }
        let of_service = |(service, connections): (String, Vec<_>)| {
            let message =
                |chunk: &[_]| PinnedConnections { service: service.clone(), connections: chunk.to_vec() };
            connections.chunks(MAX_PER_MESSAGE).map(message).collect::<Vec<_>>()
        };
        due.into_iter().flat_map(of_service).collect()
    }
}

impl PinnedConnections {
    /// Splits the entries into connections and persistent clients. The clients stay with their servers for
    /// `persistence`.
    pub fn split_entries(
        &self,
        persistence: Option<Duration>,
    ) -> (Vec<ForwardedConnection>, Vec<PersistentClient>) {
        let all =
            self.connections.iter().map(|&(client, at, server)| ForwardedConnection { client, at, server });
        let (clients, connections): (Vec<_>, Vec<_>) = all.partition(|kept| kept.client.1 == 0);
        let client = |kept: ForwardedConnection| {
            Some(PersistentClient { client: kept.client.0, server: kept.server, left: persistence? })
        };
        (connections, clients.into_iter().filter_map(client).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::forwards::{self, Hosts, Neighbours};
    use crate::director::{example, pool};

    fn connection(port: u16, server: u32) -> ForwardedConnection {
        ForwardedConnection {
            client: ([198, 51, 100, 7].into(), port),
            at: ([192, 0, 2, 25].into(), 80),
            server,
        }
    }

    /// All directors have the same slots, so they can derive the servers of the remaining connections themselves.
    #[test]
    fn pins_only_connections_that_differ_from_slots() {
        let config =
            example::forwarding("method: nat, servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]");
        let hosts = Hosts::new(&config, &config.hosts[0]);
        let forwards = forwards::initial(&config, &hosts, &Neighbours::new());
        let slots = Slots { seed: 7, forwards: &forwards, coming: &forwards, changed: &BTreeSet::new() };
        let ids = forwards[0].servers.iter().map(|server| server.id);
        let astray =
            ids.filter(|id| slots.misdirects_connection(&config.services[0], &connection(4000, *id))).count();
        assert_eq!(astray, 1);
    }

    /// A server that is not healthy yet will get some of the slots later, and a director that takes over may not wait
    /// for that to happen.
    #[test]
    fn pins_connections_before_a_server_becomes_healthy() {
        let web = example::web(
            "method: nat, scheduler: rr, servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]",
        );
        let backends = web.backends.as_ref().unwrap();
        let mut servers = pool::configured(backends);
        let coming = Vec::from_iter(forwards::projected(&web, &servers));
        servers[1].healthy = false;
        let targets = pool::targets(backends, &servers);
        let now = Vec::from_iter(forwards::forward(&web, &targets, &Hosts::default(), &Neighbours::new()));
        let slots = Slots { seed: 7, forwards: &now, coming: &coming, changed: &BTreeSet::new() };
        let told = (0..100)
            .filter(|port| slots.misdirects_connection(&web, &connection(*port, now[0].servers[0].id)));
        assert!((30..70).contains(&told.count()));
    }

    #[test]
    fn reports_twice_then_periodically() {
        let (mut told, start) = (ReportSchedule::default(), Time::default() + Duration::from_secs(100));
        let mut at = |seconds, ports: &[u16]| -> usize {
            let all = ports.iter().map(|port| ("web".to_owned(), connection(*port, 1))).collect();
            let messages = told.messages(start + Duration::from_secs(seconds), all);
            messages.iter().map(|message| message.connections.len()).sum()
        };
        assert_eq!([at(0, &[1]), at(2, &[1, 2]), at(4, &[1, 2]), at(6, &[1, 2])], [1, 2, 1, 0]);
        assert_eq!([at(62, &[1, 2]), at(64, &[1, 2])], [1, 1]);
    }

    #[test]
    fn clients_and_connections_round_trip() {
        let client =
            PersistentClient { client: [198, 51, 100, 7].into(), server: 5, left: Duration::from_secs(9) };
        let all = [connection(4000, 1), as_connection(&client)].map(|kept| ("web".to_owned(), kept));
        let messages = ReportSchedule::default().messages(Time::default() + REPEAT_INTERVAL, all.into());
        let (connections, clients) = messages[0].split_entries(Some(Duration::from_secs(9)));
        assert_eq!((connections, clients), (vec![connection(4000, 1)], vec![client]));
        assert!(messages[0].split_entries(None).1.is_empty());
    }
}
