//! The addresses and ports of a site.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub const GOSSIP_PORT: u16 = 7946;
/// A port that no service lists, as is usual for SSH.
pub const UNLISTED_PORT: u16 = 7000;
/// The number of the real servers' shared gateway in its network.
pub const GATEWAY: u8 = 254;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum IpVersion {
    V4,
    V6,
}

impl IpVersion {
    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv4() {
            Self::V4
        } else {
            Self::V6
        }
    }

    /// Parses a choice such as `ipv6+ipv4`.
    pub fn list(choice: &str) -> Vec<Self> {
        let version = |name| if name == "ipv4" { Self::V4 } else { Self::V6 };
        choice.split('+').map(version).collect()
    }
}

/// A /24 and a /64. The router, if there is one, has the number 1.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Network {
    /// The hosts' eth0.
    Lan,
    /// A second subnet on the LAN, in which the hosts have no address.
    OtherSubnet,
    /// The hosts' eth1, for gossip and real servers.
    Behind,
    /// The hosts' eth2, for `addresses` and `router`.
    Upstream,
    /// Beyond the upstream machine, and reachable only with a service's `routes`.
    Remote(u8),
    /// Between the host with this number and its container.
    Container(u8),
    /// Beyond the router. Each client has its own network, so that every `affinity` spreads them.
    Client(u8),
}

impl Network {
    pub fn remote(service: &str) -> Self {
        Self::Remote(if service == "a" { 1 } else { 2 })
    }

    pub fn address(self, version: IpVersion, number: u8) -> IpAddr {
        let (v4, v6) = match self {
            Self::Lan => ([192, 0, 2], [0, 1]),
            Self::OtherSubnet => ([10, 66, 0], [0x66, 0]),
            Self::Behind => ([10, 77, 0], [0x77, 0]),
            Self::Upstream => ([10, 88, 0], [0x88, 0]),
            Self::Remote(index) => ([10, 50, index], [0x50, index]),
            Self::Container(index) => ([10, 40, index], [0x40, index]),
            Self::Client(index) => ([198, 19, index], [0x19, index]),
        };

        match version {
            IpVersion::V4 => Ipv4Addr::new(v4[0], v4[1], v4[2], number).into(),
            IpVersion::V6 => Ipv6Addr::new(
                0x2001,
                0xdb8,
                v6[0].into(),
                v6[1].into(),
                0,
                0,
                0,
                number.into(),
            )
            .into(),
        }
    }

    pub fn host(self, version: IpVersion, number: u8) -> IpAddr {
        self.address(version, 10 + number)
    }

    pub fn real_server(self, version: IpVersion, number: u8) -> IpAddr {
        self.address(version, 150 + number)
    }

    pub fn real_server_name(self, number: u8) -> String {
        let place = if self == Self::Lan { "lan" } else { "behind" };
        format!("s{number}-{place}")
    }
}

pub fn with_prefix(address: IpAddr) -> String {
    let length = if address.is_ipv4() { 24 } else { 64 };
    format!("{address}/{length}")
}

/// The ports that one service may use.
pub struct Ports {
    pub first: u16,
    pub last: u16,
    /// The real servers' port, if `nat` translates it.
    pub translated: u16,
    /// The check has its own port, so that it can fail while connections continue.
    pub health: u16,
}

impl Ports {
    pub fn of(service: &str) -> Self {
        let first = if service == "a" { 8000 } else { 9000 };
        Self {
            first,
            last: first + 5,
            translated: first + 80,
            health: first + 99,
        }
    }
}
