//! Lists the ports of local servers and resets their connections through sock_diag(7), like `ss -l`
//! and `ss -K`. Both endpoints of a connection get an error immediately.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use netlink_sys::protocols::NETLINK_SOCK_DIAG;
use netlink_sys::{Socket, SocketAddr};
use nix::errno::Errno;
use nix::libc::{AF_INET, AF_INET6, IPPROTO_TCP};
use onemac_rules::{DesiredState, Protocol, Service};

/// Message types and flags from linux/sock_diag.h and linux/netlink.h.
const SOCKETS: u16 = 20;
const DESTROY: u16 = 21;
const ERROR: u16 = 2;
const DONE: u16 = 3;
const REQUEST: u16 = 0x01;
const ACK: u16 = 0x04;
const DUMP: u16 = 0x300;
/// Sizes of the netlink header and of a socket ID (`inet_diag_sockid`), in bytes.
const HEADER: usize = 16;
const IDENTITY: usize = 48;
/// All TCP states except closed, listening, and those in which the process no longer has a socket.
const CONNECTED: u32 = 0xfff & !(1 << 6 | 1 << 7 | LISTENING);
const LISTENING: u32 = 1 << 10;

type Identity = [u8; IDENTITY];
/// An address and a port.
pub type Endpoint = (IpAddr, u16);

/// The ends of a connection, in the order in which a socket ID has them.
#[derive(Clone, Copy)]
enum End {
    Local,
    Remote,
}

/// An `inet_diag_req_v2` request for TCP sockets.
struct Request {
    kind: u16,
    flags: u16,
    family: i32,
    states: u32,
    identity: Identity,
}

/// Returns the services whose local connections must be reset now, because they allow only one host
/// at a time and this host has just stopped serving them.
pub fn services_to_reset<'a>(
    from: &'a [Service],
    to: &'a [Service],
) -> impl Iterator<Item = &'a Service> {
    to.iter()
        .filter(|now| now.cut && !now.accepts())
        .filter(move |now| from.iter().any(|old| old.name == now.name && old.accepts()))
}

/// Resets all local TCP connections on this service's VIPs and ports. Returns how many were reset.
pub fn reset_connections(wanted: &DesiredState, service: &Service) -> io::Result<usize> {
    let vips = if service.vips.is_empty() {
        &wanted.vips
    } else {
        &service.vips
    };
    reset_selected(|(address, port), _| vips.contains(&address) && has_tcp_port(service, port))
}

fn has_tcp_port(service: &Service, port: u16) -> bool {
    let ports = service.ports.as_deref().unwrap_or_default();
    service.matches_all_ports() || ports.contains(&(Protocol::Tcp, port))
}

/// Resets the local TCP connections that are selected by their local and remote end. Returns how
/// many were reset.
pub fn reset_selected(is_selected: impl Fn(Endpoint, Endpoint) -> bool) -> io::Result<usize> {
    let socket = open()?;
    let mut count = 0;

    for family in [AF_INET, AF_INET6] {
        let selected = list(&socket, family, CONNECTED, |identity| {
            let local = endpoint(identity, family, End::Local);
            let remote = endpoint(identity, family, End::Remote);
            is_selected(local, remote)
        })?;

        for identity in selected {
            match destroy(&socket, family, identity) {
                Ok(()) => count += 1,
                // The connection has already closed.
                Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(count)
}

/// Returns the TCP ports on which local servers accept connections to a VIP.
pub fn listening_ports(vips: &[IpAddr]) -> io::Result<BTreeSet<u16>> {
    let socket = open()?;
    let mut ports = BTreeSet::new();

    for family in [AF_INET, AF_INET6] {
        for identity in list(&socket, family, LISTENING, |_| true)? {
            let (address, port) = endpoint(&identity, family, End::Local);
            if address.is_unspecified() || vips.contains(&address) {
                ports.insert(port);
            }
        }
    }
    Ok(ports)
}

/// Returns whether the kernel can reset connections, by asking it to reset one that cannot exist.
pub fn is_supported() -> io::Result<bool> {
    match destroy(&open()?, AF_INET, [0; IDENTITY]) {
        Err(error) if error.raw_os_error() == Some(Errno::EOPNOTSUPP as i32) => Ok(false),
        Err(error) if error.raw_os_error() != Some(Errno::ENOENT as i32) => Err(error),
        _ => Ok(true),
    }
}

fn open() -> io::Result<Socket> {
    let mut socket = Socket::new(NETLINK_SOCK_DIAG)?;
    socket.bind_auto()?;
    socket.connect(&SocketAddr::new(0, 0))?;
    Ok(socket)
}

/// Lists the selected TCP sockets that are in one of these states.
fn list(
    socket: &Socket,
    family: i32,
    states: u32,
    is_selected: impl Fn(&Identity) -> bool,
) -> io::Result<Vec<Identity>> {
    let request = Request {
        kind: SOCKETS,
        flags: DUMP,
        family,
        states,
        identity: [0; IDENTITY],
    };

    let mut selected = Vec::new();
    send_request(socket, &request, |reply| {
        if let Some(identity) = reply.get(4..).and_then(<[u8]>::first_chunk)
            && is_selected(identity)
        {
            selected.push(*identity);
        }
    })?;
    Ok(selected)
}

fn destroy(socket: &Socket, family: i32, identity: Identity) -> io::Result<()> {
    let request = Request {
        kind: DESTROY,
        flags: ACK,
        family,
        states: CONNECTED,
        identity,
    };
    send_request(socket, &request, |_| {})
}

/// Reads one end of a socket. An ID begins with both ports, followed by both addresses.
fn endpoint(identity: &Identity, family: i32, end: End) -> Endpoint {
    let end = end as usize;
    let port = u16::from_be_bytes([identity[end * 2], identity[end * 2 + 1]]);

    let mut address = [0; 16];
    address.copy_from_slice(&identity[4 + end * 16..][..16]);
    let address = match family {
        AF_INET => IpAddr::V4(Ipv4Addr::new(
            address[0], address[1], address[2], address[3],
        )),
        // An IPv6 socket may carry an IPv4 connection.
        _ => IpAddr::V6(Ipv6Addr::from(address)).to_canonical(),
    };
    (address, port)
}

impl Request {
    fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend(((HEADER + 8 + IDENTITY) as u32).to_ne_bytes());
        bytes.extend(self.kind.to_ne_bytes());
        bytes.extend((self.flags | REQUEST).to_ne_bytes());
        // The sequence number and the port ID.
        bytes.extend([0; 8]);

        bytes.extend([self.family as u8, IPPROTO_TCP as u8, 0, 0]);
        bytes.extend(self.states.to_ne_bytes());
        bytes.extend(self.identity);
        bytes
    }
}

/// Sends a request and reads all replies.
fn send_request(
    socket: &Socket,
    request: &Request,
    mut on_reply: impl FnMut(&[u8]),
) -> io::Result<()> {
    socket.send(&request.encode(), 0)?;

    loop {
        let (datagram, _) = socket.recv_from_full()?;
        let mut rest = &datagram[..];
        while let Some((kind, payload)) = take_message(&mut rest) {
            match kind {
                DONE => return Ok(()),
                ERROR => return parse_acknowledgement(payload),
                _ => on_reply(payload),
            }
        }
    }
}

/// Removes the first netlink message from `bytes`, and returns its type and payload.
fn take_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
    let kind = u16::from_ne_bytes(*bytes.get(4..)?.first_chunk()?);
    let payload = bytes.get(HEADER..length)?;

    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, payload))
}

fn parse_acknowledgement(payload: &[u8]) -> io::Result<()> {
    match payload.first_chunk().copied().map(i32::from_ne_bytes) {
        None | Some(0) => Ok(()),
        Some(code) => Err(io::Error::from_raw_os_error(-code)),
    }
}
