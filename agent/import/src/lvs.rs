//! A source-independent model of LVS virtual services.

use std::net::{IpAddr, Ipv4Addr};
use std::time::Duration;

use onemac_config::{Check, Flag, Keyword, Method, Netmask, Protocol, Scheduler, Tunnel};

/// The traffic that a virtual service matches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Target {
    /// An address and port. Port 0 matches every port that no other service uses.
    Address {
        protocol: Protocol,
        address: IpAddr,
        port: u16,
    },
    /// Packets that a firewall rule has marked.
    Mark { mark: u32, ipv6: bool },
}

impl Target {
    /// Returns the address, unless this is a firewall mark.
    pub(crate) fn address(self) -> Option<IpAddr> {
        match self {
            Target::Address { address, .. } => Some(address),
            Target::Mark { .. } => None,
        }
    }
}

/// The total weight of healthy servers below which the sorry server takes over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct WeightQuorum {
    pub(crate) weight: u32,
    pub(crate) hysteresis: u32,
}

impl WeightQuorum {
    pub(crate) const ANY_SERVER: Self = Self {
        weight: 1,
        hysteresis: 0,
    };
}

/// An LVS virtual service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VirtualService {
    pub(crate) line: usize,
    /// Name in the source, if any.
    pub(crate) name: Option<String>,
    pub(crate) target: Target,
    /// The protocol of the marked packets, as far as the source specifies it.
    pub(crate) marked: Protocol,
    pub(crate) scheduler: Scheduler,
    pub(crate) flags: Vec<Flag>,
    pub(crate) persistence: Option<Duration>,
    pub(crate) netmask: Option<Netmask>,
    pub(crate) quorum: WeightQuorum,
    pub(crate) sorry: Option<(IpAddr, Option<u16>)>,
    /// Whether a server that fails its check keeps its connections.
    pub(crate) inhibit_on_failure: bool,
    pub(crate) check: Option<Check>,
    pub(crate) servers: Vec<RealServer>,
    /// The check of each server, in the same order. Empty if all servers share one check.
    pub(crate) checks: Vec<Option<Check>>,
    /// Whether each node is its own only real server, so that the VRRP master serves all clients.
    pub(crate) is_master_only: bool,
}

impl VirtualService {
    pub(crate) fn new(line: usize, target: Target) -> Self {
        VirtualService {
            line,
            name: None,
            target,
            marked: Protocol::Tcp,
            // This is the default in both ipvsadm and keepalived.
            scheduler: Scheduler::Wlc,
            flags: Vec::new(),
            persistence: None,
            netmask: None,
            quorum: WeightQuorum::ANY_SERVER,
            sorry: None,
            inhibit_on_failure: true,
            check: None,
            servers: Vec::new(),
            checks: Vec::new(),
            is_master_only: false,
        }
    }
}

/// An LVS real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RealServer {
    pub(crate) line: usize,
    pub(crate) address: IpAddr,
    /// The server's port. `None` or 0 means the service's port.
    pub(crate) port: Option<u16>,
    pub(crate) method: Method,
    /// The tunnel type, for [`Method::Tunnel`].
    pub(crate) tunnel: Tunnel,
    pub(crate) weight: u32,
    pub(crate) u_threshold: u32,
    pub(crate) l_threshold: u32,
}

impl RealServer {
    pub(crate) fn new(line: usize, address: IpAddr, port: Option<u16>, method: Method) -> Self {
        RealServer {
            line,
            address,
            port,
            method,
            tunnel: Tunnel::Ipip,
            weight: 1,
            u_threshold: 0,
            l_threshold: 0,
        }
    }
}

/// Parses a scheduler name. The error message lists the valid names.
pub(crate) fn scheduler(name: &str) -> Result<Scheduler, String> {
    word(name).ok_or_else(|| {
        format!(
            "`{name}` is not a scheduler; expected one of {}",
            words::<Scheduler>()
        )
    })
}

/// Parses a flag name. The error message lists the valid names.
pub(crate) fn flag(name: &str) -> Result<Flag, String> {
    word(name).ok_or_else(|| {
        format!(
            "`{name}` is not a scheduler flag; expected one of {}",
            words::<Flag>()
        )
    })
}

/// Parses a tunnel type, as named in ipvsadm and keepalived.
pub(crate) fn tunnel(kind: &str, port: Option<&str>) -> Result<Tunnel, String> {
    match (kind, port) {
        ("ipip", _) => Ok(Tunnel::Ipip),
        ("gre", _) => Ok(Tunnel::Gre),
        ("gue", Some(port)) => match port.parse() {
            Ok(port) if port > 0 => Ok(Tunnel::Gue { port }),
            _ => Err(format!("`{port}` is not a valid tunnel port")),
        },
        ("gue", None) => Err("a tunnel of type gue needs a port".into()),
        _ => Err(format!(
            "`{kind}` is not a tunnel type; expected ipip, gue or gre"
        )),
    }
}

/// The note for tunnel checksum options, which onemac does not support.
pub(crate) const TUNNEL_CHECKSUM_NOTE: &str =
    "tunnel checksum options are not supported; the tunnel is used without checksums";

fn word<W: Keyword>(name: &str) -> Option<W> {
    W::ALL.iter().copied().find(|word| word.as_str() == name)
}

fn words<W: Keyword>() -> String {
    W::ALL
        .iter()
        .map(|word| word.as_str())
        .collect::<Vec<_>>()
        .join(", ")
}

/// Parses a persistence netmask, which is a dotted mask for IPv4 or a prefix length for IPv6.
/// Returns `None` if it covers only a single client.
pub(crate) fn netmask(text: &str) -> Result<Option<Netmask>, String> {
    if let Ok(mask) = text.parse::<Ipv4Addr>() {
        let ones = mask.to_bits().leading_ones();
        let is_contiguous = ones + mask.to_bits().trailing_zeros() == 32;
        if ones == 0 || !is_contiguous {
            return Err(format!(
                "`{text}` is not a valid netmask, such as 255.255.255.0"
            ));
        }

        let length = u8::try_from(ones).unwrap_or(32);
        return Ok((length != 32).then_some(Netmask::V4(length)));
    }

    match text.parse::<u8>() {
        Ok(128) => Ok(None),
        Ok(length @ 1..128) => Ok(Some(Netmask::V6(length))),
        _ => Err(format!(
            "`{text}` is not a valid netmask. Use the form 255.255.255.0 for IPv4, or a prefix \
             length for IPv6"
        )),
    }
}
