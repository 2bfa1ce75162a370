//! Closes the sockets in some slices, and then deletes their conntrack entries.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};

use ipnet::IpNet;
use onemac_config::ClusterConfig;
use onemac_core::report::Claims;
use onemac_decisions::waking::closed::Closed;
use onemac_decisions::waking::list;
use onemac_rules::Protocol;
use onemac_rules::netlink::{Connection, Error as NetlinkError, Netfilter as Rules};

use crate::config::setup;
use crate::daemon::connections::conntrack_scan::{
    ConnectionFilter, replication, service_and_slice,
};
use crate::kernel::connection_reset::{self, Endpoint};
use crate::observe::status::GivenUpByService;
use crate::util::{addresses, clock};

/// The local and the remote end of a socket.
type SocketEnds = (Endpoint, Endpoint);

/// A request to give up the connections in some slices.
pub(super) struct Sweep {
    pub(super) config: ClusterConfig,
    pub(super) seed: u32,
    pub(super) slices: Claims,
    pub(super) guest_networks: Vec<IpNet>,
    /// Whether a handover was still waiting for connections in these slices.
    pub(super) ends_a_wait: bool,
    /// Set as soon as one of the slices may return to this host.
    pub(super) is_cancelled: AtomicBool,
}

/// What a sweep has done.
#[derive(Default)]
pub(super) struct Swept {
    pub(super) counts: GivenUpByService,
    pub(super) closed: Closed,
}

impl Sweep {
    pub(super) fn run(&self, rules: &mut Rules) -> Result<Swept, NetlinkError> {
        let started_at = clock::now();
        let config = &self.config;
        let selector = Selector {
            sweep: self,
            filter: ConnectionFilter::new(config),
            own_addresses: addresses::list(None).collect(),
        };

        let is_relevant = |entry: &Connection| {
            entry.protocol == Protocol::Tcp || selector.filter.needs_slice(entry)
        };
        let entries = rules.selected_connections(&config.vips, config.router, &is_relevant)?;

        let mut counts = GivenUpByService::new();
        let sockets = close_sockets(&selector, &entries, &mut counts);

        let mut connections: Vec<_> = sockets.values().copied().collect();
        connections.retain(|connection| config.is_client_address(connection.server.ip()));
        let closed = Closed {
            started_at,
            connections,
        };

        // With conntrackd, the entries describe the new owner's connections too, and a deletion
        // would be copied to that host.
        if replication::is_running() {
            return Ok(Swept { counts, closed });
        }

        let ends_here = |entry: &Connection| {
            let is_for_vip = config.vips.contains(&entry.server.0);
            entry.protocol == Protocol::Tcp
                && (is_for_vip || sockets.contains_key(&socket_of(entry)))
        };
        for entry in &entries {
            let is_left_open = self.ends_a_wait && entry.is_live() && !ends_here(entry);
            if is_left_open && let Some(service) = selector.select_entry(entry) {
                counts.entry(service).or_default().left_open += 1;
            }
        }

        let is_obsolete =
            |entry: &Connection| ends_here(entry) && selector.select_entry(entry).is_some();
        if entries.iter().any(is_obsolete)
            && let Err(error) = rules.delete_connections(&config.vips, &is_obsolete)
        {
            tracing::warn!("{error}");
        }
        Ok(Swept { counts, closed })
    }
}

/// Closes the selected sockets, adds them to `counts`, and returns each with the connection that its
/// client knows.
fn close_sockets(
    selector: &Selector<'_>,
    entries: &[Connection],
    counts: &mut GivenUpByService,
) -> BTreeMap<SocketEnds, list::Connection> {
    // If a port is redirected, only conntrack knows which service a socket belongs to.
    let entry_by_socket: BTreeMap<SocketEnds, &Connection> = entries
        .iter()
        .filter(|entry| entry.protocol == Protocol::Tcp)
        .map(|entry| (socket_of(entry), entry))
        .collect();

    let selected = RefCell::new(BTreeMap::new());
    let outcome = connection_reset::reset_selected(|local, remote| {
        let service = match entry_by_socket.get(&(local, remote)) {
            Some(entry) => selector.select_entry(entry),
            None => selector.select_untracked(local, remote),
        };
        let Some(service) = service else {
            return false;
        };
        selected.borrow_mut().insert((local, remote), service);
        true
    });
    let selected = selected.into_inner();

    for service in selected.values() {
        let count = counts.entry(service.clone()).or_default();
        match outcome {
            Ok(_) => count.closed += 1,
            Err(_) => count.left_open += 1,
        }
    }
    if let Err(error) = outcome {
        super::warn_of_open_sockets(&error);
    }

    let mut sockets = BTreeMap::new();
    for ends in selected.into_keys() {
        let (server, client) = match entry_by_socket.get(&ends) {
            Some(entry) => ((entry.vip, entry.port), (entry.client, entry.client_port)),
            None => ends,
        };
        let connection = list::Connection {
            server: server.into(),
            client: client.into(),
        };
        sockets.insert(ends, connection);
    }
    sockets
}

/// Returns the socket that a connection has if it ends on this host.
fn socket_of(entry: &Connection) -> SocketEnds {
    (entry.server, entry.reply_dst)
}

/// Finds the connections that a sweep gives up, and names their service.
struct Selector<'a> {
    sweep: &'a Sweep,
    filter: ConnectionFilter<'a>,
    own_addresses: BTreeSet<IpAddr>,
}

impl Selector<'_> {
    fn select_entry(&self, entry: &Connection) -> Option<String> {
        let (service, slice) = service_and_slice(&self.sweep.config, self.sweep.seed, entry);
        let is_selected =
            self.filter.needs_slice(entry) && self.covers(&service, slice, entry.client);
        is_selected.then_some(service)
    }

    /// Selects a socket without a conntrack entry, such as one that has been idle since a restart.
    fn select_untracked(&self, local: Endpoint, (client, port): Endpoint) -> Option<String> {
        let config = &self.sweep.config;
        let service = self.service_at(local)?;
        let affinity = setup::affinity(config, service);
        let slice = affinity.slice_of(client, Some(port), config.slices, self.sweep.seed);
        self.covers(service, slice, client)
            .then(|| service.to_owned())
    }

    /// Returns the service of a socket at a VIP, or at one of the `addresses` that have moved.
    fn service_at(&self, (address, port): Endpoint) -> Option<&str> {
        let config = &self.sweep.config;
        let mut services = config.services.iter();

        if config.vips.contains(&address) {
            // A director may have forwarded the connection from another port, without conntrack.
            if services.any(|service| service.backends.is_some()) {
                return None;
            }
            return Some(setup::service_at(
                config,
                address,
                onemac_config::Protocol::Tcp,
                port,
            ));
        }

        if self.own_addresses.contains(&address) {
            return None;
        }
        services
            .find(|service| {
                service
                    .addresses
                    .iter()
                    .any(|entry| entry.address == address)
            })
            .map(|service| service.name.as_str())
    }

    fn covers(&self, service: &str, slice: u32, client: IpAddr) -> bool {
        let slices = self.sweep.slices.get(service);
        slices.is_some_and(|slices| slices.contains(slice))
            && !self.is_local(client)
            && !self.sweep.is_cancelled.load(Ordering::Relaxed)
    }

    /// Returns whether a client is this host or one of its guests, which need no slice.
    fn is_local(&self, client: IpAddr) -> bool {
        let guest_networks = &self.sweep.guest_networks;
        self.own_addresses.contains(&client)
            || self.sweep.config.vips.contains(&client)
            || guest_networks
                .iter()
                .any(|network| network.contains(&client))
    }
}
