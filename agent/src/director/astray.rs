//! Connections and persistent clients whose real server is not that of their slot, because they began before servers or
//! weights changed, or will not be when all servers are healthy. The other directors are told of them, so that they forward
//! them to the right server when they take over their slices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_config::Service;
use onemac_core::time::Time;
use onemac_rules::{FORWARD_SLOTS, Forward, KeptClient, KeptConnection};
use serde::{Deserialize, Serialize};

/// Maximum number of connections in a message, of some 20 bytes each for IPv4.
const IN_MESSAGE: usize = 500;
/// Maximum number of connections that are reported: a director that has more lacks a stable set of servers.
const MAX: usize = 50_000;
/// Time between reports of a connection, after the first two, which go out at once since a datagram may be lost.
const AGAIN: Duration = Duration::from_secs(60);
const AT_ONCE: u8 = 2;

/// An address and a port.
type End = (IpAddr, u16);

/// Such connections of one service, as one director reports them to the others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Astray {
    pub service: String,
    /// Client and port, shared address and port, number of the server. With the client's port 0 the entry is a client
    /// that stays with the server.
    pub connections: Vec<(End, End, u32)>,
}

/// Number of reports of each connection, and time of the last.
#[derive(Debug, Default)]
pub struct Reported(BTreeMap<(String, KeptConnection), (u8, Time)>);

/// The servers of new clients, by service.
pub struct Slots<'a> {
    /// The seed of the kernel's hash for slices.
    pub seed: u32,
    pub forwards: &'a [Forward],
    /// The same when all servers are healthy, which may be between this director's death and a client's next packet.
    pub coming: &'a [Forward],
    /// Services whose slots for IPv6 have changed recently. The whole address of their connections' clients is not known.
    pub changed: &'a BTreeSet<String>,
}

impl Slots<'_> {
    /// Whether the present or the coming slots lead a client to another server than this one.
    fn lead_elsewhere(&self, service: &Service, (client, port): End, server: u32) -> bool {
        let port = Some(port).filter(|_| !service.ports.is_empty());
        self.of(service).any(|forward| {
            let slots = if client.is_ipv4() { &forward.slots4 } else { &forward.slots6 };
            // The rules hash servers with another seed than slices.
            let slot = forward.by.slice_of(client, port, FORWARD_SLOTS, !self.seed);
            let found = slots.get(slot as usize).and_then(|place| forward.servers.get(usize::from(*place)));
            found.is_some_and(|found| found.id != server)
        })
    }

    fn of(&self, service: &Service) -> impl Iterator<Item = &Forward> {
        self.forwards.iter().chain(self.coming).filter(|forward| forward.service == service.name)
    }

    /// Whether the slots lead a connection of this service to another server than it has.
    pub fn leads_astray(&self, service: &Service, kept: &KeptConnection) -> bool {
        if kept.client.0.is_ipv4() || !kept.at.0.is_unspecified() {
            return self.lead_elsewhere(service, kept.client, kept.server);
        }
        let mut slots = self.of(service).map(|forward| &forward.slots6);
        self.changed.contains(&service.name) || slots.next() != slots.next()
    }

    /// The same of a client that stays with its server.
    pub fn leads_client_astray(&self, service: &Service, kept: &KeptClient) -> bool {
        self.lead_elsewhere(service, (kept.client, 0), kept.server)
    }
}

/// A persistent client in the form of a connection.
pub fn as_connection(kept: &KeptClient) -> KeptConnection {
    let none: IpAddr =
        if kept.client.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    KeptConnection { client: (kept.client, 0), at: (none, 0), server: kept.server }
}

impl Reported {
    /// Reports that are due now, of all connections that the slots lead to another server.
    pub fn messages(&mut self, now: Time, all: Vec<(String, KeptConnection)>) -> Vec<Astray> {
        let before = std::mem::take(&mut self.0);
        let mut due: BTreeMap<String, Vec<_>> = BTreeMap::new();
        for key in all.into_iter().take(MAX) {
            let (times, last) = before.get(&key).copied().unwrap_or_default();
            let is_due = times < AT_ONCE || now.since(last) >= AGAIN;
            if is_due {
                let kept = key.1;
                due.entry(key.0.clone()).or_default().push((kept.client, kept.at, kept.server));
            }
            self.0.insert(key, if is_due { (times.saturating_add(1), now) } else { (times, last) });
        }
        let of_service = |(service, connections): (String, Vec<_>)| {
            let message = |chunk: &[_]| Astray { service: service.clone(), connections: chunk.to_vec() };
            connections.chunks(IN_MESSAGE).map(message).collect::<Vec<_>>()
        };
        due.into_iter().flat_map(of_service).collect()
    }
}

impl Astray {
    /// The connections, and the clients that stay with their servers for this time.
    pub fn kept(&self, persistence: Option<Duration>) -> (Vec<KeptConnection>, Vec<KeptClient>) {
        let all = self.connections.iter().map(|&(client, at, server)| KeptConnection { client, at, server });
        let (clients, connections): (Vec<_>, Vec<_>) = all.partition(|kept| kept.client.1 == 0);
        let client = |kept: KeptConnection| {
            Some(KeptClient { client: kept.client.0, server: kept.server, left: persistence? })
        };
        (connections, clients.into_iter().filter_map(client).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::director::forwards::{self, Hosts, Neighbours};
    use crate::director::{example, pool};

    fn connection(port: u16, server: u32) -> KeptConnection {
        KeptConnection { client: ([198, 51, 100, 7].into(), port), at: ([192, 0, 2, 25].into(), 80), server }
    }

    /// The other directors find the rest by the slots, which are the same there.
    #[test]
    fn only_what_the_slots_do_not_find_is_astray() {
        let definition =
            example::forwarding("method: nat, servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]");
        let hosts = Hosts::new(&definition, &definition.hosts[0]);
        let forwards = forwards::initial(&definition, &hosts, &Neighbours::new());
        let slots = Slots { seed: 7, forwards: &forwards, coming: &forwards, changed: &BTreeSet::new() };
        let ids = forwards[0].servers.iter().map(|server| server.id);
        let astray =
            ids.filter(|id| slots.leads_astray(&definition.services[0], &connection(4000, *id))).count();
        assert_eq!(astray, 1);
    }

    /// A server that is not healthy yet will get some of the slots, and the director that takes over may not wait for that.
    #[test]
    fn what_a_coming_server_will_lead_astray_is_told_before() {
        let web = example::web(
            "method: nat, scheduler: rr, servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]",
        );
        let backends = web.backends.as_ref().unwrap();
        let mut servers = pool::defined(backends);
        let coming = Vec::from_iter(forwards::coming(&web, &servers));
        servers[1].healthy = false;
        let targets = pool::targets(backends, &servers);
        let now = Vec::from_iter(forwards::forward(&web, &targets, &Hosts::default(), &Neighbours::new()));
        let slots = Slots { seed: 7, forwards: &now, coming: &coming, changed: &BTreeSet::new() };
        let told = (0..100).filter(|port| slots.leads_astray(&web, &connection(*port, now[0].servers[0].id)));
        assert!((30..70).contains(&told.count()));
    }

    #[test]
    fn each_is_told_twice_at_once_and_then_now_and_then() {
        let (mut told, start) = (Reported::default(), Time::default() + Duration::from_secs(100));
        let mut at = |seconds, ports: &[u16]| -> usize {
            let all = ports.iter().map(|port| ("web".to_owned(), connection(*port, 1))).collect();
            let messages = told.messages(start + Duration::from_secs(seconds), all);
            messages.iter().map(|message| message.connections.len()).sum()
        };
        assert_eq!([at(0, &[1]), at(2, &[1, 2]), at(4, &[1, 2]), at(6, &[1, 2])], [1, 2, 1, 0]);
        assert_eq!([at(62, &[1, 2]), at(64, &[1, 2])], [1, 1]);
    }

    #[test]
    fn clients_and_connections_arrive_as_such() {
        let client = KeptClient { client: [198, 51, 100, 7].into(), server: 5, left: Duration::from_secs(9) };
        let all = [connection(4000, 1), as_connection(&client)].map(|kept| ("web".to_owned(), kept));
        let messages = Reported::default().messages(Time::default() + AGAIN, all.into());
        let (connections, clients) = messages[0].kept(Some(Duration::from_secs(9)));
        assert_eq!((connections, clients), (vec![connection(4000, 1)], vec![client]));
        assert!(messages[0].kept(None).1.is_empty());
    }
}
