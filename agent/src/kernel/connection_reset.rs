//! Lists the ports of local servers and resets their connections through sock_diag(7), like `ss -l`
//! and `ss -K`. Both endpoints of a connection get an error immediately.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use onemac_decisions::waking::closed::Closed;
use onemac_decisions::waking::list::Connection;
use onemac_linux::sock_diag::{self, States, Transport};
use onemac_rules::{DesiredState, Protocol, Service};

use crate::util::clock;
use crate::util::names::pluralize;

/// An address and a port.
pub type Endpoint = (IpAddr, u16);

/// Resets the local TCP connections of the named services, and logs the result.
pub fn cut_connections(wanted: &DesiredState, names: &BTreeSet<String>) -> Closed {
    let mut closed = Closed {
        started_at: clock::now(),
        connections: Vec::new(),
    };

    let services = wanted.services.iter();
    for service in services.filter(|service| names.contains(&service.name)) {
        match reset_service(wanted, service) {
            Ok(connections) if connections.is_empty() => {}
            Ok(connections) => {
                tracing::info!(
                    "closed {} of service {}, which has `cut_connections`",
                    pluralize(connections.len() as u64, "connection"),
                    service.name
                );
                closed.connections.extend(connections);
            }
            Err(error) => tracing::warn!(
                "cannot close the connections of service {}: {error} (the kernel needs \
                 CONFIG_INET_DIAG_DESTROY); their packets are dropped, and the server will time \
                 them out",
                service.name
            ),
        }
    }
    closed
}

/// Resets and returns all local TCP connections on this service's addresses and ports.
fn reset_service(wanted: &DesiredState, service: &Service) -> io::Result<Vec<Connection>> {
    let addresses = addresses_of(wanted, service);
    let sockets = sock_diag::list(Transport::Tcp, States::CONNECTED, |socket| {
        addresses.contains(&socket.local.ip()) && has_tcp_port(service, socket.local.port())
    })?;
    sock_diag::destroy(&sockets)?;

    let connections = sockets.iter().map(|socket| Connection {
        server: socket.local,
        client: socket.remote,
    });
    Ok(connections.collect())
}

/// Returns the VIPs and floating addresses at which a service that this host does not accept may
/// have sockets.
///
/// A service without a floating address of its own uses those of linked services. The rules do not
/// know the links, so this takes every floating address that the host has had to give up.
fn addresses_of(wanted: &DesiredState, service: &Service) -> Vec<IpAddr> {
    let floating = wanted.addresses.iter().filter(|it| wanted.is_floating(it));
    let mut used = Vec::from_iter(floating.clone().filter(|it| it.service == service.name));
    if used.is_empty() {
        used.extend(floating.filter(|entry| !wanted.is_active_for(entry)));
    }

    let vips = service.vips_among(&wanted.vips).iter().copied();
    vips.chain(used.iter().map(|entry| entry.address)).collect()
}

fn has_tcp_port(service: &Service, port: u16) -> bool {
    let mut listed = service.listed_ports();
    service.matches_all_ports()
        || listed.any(|(protocol, ports)| protocol == Protocol::Tcp && ports.contains(port))
}

/// Resets the local TCP connections that are selected by their local and remote end. Returns how
/// many were reset.
pub fn reset_selected(is_selected: impl Fn(Endpoint, Endpoint) -> bool) -> io::Result<usize> {
    let endpoint = |address: SocketAddr| (address.ip(), address.port());
    let selected = sock_diag::list(Transport::Tcp, States::CONNECTED, |socket| {
        is_selected(endpoint(socket.local), endpoint(socket.remote))
    })?;
    sock_diag::destroy(&selected)
}

/// Returns the TCP ports on which local servers accept connections to a VIP.
pub fn listening_ports(vips: &[IpAddr]) -> io::Result<BTreeSet<u16>> {
    let listeners = sock_diag::list(Transport::Tcp, States::LISTENING, |socket| {
        let address = socket.local.ip();
        address.is_unspecified() || vips.contains(&address)
    })?;
    Ok(listeners.iter().map(|socket| socket.local.port()).collect())
}

/// Returns whether the kernel can reset connections.
pub fn is_supported() -> io::Result<bool> {
    sock_diag::can_destroy()
}
