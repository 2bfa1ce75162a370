//! Lists sockets with their queues through sock_diag(7), like `ss -m`.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;

use nix::libc;
use onemac_config::Protocol;
use socket2::{Domain, Socket, Type};

/// Sets of socket states. An unconnected UDP socket is in the state `TCP_CLOSE`.
pub(super) const LISTENING: u32 = 1 << 10;
pub(super) const UNCONNECTED: u32 = 1 << 7;
/// `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`.
pub(super) const OPEN: u32 = 1 << 1 | 1 << 8;

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const INET_DIAG_SKMEMINFO: u16 = 7;

/// Sizes of `nlmsghdr`, of that with `inet_diag_req_v2`, and of `inet_diag_msg`.
const HEADER_BYTES: usize = 16;
const REQUEST_BYTES: usize = 72;
const MESSAGE_BYTES: usize = 72;
/// The kernel never makes one part of a dump larger than this.
const DATAGRAM_BYTES: usize = 32 * 1024;

/// A TCP or UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketInfo {
    /// A number that the kernel never gives to another socket.
    pub cookie: u64,
    /// The socket's protocol.
    pub protocol: Protocol,
    /// Packets that the kernel has dropped at the socket. The counter wraps around.
    pub drops: u32,
    pub(crate) local: SocketAddr,
    pub(crate) remote: IpAddr,
    /// What waits for the server: connections for a listener, or bytes for UDP.
    pub(crate) queued: u32,
    pub(crate) queue_limit: u32,
}

/// Visits the sockets of both IP versions that are in one of these states.
pub(super) fn dump(
    protocol: Protocol,
    states: u32,
    mut visit: impl FnMut(SocketInfo) -> ControlFlow<()>,
) -> io::Result<()> {
    let domain = Domain::from(libc::AF_NETLINK);
    let mut socket = Socket::new(domain, Type::DGRAM, Some(libc::NETLINK_SOCK_DIAG.into()))?;
    let mut buffer = vec![0; DATAGRAM_BYTES];

    'families: for family in [libc::AF_INET, libc::AF_INET6] {
        socket.send(&request(family, protocol, states))?;

        loop {
            let length = socket.read(&mut buffer)?;
            let mut rest = &buffer[..length];
            while let Some((kind, payload)) = take_message(&mut rest) {
                if kind != SOCK_DIAG_BY_FAMILY {
                    parse_status(payload)?;
                    continue 'families;
                }
                if parse_socket(payload, protocol).is_some_and(|info| visit(info).is_break()) {
                    return Ok(());
                }
            }
        }
    }
    Ok(())
}

fn request(family: i32, protocol: Protocol, states: u32) -> Vec<u8> {
    let protocol = match protocol {
        Protocol::Tcp => libc::IPPROTO_TCP,
        Protocol::Udp => libc::IPPROTO_UDP,
    };
    let extensions = 1 << (INET_DIAG_SKMEMINFO - 1);

    let mut bytes = Vec::new();
    bytes.extend((REQUEST_BYTES as u32).to_ne_bytes());
    bytes.extend(SOCK_DIAG_BY_FAMILY.to_ne_bytes());
    bytes.extend(((libc::NLM_F_REQUEST | libc::NLM_F_DUMP) as u16).to_ne_bytes());
    bytes.resize(HEADER_BYTES, 0);

    bytes.extend([family as u8, protocol as u8, extensions, 0]);
    bytes.extend(states.to_ne_bytes());
    bytes.resize(REQUEST_BYTES, 0);
    bytes
}

/// Removes the first netlink message from `bytes`, and returns its type and payload.
fn take_message<'a>(bytes: &mut &'a [u8]) -> Option<(u16, &'a [u8])> {
    let length = u32::from_ne_bytes(field(bytes, 0)?) as usize;
    let kind = u16::from_ne_bytes(field(bytes, 4)?);
    let payload = bytes.get(HEADER_BYTES..length)?;

    *bytes = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((kind, payload))
}

/// Parses the message that ends a dump.
fn parse_status(payload: &[u8]) -> io::Result<()> {
    match field(payload, 0).map(i32::from_ne_bytes) {
        Some(code @ ..0) => Err(io::Error::from_raw_os_error(-code)),
        _ => Ok(()),
    }
}

/// Parses an `inet_diag_msg` with its attributes.
fn parse_socket(message: &[u8], protocol: Protocol) -> Option<SocketInfo> {
    let memory = attribute(message.get(MESSAGE_BYTES..)?, INET_DIAG_SKMEMINFO)?;
    let receive_buffer = field(memory, 4)?;
    let listen_backlog = field(message, 60)?;
    let port = u16::from_be_bytes(field(message, 4)?);

    Some(SocketInfo {
        cookie: u64::from_ne_bytes(field(message, 44)?),
        protocol,
        drops: u32::from_ne_bytes(field(memory, 32)?),
        local: SocketAddr::new(address(message, 8)?, port),
        remote: address(message, 24)?,
        queued: u32::from_ne_bytes(field(message, 56)?),
        queue_limit: u32::from_ne_bytes(match protocol {
            Protocol::Tcp => listen_backlog,
            Protocol::Udp => receive_buffer,
        }),
    })
}

fn address(message: &[u8], offset: usize) -> Option<IpAddr> {
    if i32::from(*message.first()?) == libc::AF_INET {
        return field::<4>(message, offset).map(IpAddr::from);
    }

    // An IPv6 socket may carry an IPv4 connection.
    Some(IpAddr::from(field::<16>(message, offset)?).to_canonical())
}

fn attribute(mut attributes: &[u8], kind: u16) -> Option<&[u8]> {
    loop {
        let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes(field(attributes, 2)?) == kind {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Option<[u8; N]> {
    bytes.get(offset..)?.first_chunk().copied()
}
