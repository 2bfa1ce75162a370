//! Lists, looks up and resets sockets through sock_diag(7), like `ss -m` and `ss -K`. These calls block.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::ControlFlow;

use nix::errno::Errno;
use nix::libc;

use crate::netlink::attributes::Reader;
use crate::netlink::{Error, Expect, Socket, field};

const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_SKMEMINFO: u16 = 7;

const IPV4: u8 = libc::AF_INET as u8;
const IPV6: u8 = libc::AF_INET6 as u8;

/// An `inet_diag_sockid`.
type SocketId = [u8; 48];
const NO_ID: SocketId = [0; _];
/// `INET_DIAG_NOCOOKIE`.
const ANY_COOKIE: [u8; 8] = [0xff; _];

/// Offsets in an `inet_diag_msg`.
mod offset {
    pub const ID: usize = 4;
    pub const LOCAL_PORT: usize = 4;
    pub const REMOTE_PORT: usize = 6;
    pub const LOCAL_ADDRESS: usize = 8;
    pub const REMOTE_ADDRESS: usize = 24;
    pub const INTERFACE: usize = 40;
    pub const COOKIE: usize = 44;
    pub const RECEIVE_QUEUE: usize = 56;
    pub const LISTEN_BACKLOG: usize = 60;
    pub const ATTRIBUTES: usize = 72;
}

/// Indices of the numbers in an `INET_DIAG_SKMEMINFO` attribute.
const SK_MEMINFO_RCVBUF: usize = 1;
const SK_MEMINFO_DROPS: usize = 8;

/// The protocol of a socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
pub enum Transport {
    /// TCP.
    Tcp = libc::IPPROTO_TCP,
    /// UDP.
    Udp = libc::IPPROTO_UDP,
}

/// A set of socket states.
#[derive(Clone, Copy, Debug)]
pub struct States(u32);

impl States {
    /// TCP listeners.
    pub const LISTENING: Self = Self(1 << 10);
    /// Outgoing connections that have had no reply yet.
    pub const SYN_SENT: Self = Self(1 << 2);
    /// `TCP_CLOSE`, which is also the state of a UDP socket without a fixed peer.
    pub const UNCONNECTED: Self = Self(1 << 7);
    /// `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`, in which this end can still send.
    pub const OPEN: Self = Self(1 << 1 | 1 << 8);
    /// Like `OPEN`, but also after this end has closed, until the peer has received everything.
    /// That adds `TCP_FIN_WAIT1`, `TCP_LAST_ACK` and `TCP_CLOSING`.
    pub const DELIVERING: Self = Self(Self::OPEN.0 | 1 << 4 | 1 << 9 | 1 << 11);
    /// Connections, including those that are opening or closing.
    pub const CONNECTED: Self =
        Self(0xfff & !(Self::TIME_WAIT.0 | Self::UNCONNECTED.0 | Self::LISTENING.0));

    const TIME_WAIT: Self = Self(1 << 6);
}

/// A TCP or UDP socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SocketInfo {
    /// A number that the kernel never gives to another socket.
    pub cookie: u64,
    /// The socket's protocol.
    pub transport: Transport,
    /// This host's end. It is an IPv4 address if an IPv6 socket carries an IPv4 connection.
    pub local: SocketAddr,
    /// The peer's end.
    pub remote: SocketAddr,
    /// What waits for the server: connections for a TCP listener, or bytes for UDP.
    pub queued: u32,
    /// How much may wait at a TCP listener or a UDP socket.
    pub queue_limit: u32,
    /// Packets that the kernel has dropped at the socket for any reason. The counter wraps around.
    pub drops: u32,
    family: u8,
    id: SocketId,
}

/// Lists the selected sockets of both IP versions that are in one of these states.
pub fn list(
    transport: Transport,
    states: States,
    is_selected: impl Fn(&SocketInfo) -> bool,
) -> io::Result<Vec<SocketInfo>> {
    list_up_to(usize::MAX, transport, states, is_selected)
}

/// Like [`list`], but stops the kernel's search once it has found `limit` sockets.
pub fn list_up_to(
    limit: usize,
    transport: Transport,
    states: States,
    is_selected: impl Fn(&SocketInfo) -> bool,
) -> io::Result<Vec<SocketInfo>> {
    let mut sockets = Vec::new();
    if limit == 0 {
        return Ok(sockets);
    }

    try_visit(transport, states, |socket| {
        if is_selected(&socket) {
            sockets.push(socket);
        }
        if sockets.len() == limit {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    })?;
    Ok(sockets)
}

/// Calls `each` for every socket that is in one of these states, without keeping them in memory.
pub fn visit(
    transport: Transport,
    states: States,
    mut each: impl FnMut(SocketInfo),
) -> io::Result<()> {
    try_visit(transport, states, |socket| {
        each(socket);
        ControlFlow::Continue(())
    })
}

fn try_visit(
    transport: Transport,
    states: States,
    mut each: impl FnMut(SocketInfo) -> ControlFlow<()>,
) -> io::Result<()> {
    let mut netlink = Socket::open(libc::NETLINK_SOCK_DIAG)?;
    let mut flow = ControlFlow::Continue(());

    for family in [IPV4, IPV6] {
        let request = request(family, transport, states, &NO_ID);
        netlink.visit_replies(SOCK_DIAG_BY_FAMILY, Expect::Dump, &request, |reply| {
            if let Some(socket) = parse_socket(reply, transport) {
                flow = each(socket);
            }
            flow
        })?;

        if flow.is_break() {
            break;
        }
    }
    Ok(())
}

/// Looks up single UDP sockets, at a cost that does not depend on how many the host has.
pub struct UdpLookup(Socket);

impl UdpLookup {
    /// Opens the netlink socket.
    pub fn open() -> io::Result<Self> {
        Socket::open(libc::NETLINK_SOCK_DIAG).map(UdpLookup)
    }

    /// Returns whether a socket would get a datagram for `address` that arrives on the interface
    /// with this index. The result is also false if the kernel lacks the module `udp_diag`.
    pub fn has_socket(&mut self, address: SocketAddr, interface: u32) -> io::Result<bool> {
        let (family, octets) = match address.ip() {
            IpAddr::V4(ip) => (IPV4, ip.octets().to_vec()),
            IpAddr::V6(ip) => (IPV6, ip.octets().to_vec()),
        };

        let mut id = NO_ID;
        let mut set_field = |offset: usize, bytes: &[u8]| {
            id[offset - offset::ID..][..bytes.len()].copy_from_slice(bytes);
        };
        // For UDP, the kernel takes the local end from the fields of the remote one.
        set_field(offset::REMOTE_PORT, &address.port().to_be_bytes());
        set_field(offset::REMOTE_ADDRESS, &octets);
        set_field(offset::INTERFACE, &interface.to_ne_bytes());
        set_field(offset::COOKIE, &ANY_COOKIE);

        let request = request(family, Transport::Udp, States::UNCONNECTED, &id);
        match self
            .0
            .request(SOCK_DIAG_BY_FAMILY, Expect::Object, &request)
        {
            Ok(_) => Ok(true),
            Err(Error::Kernel(Errno::ENOENT)) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }
}

/// Resets connections, so that both ends get an error. Returns how many of them were reset.
///
/// # Errors
/// Fails only if none could be reset, so that one socket cannot keep the others open.
pub fn destroy(sockets: &[SocketInfo]) -> io::Result<usize> {
    let mut netlink = Socket::open(libc::NETLINK_SOCK_DIAG)?;
    let mut count = 0;
    let mut failure = None;

    for socket in sockets {
        let request = request(
            socket.family,
            socket.transport,
            States::CONNECTED,
            &socket.id,
        );
        match netlink.request(SOCK_DESTROY, Expect::Acknowledgement, &request) {
            Ok(_) => count += 1,
            Err(Error::Kernel(Errno::ENOENT)) => {}
            Err(error) => failure = Some(error),
        }
    }

    match failure {
        Some(error) if count == 0 => Err(error.into()),
        _ => Ok(count),
    }
}

/// Returns whether the kernel can reset connections, by asking it to reset one that cannot exist.
pub fn can_destroy() -> io::Result<bool> {
    let mut netlink = Socket::open(libc::NETLINK_SOCK_DIAG)?;
    let request = request(IPV4, Transport::Tcp, States::CONNECTED, &NO_ID);

    match netlink.request(SOCK_DESTROY, Expect::Acknowledgement, &request) {
        Ok(_) | Err(Error::Kernel(Errno::ENOENT)) => Ok(true),
        Err(Error::Kernel(Errno::EOPNOTSUPP)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Encodes an `inet_diag_req_v2`.
fn request(family: u8, transport: Transport, states: States, id: &SocketId) -> Vec<u8> {
    let extensions = 1 << (INET_DIAG_SKMEMINFO - 1);

    let mut bytes = vec![family, transport as u8, extensions, 0];
    bytes.extend(states.0.to_ne_bytes());
    bytes.extend(id);
    bytes
}

/// Parses an `inet_diag_msg` with its attributes.
fn parse_socket(message: &[u8], transport: Transport) -> Option<SocketInfo> {
    // A connection has no memory of its own during the handshake.
    let attributes = Reader(message.get(offset::ATTRIBUTES..)?);
    let memory = attributes.get(INET_DIAG_SKMEMINFO).unwrap_or_default();
    let memory_info = |index| field(memory, index * size_of::<u32>()).map_or(0, u32::from_ne_bytes);

    Some(SocketInfo {
        cookie: u64::from_ne_bytes(field(message, offset::COOKIE)?),
        transport,
        local: endpoint(message, offset::LOCAL_ADDRESS, offset::LOCAL_PORT)?,
        remote: endpoint(message, offset::REMOTE_ADDRESS, offset::REMOTE_PORT)?,
        queued: u32::from_ne_bytes(field(message, offset::RECEIVE_QUEUE)?),
        queue_limit: match transport {
            Transport::Tcp => u32::from_ne_bytes(field(message, offset::LISTEN_BACKLOG)?),
            Transport::Udp => memory_info(SK_MEMINFO_RCVBUF),
        },
        drops: memory_info(SK_MEMINFO_DROPS),
        family: *message.first()?,
        id: field(message, offset::ID)?,
    })
}

fn endpoint(message: &[u8], address_offset: usize, port_offset: usize) -> Option<SocketAddr> {
    let address = match *message.first()? {
        IPV4 => IpAddr::from(field::<4>(message, address_offset)?),
        _ => IpAddr::from(field::<16>(message, address_offset)?).to_canonical(),
    };
    let port = u16::from_be_bytes(field(message, port_offset)?);
    Some(SocketAddr::new(address, port))
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn lists_connections_up_to_a_limit() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let clients = [(); 3].map(|()| TcpStream::connect(address).unwrap());
        let is_client = |socket: &SocketInfo| socket.remote == address;

        let all = list(Transport::Tcp, States::OPEN, is_client).unwrap();
        let some = list_up_to(2, Transport::Tcp, States::OPEN, is_client).unwrap();

        assert_eq!((all.len(), some.len()), (3, 2));
        for client in clients {
            let local = client.local_addr().unwrap();
            assert!(all.iter().any(|socket| socket.local == local));
        }
    }
}
