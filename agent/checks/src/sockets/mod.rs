//! Finds the sockets of a service's server on this host. These calls block.

mod diag;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;

use onemac_config::{ClusterConfig, PortRange, Protocol, Service};

pub use self::diag::SocketInfo;

/// Queues of this length are long, however much room they have left.
const LONG_QUEUE_CONNECTIONS: u32 = 8;
const LONG_QUEUE_BYTES: u32 = 32 * 1024;

/// Lists the sockets on which any program waits for new clients.
///
/// # Errors
/// Fails if the kernel has no sock_diag support for the protocol.
pub fn listeners(protocol: Protocol) -> io::Result<Vec<SocketInfo>> {
    let states = match protocol {
        Protocol::Tcp => diag::LISTENING,
        Protocol::Udp => diag::UNCONNECTED,
    };

    let mut sockets = Vec::new();
    diag::dump(protocol, states, |socket| {
        sockets.push(socket);
        ControlFlow::Continue(())
    })?;
    Ok(sockets)
}

impl SocketInfo {
    /// Returns whether many requests wait for the server to read or accept them.
    #[must_use]
    pub fn has_long_queue(&self) -> bool {
        let long = match self.protocol {
            Protocol::Tcp => LONG_QUEUE_CONNECTIONS,
            Protocol::Udp => LONG_QUEUE_BYTES,
        };
        self.queued >= long || self.queued > self.queue_limit / 2
    }
}

/// Where the clients of a service reach its server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServicePorts {
    pub(crate) vips: Vec<IpAddr>,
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

        let vips = if service.vips.is_empty() {
            &config.vips
        } else {
            &service.vips
        };
        Some(ServicePorts {
            vips: vips.clone(),
            ports,
            protocols,
        })
    }

    /// Returns those of the [`listeners`] that receive the service's requests.
    #[must_use]
    pub fn select(&self, listeners: &[SocketInfo]) -> Vec<SocketInfo> {
        listeners
            .iter()
            .filter(|socket| self.has_port_of(socket))
            .filter(|socket| {
                self.vips
                    .iter()
                    .any(|vip| receives(socket, *vip, listeners))
            })
            .copied()
            .collect()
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
        let mut cookies = BTreeSet::new();
        diag::dump(Protocol::Tcp, diag::OPEN, |socket| {
            // Health checks connect from the VIP.
            let address = socket.local.ip();
            if self.has_port_of(&socket) && self.vips.contains(&address) && socket.remote != address
            {
                cookies.insert(socket.cookie);
            }

            if cookies.len() < limit {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        Ok(cookies)
    }

    /// Keeps only the protocol and port of one socket.
    pub(crate) fn narrowed_to(&self, socket: &SocketInfo) -> Self {
        ServicePorts {
            vips: self.vips.clone(),
            ports: vec![PortRange::single(socket.local.port())],
            protocols: vec![socket.protocol],
        }
    }

    fn has_port_of(&self, socket: &SocketInfo) -> bool {
        let port = socket.local.port();
        self.protocols.contains(&socket.protocol)
            && self.ports.iter().any(|range| range.contains(port))
    }
}

/// Returns whether a socket gets packets for a VIP. A socket that is bound to the VIP takes
/// precedence over one on the wildcard address.
fn receives(socket: &SocketInfo, vip: IpAddr, listeners: &[SocketInfo]) -> bool {
    let address = socket.local.ip();
    if !address.is_unspecified() {
        return address == vip;
    }

    let exact = SocketAddr::new(vip, socket.local.port());
    let is_shadowed = listeners
        .iter()
        .any(|other| other.protocol == socket.protocol && other.local == exact);
    !is_shadowed && (address.is_ipv6() || vip.is_ipv4())
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn sees_drops_only_at_the_sockets_of_the_service() {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = server.local_addr().unwrap();
        let other = UdpSocket::bind(("127.0.0.2", address.port())).unwrap();
        socket2::SockRef::from(&server)
            .set_recv_buffer_size(8192)
            .unwrap();
        let sockets_at = |socket: &UdpSocket| {
            let service = ServicePorts {
                vips: vec![socket.local_addr().unwrap().ip()],
                ports: vec![PortRange::single(address.port())],
                protocols: vec![Protocol::Udp],
            };
            let sockets = service.listeners().unwrap();
            Vec::from_iter(
                sockets
                    .iter()
                    .map(|socket| (socket.drops > 0, socket.has_long_queue())),
            )
        };

        for _ in 0..200 {
            other.send_to(b"request", address).unwrap();
        }

        assert_eq!(sockets_at(&server), [(true, true)]);
        assert_eq!(sockets_at(&other), [(false, false)]);
    }
}
