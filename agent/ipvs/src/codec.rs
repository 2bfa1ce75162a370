//! Encodes and decodes messages of the generic netlink family "IPVS", as defined in
//! include/uapi/linux/ip_vs.h.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::attributes::{Reader, Writer};
use crate::difference::Change;
use crate::table::{
    Destination, Flags, Key, Method, Protocol, Service, SyncDaemon, SyncRole, Timeouts, Traffic,
    Tunnel, Usage,
};

/// Generic netlink command numbers.
pub(crate) mod command {
    pub(crate) const NEW_SERVICE: u8 = 1;
    pub(crate) const SET_SERVICE: u8 = 2;
    pub(crate) const DEL_SERVICE: u8 = 3;
    pub(crate) const GET_SERVICE: u8 = 4;
    pub(crate) const NEW_DEST: u8 = 5;
    pub(crate) const SET_DEST: u8 = 6;
    pub(crate) const DEL_DEST: u8 = 7;
    pub(crate) const GET_DEST: u8 = 8;
    pub(crate) const NEW_DAEMON: u8 = 9;
    pub(crate) const DEL_DAEMON: u8 = 10;
    pub(crate) const GET_DAEMON: u8 = 11;
    pub(crate) const SET_CONFIG: u8 = 12;
    pub(crate) const GET_CONFIG: u8 = 13;
}

/// Top-level attributes of a message.
const SERVICE: u16 = 1;
const DEST: u16 = 2;
const DAEMON: u16 = 3;
const TIMEOUT_TCP: u16 = 4;
const TIMEOUT_TCP_FIN: u16 = 5;
const TIMEOUT_UDP: u16 = 6;

/// Attributes of a service.
mod service {
    pub(super) const FAMILY: u16 = 1;
    pub(super) const PROTOCOL: u16 = 2;
    pub(super) const ADDRESS: u16 = 3;
    pub(super) const PORT: u16 = 4;
    pub(super) const FWMARK: u16 = 5;
    pub(super) const SCHEDULER: u16 = 6;
    pub(super) const FLAGS: u16 = 7;
    pub(super) const TIMEOUT: u16 = 8;
    pub(super) const NETMASK: u16 = 9;
    pub(super) const STATS64: u16 = 12;
}

/// Attributes of a destination.
mod dest {
    pub(super) const ADDRESS: u16 = 1;
    pub(super) const PORT: u16 = 2;
    pub(super) const METHOD: u16 = 3;
    pub(super) const WEIGHT: u16 = 4;
    pub(super) const U_THRESHOLD: u16 = 5;
    pub(super) const L_THRESHOLD: u16 = 6;
    pub(super) const ACTIVE: u16 = 7;
    pub(super) const INACTIVE: u16 = 8;
    pub(super) const PERSISTENT: u16 = 9;
    pub(super) const FAMILY: u16 = 11;
    pub(super) const STATS64: u16 = 12;
    pub(super) const TUNNEL_TYPE: u16 = 13;
    pub(super) const TUNNEL_PORT: u16 = 14;
}

/// Attributes of a synchronisation daemon.
mod daemon {
    pub(super) const STATE: u16 = 1;
    pub(super) const INTERFACE: u16 = 2;
    pub(super) const ID: u16 = 3;
}

const AF_INET: u16 = 2;
const AF_INET6: u16 = 10;

/// A command and its attributes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Message {
    pub(crate) command: u8,
    pub(crate) attributes: Vec<u8>,
}

impl Message {
    pub(crate) fn new(command: u8, fill: impl FnOnce(&mut Writer)) -> Self {
        let mut writer = Writer::default();
        fill(&mut writer);
        Message {
            command,
            attributes: writer.0,
        }
    }
}

/// Builds the message that applies a change.
pub(crate) fn change(change: &Change) -> Message {
    let with = |command, key: &Key, destination: &Destination| {
        Message::new(command, |w| {
            w.nested(SERVICE, |w| write_key(w, key));
            w.nested(DEST, |w| write_destination(w, destination));
        })
    };
    match change {
        Change::AddService(service) => {
            Message::new(command::NEW_SERVICE, |w| write_service(w, service))
        }
        Change::EditService(service) => {
            Message::new(command::SET_SERVICE, |w| write_service(w, service))
        }
        Change::DeleteService(key) => Message::new(command::DEL_SERVICE, |w| {
            w.nested(SERVICE, |w| write_key(w, key))
        }),
        Change::AddDestination(key, destination) => with(command::NEW_DEST, key, destination),
        Change::EditDestination(key, destination) => with(command::SET_DEST, key, destination),
        Change::DeleteDestination(key, destination) => with(command::DEL_DEST, key, destination),
    }
}

/// Builds a request for the destinations of a service.
pub(crate) fn get_destinations(key: &Key) -> Message {
    Message::new(command::GET_DEST, |w| {
        w.nested(SERVICE, |w| write_key(w, key))
    })
}

/// Builds a message that starts or stops a sync daemon.
pub(crate) fn sync_daemon(command: u8, of: &SyncDaemon) -> Message {
    let state = match of.role {
        SyncRole::Master => 1,
        SyncRole::Backup => 2,
    };
    Message::new(command, |w| {
        w.nested(DAEMON, |w| {
            w.u32(daemon::STATE, state);
            w.text(daemon::INTERFACE, &of.interface);
            w.u32(daemon::ID, of.id.into());
        });
    })
}

/// Builds a message that sets the timeouts.
pub(crate) fn timeouts(timeouts: Timeouts) -> Message {
    Message::new(command::SET_CONFIG, |w| {
        w.u32(TIMEOUT_TCP, timeouts.tcp);
        w.u32(TIMEOUT_TCP_FIN, timeouts.tcp_fin);
        w.u32(TIMEOUT_UDP, timeouts.udp);
    })
}

fn family(ipv6: bool) -> u16 {
    if ipv6 { AF_INET6 } else { AF_INET }
}

/// Encodes an address as the kernel's 16-byte union of IPv4 and IPv6 addresses.
fn address_bytes(address: IpAddr) -> [u8; 16] {
    match address {
        IpAddr::V6(v6) => v6.octets(),
        IpAddr::V4(v4) => {
            let mut bytes = [0; 16];
            bytes[..4].copy_from_slice(&v4.octets());
            bytes
        }
    }
}

fn write_key(w: &mut Writer, key: &Key) {
    w.u16(service::FAMILY, family(key.is_ipv6()));
    match key {
        Key::Mark { mark, .. } => w.u32(service::FWMARK, *mark),
        Key::Address {
            address,
            protocol,
            port,
        } => {
            w.u16(service::PROTOCOL, number(*protocol));
            w.bytes(service::ADDRESS, &address_bytes(*address));
            w.port(service::PORT, *port);
        }
    }
}

fn write_service(w: &mut Writer, of: &Service) {
    let persistent = if of.persistence_s.is_some() {
        Flags::PERSISTENT
    } else {
        Flags::default()
    };
    let flags = of.flags.without(Flags::PERSISTENT).with(persistent);
    w.nested(SERVICE, |w| {
        write_key(w, &of.key);
        w.text(service::SCHEDULER, &of.scheduler);
        // The flags are followed by a mask, which here selects all of them.
        w.bytes(
            service::FLAGS,
            &[flags.0.to_ne_bytes(), u32::MAX.to_ne_bytes()].concat(),
        );
        w.u32(service::TIMEOUT, of.persistence_s.unwrap_or(0));
        w.bytes(
            service::NETMASK,
            &netmask_bytes(of.netmask_bits, of.key.is_ipv6()),
        );
    });
}

/// Encodes a netmask: as a mask in network byte order for IPv4, or as a prefix length for IPv6.
fn netmask_bytes(bits: u8, ipv6: bool) -> [u8; 4] {
    if ipv6 {
        return u32::from(bits).to_ne_bytes();
    }
    u32::MAX
        .checked_shl(32 - u32::from(bits.min(32)))
        .unwrap_or(0)
        .to_be_bytes()
}

fn write_destination(w: &mut Writer, of: &Destination) {
    w.u16(dest::FAMILY, family(of.address.is_ipv6()));
    w.bytes(dest::ADDRESS, &address_bytes(of.address));
    w.port(dest::PORT, of.port);
    let (method, tunnel, port) = match of.method {
        Method::Masquerade => (0, 0, 0),
        Method::Local => (1, 0, 0),
        Method::Tunnel(Tunnel::Ipip) => (2, 0, 0),
        Method::Tunnel(Tunnel::Gue { port }) => (2, 1, port),
        Method::Tunnel(Tunnel::Gre) => (2, 2, 0),
        Method::Route => (3, 0, 0),
    };
    w.u32(dest::METHOD, method);
    w.u32(dest::WEIGHT, of.weight);
    w.u32(dest::U_THRESHOLD, of.u_threshold);
    w.u32(dest::L_THRESHOLD, of.l_threshold);
    w.u8(dest::TUNNEL_TYPE, tunnel);
    w.port(dest::TUNNEL_PORT, port);
}

fn number(protocol: Protocol) -> u16 {
    match protocol {
        Protocol::Tcp => 6,
        Protocol::Udp => 17,
        Protocol::Sctp => 132,
    }
}

/// Reads a service from a dump, without its destinations.
pub(crate) fn read_service(attributes: &[u8]) -> Option<(Service, Traffic)> {
    let all = Reader(attributes).nested(SERVICE)?;
    let ipv6 = all.u16(service::FAMILY)? == AF_INET6;
    let key = match all.u32(service::FWMARK) {
        Some(mark) if mark != 0 => Key::Mark { mark, ipv6 },
        _ => Key::Address {
            address: read_address(all.get(service::ADDRESS)?, ipv6)?,
            protocol: match all.u16(service::PROTOCOL)? {
                6 => Protocol::Tcp,
                17 => Protocol::Udp,
                _ => Protocol::Sctp,
            },
            port: all.port(service::PORT)?,
        },
    };
    let flags = Flags(u32::from_ne_bytes(*all.get(service::FLAGS)?.first_chunk()?));
    let netmask: [u8; 4] = *all.get(service::NETMASK)?.first_chunk()?;
    let bits = if ipv6 {
        u32::from_ne_bytes(netmask)
    } else {
        u32::from_be_bytes(netmask).leading_ones()
    };
    let found = Service {
        key,
        scheduler: all.text(service::SCHEDULER)?,
        flags: flags.without(Flags::HASHED).without(Flags::PERSISTENT),
        persistence_s: if flags.contains(Flags::PERSISTENT) {
            all.u32(service::TIMEOUT)
        } else {
            None
        },
        netmask_bits: u8::try_from(bits).ok()?,
        destinations: Vec::new(),
    };
    Some((found, traffic(all.nested(service::STATS64))))
}

/// Reads a destination from a dump. `ipv6` is the family of its service: older kernels do not
/// report the destination's.
pub(crate) fn read_destination(attributes: &[u8], ipv6: bool) -> Option<(Destination, Usage)> {
    let all = Reader(attributes).nested(DEST)?;
    let ipv6 = all
        .u16(dest::FAMILY)
        .map_or(ipv6, |family| family == AF_INET6);
    let method = match (all.u32(dest::METHOD)? & 7, all.u8(dest::TUNNEL_TYPE)) {
        (0, _) => Method::Masquerade,
        (1, _) => Method::Local,
        (2, Some(1)) => Method::Tunnel(Tunnel::Gue {
            port: all.port(dest::TUNNEL_PORT)?,
        }),
        (2, Some(2)) => Method::Tunnel(Tunnel::Gre),
        (2, _) => Method::Tunnel(Tunnel::Ipip),
        _ => Method::Route,
    };
    let found = Destination {
        address: read_address(all.get(dest::ADDRESS)?, ipv6)?,
        port: all.port(dest::PORT)?,
        method,
        weight: all.u32(dest::WEIGHT)?,
        u_threshold: all.u32(dest::U_THRESHOLD)?,
        l_threshold: all.u32(dest::L_THRESHOLD)?,
    };
    let count = |kind| all.u32(kind).unwrap_or(0);
    let usage = Usage {
        active: count(dest::ACTIVE),
        inactive: count(dest::INACTIVE),
        persistent: count(dest::PERSISTENT),
        traffic: traffic(all.nested(dest::STATS64)),
    };
    Some((found, usage))
}

/// Reads a sync daemon from a dump.
pub(crate) fn read_daemon(attributes: &[u8]) -> Option<SyncDaemon> {
    let all = Reader(attributes).nested(DAEMON)?;
    Some(SyncDaemon {
        role: if all.u32(daemon::STATE)? == 1 {
            SyncRole::Master
        } else {
            SyncRole::Backup
        },
        interface: all.text(daemon::INTERFACE)?,
        id: u8::try_from(all.u32(daemon::ID)?).ok()?,
    })
}

/// Reads the timeouts from the reply to `GET_CONFIG`.
pub(crate) fn read_timeouts(attributes: &[u8]) -> Timeouts {
    let seconds = |kind| Reader(attributes).u32(kind).unwrap_or(0);
    Timeouts {
        tcp: seconds(TIMEOUT_TCP),
        tcp_fin: seconds(TIMEOUT_TCP_FIN),
        udp: seconds(TIMEOUT_UDP),
    }
}

fn read_address(bytes: &[u8], ipv6: bool) -> Option<IpAddr> {
    if ipv6 {
        return Some(Ipv6Addr::from(*bytes.first_chunk::<16>()?).into());
    }
    Some(Ipv4Addr::from(*bytes.first_chunk::<4>()?).into())
}

fn traffic(stats: Option<Reader<'_>>) -> Traffic {
    let count = |kind| stats.and_then(|stats| stats.u64(kind)).unwrap_or(0);
    Traffic {
        connections: count(1),
        packets_in: count(2),
        packets_out: count(3),
        bytes_in: count(4),
        bytes_out: count(5),
    }
}

#[cfg(test)]
mod tests;
