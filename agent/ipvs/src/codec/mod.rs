//! Encodes and decodes messages of the generic netlink family "IPVS", as defined in
//! include/uapi/linux/ip_vs.h.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_linux::netlink::attributes::{Reader, Writer};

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

/// Forwarding methods, which are the low bits of a destination's connection flags.
mod method {
    pub(super) const MASK: u32 = 7;
    pub(super) const MASQUERADE: u32 = 0;
    pub(super) const LOCAL: u32 = 1;
    pub(super) const TUNNEL: u32 = 2;
    pub(super) const ROUTE: u32 = 3;
}

/// Tunnel types.
mod tunnel {
    pub(super) const IPIP: u8 = 0;
    pub(super) const GUE: u8 = 1;
    pub(super) const GRE: u8 = 2;
}

/// States of a synchronisation daemon.
const STATE_MASTER: u32 = 1;
const STATE_BACKUP: u32 = 2;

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
    match change {
        Change::AddService(service) => service_message(command::NEW_SERVICE, service),
        Change::EditService(service) => service_message(command::SET_SERVICE, service),
        Change::DeleteService(key) => key_message(command::DEL_SERVICE, key),
        Change::AddDestination(key, server) => server_message(command::NEW_DEST, key, server),
        Change::EditDestination(key, server) => server_message(command::SET_DEST, key, server),
        Change::DeleteDestination(key, server) => server_message(command::DEL_DEST, key, server),
    }
}

fn service_message(command: u8, service: &Service) -> Message {
    Message::new(command, |w| write_service(w, service))
}

fn key_message(command: u8, key: &Key) -> Message {
    Message::new(command, |w| w.nested(SERVICE, |w| write_key(w, key)))
}

fn server_message(command: u8, key: &Key, server: &Destination) -> Message {
    Message::new(command, |w| {
        w.nested(SERVICE, |w| write_key(w, key));
        w.nested(DEST, |w| write_destination(w, server));
    })
}

/// Builds a request for the destinations of a service.
pub(crate) fn get_destinations(key: &Key) -> Message {
    key_message(command::GET_DEST, key)
}

/// Builds a message that starts or stops a sync daemon.
pub(crate) fn sync_daemon(command: u8, daemon: &SyncDaemon) -> Message {
    let state = match daemon.role {
        SyncRole::Master => STATE_MASTER,
        SyncRole::Backup => STATE_BACKUP,
    };

    Message::new(command, |w| {
        w.nested(DAEMON, |w| {
            w.u32(daemon::STATE, state);
            w.text(daemon::INTERFACE, &daemon.interface);
            w.u32(daemon::ID, daemon.id.into());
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

fn write_service(w: &mut Writer, service: &Service) {
    let flags = if service.persistence_s.is_some() {
        service.flags.with(Flags::PERSISTENT)
    } else {
        service.flags.without(Flags::PERSISTENT)
    };
    // The flags are followed by a mask, which here selects all of them.
    let flags_and_mask = [flags.0.to_ne_bytes(), u32::MAX.to_ne_bytes()].concat();
    let netmask = netmask_bytes(service.netmask_bits, service.key.is_ipv6());

    w.nested(SERVICE, |w| {
        write_key(w, &service.key);
        w.text(service::SCHEDULER, &service.scheduler);
        w.bytes(service::FLAGS, &flags_and_mask);
        w.u32(service::TIMEOUT, service.persistence_s.unwrap_or(0));
        w.bytes(service::NETMASK, &netmask);
    });
}

/// Encodes a netmask: as a mask in network byte order for IPv4, or as a prefix length for IPv6.
fn netmask_bytes(bits: u8, ipv6: bool) -> [u8; 4] {
    if ipv6 {
        return u32::from(bits).to_ne_bytes();
    }
    ipv4_netmask(bits).octets()
}

pub(crate) fn ipv4_netmask(bits: u8) -> Ipv4Addr {
    let host_bits = 32 - u32::from(bits.min(32));
    Ipv4Addr::from_bits(u32::MAX.checked_shl(host_bits).unwrap_or(0))
}

fn write_destination(w: &mut Writer, server: &Destination) {
    w.u16(dest::FAMILY, family(server.address.is_ipv6()));
    w.bytes(dest::ADDRESS, &address_bytes(server.address));
    w.port(dest::PORT, server.port);

    let method = match server.method {
        Method::Masquerade => method::MASQUERADE,
        Method::Local => method::LOCAL,
        Method::Tunnel(_) => method::TUNNEL,
        Method::Route => method::ROUTE,
    };
    w.u32(dest::METHOD, method);
    w.u32(dest::WEIGHT, server.weight);
    w.u32(dest::U_THRESHOLD, server.u_threshold);
    w.u32(dest::L_THRESHOLD, server.l_threshold);

    let (tunnel_type, tunnel_port) = match server.method {
        Method::Tunnel(Tunnel::Gue { port }) => (tunnel::GUE, port),
        Method::Tunnel(Tunnel::Gre) => (tunnel::GRE, 0),
        Method::Tunnel(Tunnel::Ipip) | Method::Masquerade | Method::Local | Method::Route => {
            (tunnel::IPIP, 0)
        }
    };
    w.u8(dest::TUNNEL_TYPE, tunnel_type);
    w.port(dest::TUNNEL_PORT, tunnel_port);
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
    let reader = Reader(attributes).nested(SERVICE)?;
    let ipv6 = reader.u16(service::FAMILY)? == AF_INET6;
    let key = read_key(reader, ipv6)?;
    let flags = Flags(reader.u32(service::FLAGS)?);

    let netmask: [u8; 4] = *reader.get(service::NETMASK)?.first_chunk()?;
    let bits = if ipv6 {
        u32::from_ne_bytes(netmask)
    } else {
        u32::from_be_bytes(netmask).leading_ones()
    };

    let found = Service {
        key,
        scheduler: reader.text(service::SCHEDULER)?,
        flags: flags.without(Flags::HASHED).without(Flags::PERSISTENT),
        persistence_s: if flags.contains(Flags::PERSISTENT) {
            reader.u32(service::TIMEOUT)
        } else {
            None
        },
        netmask_bits: u8::try_from(bits).ok()?,
        destinations: Vec::new(),
    };
    Some((found, traffic(reader.nested(service::STATS64))))
}

fn read_key(reader: Reader<'_>, ipv6: bool) -> Option<Key> {
    if let Some(mark) = reader.u32(service::FWMARK)
        && mark != 0
    {
        return Some(Key::Mark { mark, ipv6 });
    }

    let protocol = match reader.u16(service::PROTOCOL)? {
        6 => Protocol::Tcp,
        17 => Protocol::Udp,
        _ => Protocol::Sctp,
    };
    Some(Key::Address {
        address: read_address(reader.get(service::ADDRESS)?, ipv6)?,
        protocol,
        port: reader.port(service::PORT)?,
    })
}

/// Reads a destination from a dump. `ipv6` is the family of its service: older kernels do not
/// report the destination's.
pub(crate) fn read_destination(attributes: &[u8], ipv6: bool) -> Option<(Destination, Usage)> {
    let reader = Reader(attributes).nested(DEST)?;
    let ipv6 = reader
        .u16(dest::FAMILY)
        .map_or(ipv6, |family| family == AF_INET6);

    let found = Destination {
        address: read_address(reader.get(dest::ADDRESS)?, ipv6)?,
        port: reader.port(dest::PORT)?,
        method: read_method(reader)?,
        weight: reader.u32(dest::WEIGHT)?,
        u_threshold: reader.u32(dest::U_THRESHOLD)?,
        l_threshold: reader.u32(dest::L_THRESHOLD)?,
    };

    let usage = Usage {
        active: reader.u32(dest::ACTIVE).unwrap_or(0),
        inactive: reader.u32(dest::INACTIVE).unwrap_or(0),
        persistent: reader.u32(dest::PERSISTENT).unwrap_or(0),
        traffic: traffic(reader.nested(dest::STATS64)),
    };
    Some((found, usage))
}

fn read_method(reader: Reader<'_>) -> Option<Method> {
    Some(match reader.u32(dest::METHOD)? & method::MASK {
        method::MASQUERADE => Method::Masquerade,
        method::LOCAL => Method::Local,
        method::TUNNEL => Method::Tunnel(read_tunnel(reader)?),
        _ => Method::Route,
    })
}

fn read_tunnel(reader: Reader<'_>) -> Option<Tunnel> {
    Some(match reader.u8(dest::TUNNEL_TYPE) {
        Some(tunnel::GUE) => Tunnel::Gue {
            port: reader.port(dest::TUNNEL_PORT)?,
        },
        Some(tunnel::GRE) => Tunnel::Gre,
        _ => Tunnel::Ipip,
    })
}

/// Reads a sync daemon from a dump.
pub(crate) fn read_daemon(attributes: &[u8]) -> Option<SyncDaemon> {
    let reader = Reader(attributes).nested(DAEMON)?;
    Some(SyncDaemon {
        role: if reader.u32(daemon::STATE)? == STATE_MASTER {
            SyncRole::Master
        } else {
            SyncRole::Backup
        },
        interface: reader.text(daemon::INTERFACE)?,
        id: u8::try_from(reader.u32(daemon::ID)?).ok()?,
    })
}

/// Reads the timeouts from the reply to `GET_CONFIG`.
pub(crate) fn read_timeouts(attributes: &[u8]) -> Timeouts {
    let reader = Reader(attributes);
    Timeouts {
        tcp: reader.u32(TIMEOUT_TCP).unwrap_or(0),
        tcp_fin: reader.u32(TIMEOUT_TCP_FIN).unwrap_or(0),
        udp: reader.u32(TIMEOUT_UDP).unwrap_or(0),
    }
}

fn read_address(bytes: &[u8], ipv6: bool) -> Option<IpAddr> {
    if ipv6 {
        return Some(Ipv6Addr::from(*bytes.first_chunk::<16>()?).into());
    }
    Some(Ipv4Addr::from(*bytes.first_chunk::<4>()?).into())
}

fn traffic(stats: Option<Reader<'_>>) -> Traffic {
    let Some(stats) = stats else {
        return Traffic::default();
    };

    Traffic {
        connections: stats.u64(1).unwrap_or(0),
        packets_in: stats.u64(2).unwrap_or(0),
        packets_out: stats.u64(3).unwrap_or(0),
        bytes_in: stats.u64(4).unwrap_or(0),
        bytes_out: stats.u64(5).unwrap_or(0),
    }
}

#[cfg(test)]
mod tests;
