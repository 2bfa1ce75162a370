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

/// Returns the services whose local connections must be reset now, because they allow only one host
/// at a time and this host has just stopped serving them.
pub fn services_to_reset<'a>(
    from: &'a [Service],
    to: &'a [Service],
) -> impl Iterator<Item = &'a Service> {
    let had = move |now: &&Service| from.iter().any(|old| old.name == now.name && old.accepts());
    to.iter()
        .filter(|now| now.cut && !now.accepts())
        .filter(had)
}

/// Resets all local TCP connections on this service's VIPs and ports. Returns how many were reset.
pub fn reset_connections(wanted: &DesiredState, service: &Service) -> io::Result<usize> {
    let vips = if service.vips.is_empty() {
        &wanted.vips
    } else {
        &service.vips
    };
    let has = |port| {
        service.matches_all_ports()
            || service
                .ports
                .iter()
                .flatten()
                .any(|it| *it == (Protocol::Tcp, port))
    };
    reset_selected(|(address, port), _| vips.contains(&address) && has(port))
}

/// Resets the local TCP connections that are selected by their local and remote end. Returns how
/// many were reset.
pub fn reset_selected(is_selected: impl Fn(Endpoint, Endpoint) -> bool) -> io::Result<usize> {
    let (socket, mut count) = (open()?, 0);
    for family in [AF_INET, AF_INET6] {
        let is_selected =
            |id: &Identity| is_selected(endpoint(id, family, 0), endpoint(id, family, 1));
        for identity in list(&socket, family, CONNECTED, is_selected)? {
            match send_request(
                &socket,
                (DESTROY, ACK),
                family,
                CONNECTED,
                &identity,
                |_| {},
            ) {
                // The connection has already closed.
                Err(error) if error.raw_os_error() == Some(Errno::ENOENT as i32) => {}
                done => done.map(|()| count += 1)?,
            }
        }
    }
    Ok(count)
}

/// Returns the TCP ports on which local servers accept connections to a VIP.
pub fn listening_ports(vips: &[IpAddr]) -> io::Result<BTreeSet<u16>> {
    let (socket, mut ports) = (open()?, BTreeSet::new());
    for family in [AF_INET, AF_INET6] {
        let ends = list(&socket, family, LISTENING, |_| true)?
            .into_iter()
            .map(|id| endpoint(&id, family, 0));
        ports.extend(
            ends.filter(|(address, _)| address.is_unspecified() || vips.contains(address))
                .map(|end| end.1),
        );
    }
    Ok(ports)
}

/// Returns whether the kernel can reset connections, by asking it to reset one that cannot exist.
pub fn is_supported() -> io::Result<bool> {
    match send_request(
        &open()?,
        (DESTROY, ACK),
        AF_INET,
        CONNECTED,
        &[0; IDENTITY],
        |_| {},
    ) {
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
    let mut found = Vec::new();
    send_request(
        socket,
        (SOCKETS, DUMP),
        family,
        states,
        &[0; IDENTITY],
        |reply| {
            found.extend(
                reply
                    .get(4..)
                    .and_then(<[u8]>::first_chunk)
                    .filter(|id| is_selected(id)),
            );
        },
    )?;
    Ok(found)
}

/// Returns the local (0) or remote (1) end of a socket.
fn endpoint(identity: &Identity, family: i32, end: usize) -> Endpoint {
    let mut address = [0; 16];
    address.copy_from_slice(&identity[4 + end * 16..][..16]);
    let address = match family {
        AF_INET => IpAddr::V4(Ipv4Addr::new(
            address[0], address[1], address[2], address[3],
        )),
        // An IPv6 socket may carry an IPv4 connection.
        _ => IpAddr::V6(Ipv6Addr::from(address)).to_canonical(),
    };
    (
        address,
        u16::from_be_bytes([identity[end * 2], identity[end * 2 + 1]]),
    )
}

/// Sends an `inet_diag_req_v2` request and reads all replies.
fn send_request(
    socket: &Socket,
    (kind, flags): (u16, u16),
    family: i32,
    states: u32,
    identity: &Identity,
    mut on_reply: impl FnMut(&[u8]),
) -> io::Result<()> {
    let mut request = Vec::new();
    request.extend(((HEADER + 8 + IDENTITY) as u32).to_ne_bytes());
    request.extend(
        [kind, flags | REQUEST]
            .iter()
            .flat_map(|field| field.to_ne_bytes()),
    );
    request.extend([0; 8]);
    request.extend([family as u8, IPPROTO_TCP as u8, 0, 0]);
    request.extend(states.to_ne_bytes());
    request.extend(identity);
    socket.send(&request, 0)?;
    loop {
        let (reply, _) = socket.recv_from_full()?;
        let mut rest = &reply[..];
        while let Some((length, kind)) = rest.first_chunk::<6>().map(|b| {
            (
                u32::from_ne_bytes([b[0], b[1], b[2], b[3]]) as usize,
                u16::from_ne_bytes([b[4], b[5]]),
            )
        }) {
            let Some(data) = rest.get(HEADER..length) else {
                break;
            };
            match kind {
                DONE => return Ok(()),
                ERROR => {
                    let code = data
                        .first_chunk()
                        .map_or(0, |code| i32::from_ne_bytes(*code));
                    return if code == 0 {
                        Ok(())
                    } else {
                        Err(io::Error::from_raw_os_error(-code))
                    };
                }
                _ => on_reply(data),
            }
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
    }
}
