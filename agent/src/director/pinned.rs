//! Finds the [pinned connections](onemac_director::pinned) among those in the kernel, by repeating
//! the kernel's hash.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_config::Service;
use onemac_director::pinned::{Endpoint, Entry, PinnedConnections};
use onemac_rules::{FORWARD_SLOTS, Forward, ForwardedConnection, PersistentClient};

/// The slot tables that map new clients to servers, by service.
pub struct Slots<'a> {
    /// Seed of the kernel's slice hash.
    pub seed: u32,
    pub forwards: &'a [Forward],
    /// The slot tables that will apply once all servers are healthy, which may happen between this
    /// director's failure and a client's next packet.
    pub coming: &'a [Forward],
    /// Services whose IPv6 slots have changed recently. This is needed because the full client
    /// address of their connections is not known.
    pub changed: &'a BTreeSet<String>,
}

impl Slots<'_> {
    /// Returns whether the current or future slots map a client to a server other than `server`.
    fn maps_elsewhere(&self, service: &Service, (client, port): Endpoint, server: u32) -> bool {
        let port = if service.ports.is_empty() {
            None
        } else {
            Some(port)
        };

        self.for_service(service).any(|forward| {
            let slots = if client.is_ipv4() {
                &forward.slots4
            } else {
                &forward.slots6
            };

            // The rules use a different hash seed for selecting servers than for slices.
            let slot = forward.by.slice_of(client, port, FORWARD_SLOTS, !self.seed);
            let mapped = slots
                .get(slot as usize)
                .and_then(|index| forward.servers.get(usize::from(*index)));
            mapped.is_some_and(|mapped| mapped.id != server)
        })
    }

    fn for_service(&self, service: &Service) -> impl Iterator<Item = &Forward> {
        self.forwards
            .iter()
            .chain(self.coming)
            .filter(|forward| forward.service == service.name)
    }

    /// Returns whether the slots map a connection of this service to a server other than its
    /// current one.
    pub fn misdirects_connection(
        &self,
        service: &Service,
        connection: &ForwardedConnection,
    ) -> bool {
        let (client, _) = connection.client;
        let (vip, _) = connection.at;
        let is_client_known = client.is_ipv4() || !vip.is_unspecified();
        if is_client_known {
            return self.maps_elsewhere(service, connection.client, connection.server);
        }

        // The hash cannot be repeated, so any recent or coming change of the slots counts.
        let mut slots = self.for_service(service).map(|forward| &forward.slots6);
        let current = slots.next();
        let coming = slots.next();
        self.changed.contains(&service.name) || current != coming
    }

    /// Returns whether the slots map a persistent client to a server other than its current one.
    pub fn misdirects_client(&self, service: &Service, persistent: &PersistentClient) -> bool {
        self.maps_elsewhere(service, (persistent.client, 0), persistent.server)
    }
}

/// Returns the report entry for a connection.
pub fn connection_entry(connection: &ForwardedConnection) -> Entry {
    (connection.client, connection.at, connection.server)
}

/// Returns the report entry for a persistent client.
pub fn client_entry(persistent: &PersistentClient) -> Entry {
    let unspecified: IpAddr = if persistent.client.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    ((persistent.client, 0), (unspecified, 0), persistent.server)
}

/// Splits a report into connections and persistent clients. The clients stay with their servers for
/// `persistence`.
pub fn split_entries(
    report: &PinnedConnections,
    persistence: Option<Duration>,
) -> (Vec<ForwardedConnection>, Vec<PersistentClient>) {
    let mut connections = Vec::new();
    let mut clients = Vec::new();

    for &(client, at, server) in &report.connections {
        // Port 0 marks a persistent client.
        let (address, port) = client;
        if port != 0 {
            connections.push(ForwardedConnection { client, at, server });
        } else if let Some(left) = persistence {
            clients.push(PersistentClient {
                client: address,
                server,
                left,
            });
        }
    }
    (connections, clients)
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

    /// All directors have the same slots, so they can derive the servers of the remaining
    /// connections themselves.
    #[test]
    fn pins_only_connections_that_differ_from_slots() {
        let config = example::forwarding(
            "method: nat, servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]",
        );
        let hosts = Hosts::new(&config, &config.hosts[0]);
        let forwards = forwards::initial(&config, &hosts, &Neighbours::new());
        let slots = Slots {
            seed: 7,
            forwards: &forwards,
            coming: &forwards,
            changed: &BTreeSet::new(),
        };
        let ids = forwards[0].servers.iter().map(|server| server.id);
        let misdirected = ids
            .filter(|id| slots.misdirects_connection(&config.services[0], &connection(4000, *id)))
            .count();
        assert_eq!(misdirected, 1);
    }

    /// A server that is not healthy yet will get some of the slots later, and a director that takes
    /// over may not wait for that to happen.
    #[test]
    fn pins_connections_before_a_server_becomes_healthy() {
        let web = example::web(
            "method: nat, scheduler: rr, servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]",
        );
        let backends = web.backends.as_ref().unwrap();
        let mut servers = pool::configured(backends);
        let coming = Vec::from_iter(forwards::projected(&[], &web, &servers));
        servers[1].healthy = false;
        let targets = pool::targets(backends, &servers);
        let now = Vec::from_iter(forwards::forward(
            &[],
            &web,
            &targets,
            &Hosts::default(),
            &Neighbours::new(),
        ));
        let slots = Slots {
            seed: 7,
            forwards: &now,
            coming: &coming,
            changed: &BTreeSet::new(),
        };
        let reports = (0..100).filter(|port| {
            slots.misdirects_connection(&web, &connection(*port, now[0].servers[0].id))
        });
        assert!((30..70).contains(&reports.count()));
    }

    #[test]
    fn clients_and_connections_round_trip() {
        let client = PersistentClient {
            client: [198, 51, 100, 7].into(),
            server: 5,
            left: Duration::from_secs(9),
        };
        let connections = vec![
            connection_entry(&connection(4000, 1)),
            client_entry(&client),
        ];
        let report = PinnedConnections {
            service: "web".into(),
            connections,
        };
        let (connections, clients) = split_entries(&report, Some(Duration::from_secs(9)));
        assert_eq!(
            (connections, clients),
            (vec![connection(4000, 1)], vec![client])
        );
        assert!(split_entries(&report, None).1.is_empty());
    }
}
