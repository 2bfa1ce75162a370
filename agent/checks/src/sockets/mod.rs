//! Finds the sockets of a service's server on this host. These calls block.

mod overflows;
#[cfg(test)]
mod tests;
mod watch;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use onemac_config::{ClusterConfig, PortRange, Protocol, Service};
use onemac_linux::sock_diag::{self, SocketInfo, States, Transport};

pub use self::overflows::{Overflow, OverflowMeter};
pub use self::watch::PortWatch;

/// Queues of this length are long, however much room they have left.
const LONG_QUEUE_CONNECTIONS: u32 = 8;
const LONG_QUEUE_BYTES: u32 = 32 * 1024;

/// Where the clients of a service reach its server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePorts {
    pub(crate) client_addresses: Vec<IpAddr>,
    pub(crate) ports: Vec<PortRange>,
    /// The service's protocols.
    pub protocols: Vec<Protocol>,
}

impl ServicePorts {
    /// Returns `None` if the server is elsewhere or its ports are unknown. The service `default`
    /// has no ports, so those of its checks are used.
    #[must_use]
    pub fn of(config: &ClusterConfig, service: &Service) -> Option<Self> {
        let mut ports = service.ports.clone();
        let mut protocols = service.protocols.clone();
        if ports.is_empty() {
            let checked = service.check.iter().filter_map(|check| check.port);
            ports = checked.map(PortRange::single).collect();
            protocols = vec![Protocol::Tcp, Protocol::Udp];
        }
        if ports.is_empty() || service.backends.is_some() {
            return None;
        }

        Some(ServicePorts {
            client_addresses: config.client_addresses_of(&service.name),
            ports,
            protocols,
        })
    }

    /// Returns those of one protocol's [`listeners`] that receive the service's requests.
    fn select(&self, listeners: &[SocketInfo]) -> Vec<SocketInfo> {
        let candidates = listeners.iter().filter(|socket| self.has_port_of(socket));
        let vips = BTreeSet::from_iter(self.client_addresses.iter().copied());

        // A socket that is bound to a VIP takes precedence over one on the wildcard address.
        let mut bound_vips: BTreeMap<u16, BTreeSet<IpAddr>> = BTreeMap::new();
        for SocketInfo { local, .. } in candidates.clone() {
            if vips.contains(&local.ip()) {
                bound_vips
                    .entry(local.port())
                    .or_default()
                    .insert(local.ip());
            }
        }

        let receives_requests = |socket: &&SocketInfo| {
            let address = socket.local.ip();
            if !address.is_unspecified() {
                return vips.contains(&address);
            }

            let bound = bound_vips.get(&socket.local.port());
            vips.iter()
                .filter(|vip| address.is_ipv6() || vip.is_ipv4())
                .any(|vip| bound.is_none_or(|bound| !bound.contains(vip)))
        };
        candidates.filter(receives_requests).copied().collect()
    }

    pub(crate) fn listeners(&self) -> io::Result<Vec<SocketInfo>> {
        let mut sockets = Vec::new();
        for protocol in &self.protocols {
            sockets.extend(self.select(&listeners(*protocol)?));
        }
        Ok(sockets)
    }

    /// Returns the cookies of up to `limit` connections of clients, whether accepted or not.
    pub(crate) fn connections(&self, limit: usize) -> io::Result<BTreeSet<u64>> {
        let sockets = sock_diag::list_up_to(limit, Transport::Tcp, States::OPEN, |socket| {
            // Health checks connect from the VIP.
            let address = socket.local.ip();
            self.has_port_of(socket)
                && self.client_addresses.contains(&address)
                && socket.remote.ip() != address
        })?;
        Ok(sockets.iter().map(|socket| socket.cookie).collect())
    }

    /// Keeps only the protocol and port of one socket.
    pub(crate) fn narrowed_to(&self, socket: &SocketInfo) -> Self {
        ServicePorts {
            client_addresses: self.client_addresses.clone(),
            ports: vec![PortRange::single(socket.local.port())],
            protocols: vec![protocol_of(socket)],
        }
    }

    fn has_port_of(&self, socket: &SocketInfo) -> bool {
        let port = socket.local.port();
        self.protocols.contains(&protocol_of(socket))
            && self.ports.iter().any(|range| range.contains(port))
    }
}

/// Lists the sockets on which any program waits for new clients.
fn listeners(protocol: Protocol) -> io::Result<Vec<SocketInfo>> {
    match protocol {
        Protocol::Tcp => sock_diag::list(Transport::Tcp, States::LISTENING, |_| true),
        Protocol::Udp => sock_diag::list(Transport::Udp, States::UNCONNECTED, |_| true),
    }
}

pub(crate) fn protocol_of(socket: &SocketInfo) -> Protocol {
    match socket.transport {
        Transport::Tcp => Protocol::Tcp,
        Transport::Udp => Protocol::Udp,
    }
}

/// Returns whether many requests wait for the server to read or accept them.
pub(crate) fn has_long_queue(socket: &SocketInfo) -> bool {
    let long = match socket.transport {
        Transport::Tcp => LONG_QUEUE_CONNECTIONS,
        Transport::Udp => LONG_QUEUE_BYTES,
    };
    socket.queued >= long || is_half_full(socket)
}

fn is_half_full(socket: &SocketInfo) -> bool {
    socket.queued > socket.queue_limit / 2
}
