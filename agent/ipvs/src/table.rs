//! Types for the IPVS table: virtual services and their real servers ("destinations").

use std::fmt;
use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// Identifies a virtual service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Key {
    /// Matches packets to an address and port. Port 0 matches every port that has no service of its
    /// own.
    Address {
        /// The virtual IP.
        address: IpAddr,
        /// The transport protocol.
        protocol: Protocol,
        /// The port.
        port: u16,
    },
    /// Matches packets with a firewall mark.
    Mark {
        /// The firewall mark, which is non-zero.
        mark: u32,
        /// Whether the service matches IPv6 packets rather than IPv4 packets.
        ipv6: bool,
    },
}

impl Key {
    /// Whether the service is for IPv6 packets.
    #[must_use]
    pub fn is_ipv6(&self) -> bool {
        match self {
            Key::Address { address, .. } => address.is_ipv6(),
            Key::Mark { ipv6, .. } => *ipv6,
        }
    }
}

/// The transport protocols that IPVS can balance.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Protocol {
    /// TCP (IP protocol 6).
    Tcp,
    /// UDP (IP protocol 17).
    Udp,
    /// SCTP (IP protocol 132).
    Sctp,
}

/// A virtual service with its scheduling settings and real servers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// The key that identifies the service.
    pub key: Key,
    /// The scheduler's name; its module is `ip_vs_NAME`.
    pub scheduler: String,
    /// See [`Flags`].
    pub flags: Flags,
    /// How long a client sticks to its server, in seconds.
    pub persistence_s: Option<u32>,
    /// The prefix length by which persistence groups clients.
    pub netmask_bits: u8,
    /// Real servers, in any order.
    pub destinations: Vec<Destination>,
}

/// Service flags, with the same bit values as in the kernel.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Flags(pub u32);

impl Flags {
    /// Clients stick to the same server until the persistence timeout expires.
    pub const PERSISTENT: Flags = Flags(0x01);
    /// Set by the kernel while the service is in its hash table.
    pub const HASHED: Flags = Flags(0x02);
    /// Each UDP datagram is scheduled independently.
    pub const ONE_PACKET: Flags = Flags(0x04);
    /// The scheduler's first flag: `sh-fallback`, `mh-fallback`.
    pub const SCHEDULER_1: Flags = Flags(0x08);
    /// The scheduler's second flag: `sh-port`, `mh-port`.
    pub const SCHEDULER_2: Flags = Flags(0x10);
    /// The scheduler's third flag.
    pub const SCHEDULER_3: Flags = Flags(0x20);

    /// Whether all flags in `other` are set.
    #[must_use]
    pub const fn contains(self, other: Flags) -> bool {
        self.0 & other.0 == other.0
    }

    /// Returns the union of both sets of flags.
    #[must_use]
    pub const fn with(self, other: Flags) -> Flags {
        Flags(self.0 | other.0)
    }

    /// Returns these flags with those in `other` cleared.
    #[must_use]
    pub const fn without(self, other: Flags) -> Flags {
        Flags(self.0 & !other.0)
    }
}

/// A real server of a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Destination {
    /// The server's address. If it is one of the director's own addresses, the director itself acts
    /// as the server (the "local node").
    pub address: IpAddr,
    /// The server's port. It equals the service's port unless packets are masqueraded.
    pub port: u16,
    /// How packets are forwarded to the server.
    pub method: Method,
    /// The server's share relative to the other servers. With weight 0, it keeps its existing
    /// connections but gets no new ones.
    pub weight: u32,
    /// The connection count at which the server stops getting new connections, or 0 for no limit.
    pub u_threshold: u32,
    /// The connection count below which the server gets new connections again. If 0, it is three
    /// quarters of `u_threshold`.
    pub l_threshold: u32,
}

impl Destination {
    /// Returns the address and port that identify the server within its service.
    #[must_use]
    pub fn key(&self) -> (IpAddr, u16) {
        (self.address, self.port)
    }
}

/// How packets are forwarded to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Method {
    /// NAT: addresses are rewritten in both directions (`-m`).
    Masquerade,
    /// Packets are delivered to the director itself. The kernel reports this method, but ipvsadm
    /// has no option for it.
    Local,
    /// Each packet is encapsulated in another packet (`-i`).
    Tunnel(Tunnel),
    /// Direct routing: the packet is sent unchanged to another machine in a new frame (`-g`).
    Route,
}

/// The encapsulation used by a tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tunnel {
    /// IP in IP.
    Ipip,
    /// Generic UDP encapsulation to this port.
    Gue {
        /// The server's UDP port.
        port: u16,
    },
    /// Generic routing encapsulation.
    Gre,
}

/// The current state of a service in the kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceState {
    /// The service, with its destinations.
    pub service: Service,
    /// The service's traffic counters.
    pub traffic: Traffic,
    /// Usage of each destination, in the order of `destinations`.
    pub usage: Vec<Usage>,
}

/// The connection counts and traffic counters of a destination.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Number of established connections.
    pub active: u32,
    /// Number of connections that are opening, closing or idle. All UDP connections count as
    /// inactive.
    pub inactive: u32,
    /// Number of clients bound to the destination by persistence.
    pub persistent: u32,
    /// The destination's traffic counters.
    pub traffic: Traffic,
}

impl Usage {
    /// Whether removing the destination would break connections.
    #[must_use]
    pub fn is_used(&self) -> bool {
        self.active + self.inactive > 0
    }
}

/// Traffic counters since the entry was created or last zeroed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Traffic {
    /// Number of connections scheduled.
    pub connections: u64,
    /// Packets from clients.
    pub packets_in: u64,
    /// Packets to clients that passed through the director.
    pub packets_out: u64,
    /// Bytes from clients.
    pub bytes_in: u64,
    /// Bytes to clients that passed through the director.
    pub bytes_out: u64,
}

/// A daemon that sends connection state to other directors or receives it from them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SyncDaemon {
    /// Role of the daemon.
    pub role: SyncRole,
    /// The interface on which the daemon sends and listens. Its messages are not authenticated.
    pub interface: String,
    /// ID of the group of directors that share connection state, 0 to 255.
    pub id: u8,
}

/// Role of a synchronisation daemon. A director may have one of each.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SyncRole {
    /// Sends this director's connections.
    Master,
    /// Receives the connections of other directors.
    Backup,
}

/// Idle connection timeouts in seconds. A value of 0 leaves that timeout unchanged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeouts {
    /// Timeout for established TCP connections.
    pub tcp: u32,
    /// Timeout for TCP connections that are closing.
    pub tcp_fin: u32,
    /// Timeout for UDP connections.
    pub udp: u32,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Protocol::Tcp => "TCP",
            Protocol::Udp => "UDP",
            Protocol::Sctp => "SCTP",
        })
    }
}
