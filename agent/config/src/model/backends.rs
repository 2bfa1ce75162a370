//! The real servers of a service in director mode.

use std::net::IpAddr;
use std::time::Duration;

use super::Check;
use crate::keywords::{Engine, Flag, Method, Scheduler};

/// The real servers of a service and how to forward traffic to them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Backends {
    /// How packets are forwarded to the servers.
    pub method: Method,
    /// The encapsulation to use with [`Method::Tunnel`].
    pub tunnel: Tunnel,
    /// The kernel subsystem that forwards packets.
    pub engine: Engine,
    /// The algorithm that picks a server for each new connection.
    pub scheduler: Scheduler,
    /// Scheduler and service flags, sorted and without duplicates.
    pub flags: Vec<Flag>,
    /// How long a client sticks to its server, in whole seconds from 1 s to 24 h.
    pub persistence: Option<Duration>,
    /// The size of the client networks that persistence treats as one client, or `None` to treat
    /// each address separately. Only valid with `persistence`.
    pub netmask: Option<Netmask>,
    /// The firewall mark of a single IPVS virtual service that covers all ports. It is non-zero and
    /// unique among services. If `None`, there is one virtual service per address, protocol and
    /// port.
    pub fwmark: Option<u32>,
    /// The VIP through which the servers route their replies. Only valid with [`Method::Nat`].
    pub gateway: Option<Gateway>,
    /// With [`Method::Nat`], whether servers see the director's address instead of the client's.
    pub snat: bool,
    /// With [`Method::Nat`] and without `snat`, the source address of the probes that verify a
    /// server's return path. No machine may use this address. If `None`, an address that is not in
    /// use anywhere is chosen.
    pub test_client: Option<IpAddr>,
    /// The minimum number of healthy servers. Below it, clients are sent to the sorry server.
    pub quorum: Quorum,
    /// The fallback server, used while fewer servers are healthy than `quorum` requires.
    pub sorry: Option<SorryServer>,
    /// The time over which a recovered server ramps up to its full weight, 1 s to 1 h. If `None`,
    /// it gets its full weight immediately.
    pub slow_start: Option<Duration>,
    /// Whether a server that becomes unhealthy keeps its connections as long as other servers are
    /// healthy.
    pub inhibit_on_failure: bool,
    /// The real servers in file order, 1 to 256.
    pub servers: Vec<Server>,
    /// The health check for real servers that do not have their own.
    pub check: Option<Check>,
}

/// The minimum healthy capacity that a service needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Quorum {
    /// A number of healthy servers, from 1 to the total number of servers.
    Servers(u16),
    /// A total weight of healthy servers, as in keepalived.
    Weight {
        /// The required total weight, at least 1.
        weight: u32,
        /// The margin below `weight` at which quorum is lost, and above it at which quorum is
        /// regained. Always less than `weight`.
        hysteresis: u32,
    },
}

impl Backends {
    /// Returns the engine in use, which is never [`Engine::Auto`]. That resolves to nftables unless
    /// a setting is supported [only by IPVS](Self::ipvs_only_setting).
    #[must_use]
    pub fn effective_engine(&self) -> Engine {
        match self.engine {
            Engine::Auto if self.ipvs_only_setting().is_some() => Engine::Ipvs,
            Engine::Auto => Engine::Nft,
            named => named,
        }
    }

    /// Returns the first setting that only IPVS supports, as it is written in the config.
    #[must_use]
    pub fn ipvs_only_setting(&self) -> Option<String> {
        if self.method == Method::Tunnel {
            Some("method: tunnel".to_owned())
        } else if counts_connections(self.scheduler) {
            Some(format!("scheduler: {}", self.scheduler))
        } else if self.flags.contains(&Flag::Ops) {
            Some("flags: [ops]".to_owned())
        } else if self.servers.iter().any(|server| server.u_threshold > 0) {
            Some("u_threshold".to_owned())
        } else if self.netmask.is_some_and(|mask| !mask.is_supported_by_nft()) {
            Some("netmask".to_owned())
        } else {
            None
        }
    }
}

/// Whether the scheduler's choice depends on more than the client.
pub(crate) fn counts_connections(scheduler: Scheduler) -> bool {
    !matches!(
        scheduler,
        Scheduler::Rr | Scheduler::Wrr | Scheduler::Sh | Scheduler::Mh
    )
}

/// The encapsulation used to tunnel packets to a real server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Tunnel {
    /// IP in IP.
    #[default]
    Ipip,
    /// Generic UDP encapsulation.
    Gue {
        /// UDP port on which the servers receive the packets.
        port: u16,
    },
    /// Generic routing encapsulation.
    Gre,
}

/// The prefix length for persistence. Clients in the same network are treated as one client.
/// Clients in the other address family are treated individually.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Netmask {
    /// An IPv4 prefix length, 1 to 32.
    V4(u8),
    /// An IPv6 prefix length, 1 to 128.
    V6(u8),
}

impl Netmask {
    /// Whether nftables can group clients by this prefix length, as it does for
    /// `affinity: network`.
    pub(crate) fn is_supported_by_nft(self) -> bool {
        matches!(self, Netmask::V4(24 | 32) | Netmask::V6(64 | 128))
    }
}

/// A VIP on the real servers' network, through which they route their replies.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Gateway {
    /// The address that servers use as their gateway. It must not be listed in `vips` or belong to
    /// a host.
    pub address: IpAddr,
    /// The interface connected to the servers' network.
    pub interface: String,
}

/// Address of a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ServerAddress {
    /// The server at this address.
    Ip(IpAddr),
    /// The forwarding director itself, known in LVS as the "local node".
    Local,
}

/// The fallback server, used when too few real servers are healthy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct SorryServer {
    /// Address of the server.
    pub address: ServerAddress,
    /// See [`Server::port`].
    pub port: Option<u16>,
}

/// A real server.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Server {
    /// The machine's name, which all of its entries may share. It is neither an address nor `local`.
    pub name: Option<String>,
    /// Address of the server.
    pub address: ServerAddress,
    /// The server's port, if it differs from the service's. Only valid with [`Method::Nat`].
    pub port: Option<u16>,
    /// The server's share relative to the other servers, 0 to 65,535. A server with weight 0 gets
    /// no new connections.
    pub weight: u16,
    /// The connection count at which the server stops getting new connections, or 0 for no limit.
    pub u_threshold: u32,
    /// The connection count below which the server gets new connections again, at most
    /// `u_threshold`. If 0, the kernel uses three quarters of `u_threshold`.
    pub l_threshold: u32,
    /// The server's own health check, or `None` to use the one shared by all servers.
    pub check: Option<Check>,
}
