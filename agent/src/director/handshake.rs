//! Tests whether clients would get an answer from a real server.
//!
//! A check at the server's own address does not tell: a server that lacks the shared address drops what its clients
//! send, and one whose answers leave by another machine is not understood. So the director asks as a client's packets
//! do. It sends the first segment of a connection, sees the answer on the wire, and takes the connection back. An
//! ordinary connection would not do, since the shared address is the director's own, and no machine has the address of
//! the client that it plays.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use nix::libc;
use onemac_config::Tunnel;
use onemac_rules::{MacAddr, directing_mac};
use pnet::packet::tcp::TcpFlags;
use socket2::{Domain, Protocol, Socket, Type};

use super::pool::Key;
use super::segment::{self, ETHERNET, Segment, is_ipv4};
use crate::kernel::addresses::socket_for;
use crate::kernel::packet::PacketSocket;
use crate::util::random;

/// Bytes of a socket's buffer that a small frame takes at most, with the kernel's book-keeping.
const ROOM_FOR_ONE: usize = 4096;

/// Test of one server.
#[derive(Clone, Debug)]
pub struct Question {
    pub key: Key,
    pub server: IpAddr,
    /// Address and port at which it is to accept a connection.
    pub at: SocketAddr,
    pub way: Way,
}

/// Way by which packets get to the server.
#[derive(Clone, Copy, Debug)]
pub enum Way {
    /// `direct`: without translation, to its MAC address. Another director serves packets from this one's second address.
    Frame { to: MacAddr, is_director: bool },
    /// `tunnel`: wrapped.
    Wrapped(Tunnel),
    /// `nat`: by the kernel's routes, in the name of this client.
    Routed(IpAddr),
}

/// Tests all servers at once. Returns those whose answers come in by the device with this index, for this host or for
/// the servers' gateway. Blocks for as long as `patience`.
pub fn ask(
    device: u32,
    gateway: Option<MacAddr>,
    questions: &[Question],
    patience: Duration,
) -> io::Result<BTreeSet<Key>> {
    let socket = PacketSocket::open_for(device, libc::ETH_P_ALL as u16, &segment::accepting())?;
    // No answer is read before all questions have left; the usual buffer has room for some 200.
    socket.set_buffers(ROOM_FOR_ONE * (questions.len() + 64));
    let wire = Wire { socket, mac: mac_of(device)? };
    let random = u32::from_le_bytes(random::bytes().map_err(io::Error::other)?);
    // Ports outside the range from which the kernel takes its own, so that no real connection is hit.
    let ports = 1024 + (random % 16_384) as u16..;
    let mut asked = Vec::new();
    for ((question, port), number) in questions.iter().zip(ports).zip(0..) {
        let Ok(client) = question.client() else { continue };
        // Each has a sequence number of its own, by which its answer is known even if addresses were translated on the way.
        let sequence = random.wrapping_add(number << 16);
        let from = SocketAddr::new(client, port);
        let segment = Segment { from, to: question.at, sequence, flags: TcpFlags::SYN };
        // If sending fails, no answer comes either.
        let _ = wire.send(question, &segment);
        asked.push((question, segment));
    }
    let (until, mut answered) = (Instant::now() + patience, BTreeSet::new());
    let mut buffer = vec![0u8; 2048];
    while answered.len() < asked.len() {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            break;
        }
        let Some(length) = wire.socket.receive(&mut buffer, left)? else { continue };
        let Some(accepted) = wire.packet(&buffer[..length], gateway).and_then(segment::read) else {
            continue;
        };
        let is_it = |(_, asked): &&(&Question, Segment)| {
            (asked.to, asked.sequence.wrapping_add(1)) == (accepted.by, accepted.acknowledged)
        };
        answered.extend(asked.iter().find(is_it).map(|(question, _)| question.key.clone()));
    }
    // All are reset: those without an answer here may have answered by another way.
    for (question, segment) in &asked {
        let reset = Segment { sequence: segment.sequence.wrapping_add(1), flags: TcpFlags::RST, ..*segment };
        let _ = wire.send(question, &reset);
    }
    Ok(answered)
}

impl Question {
    /// Address of the client in whose name the server is asked.
    fn client(&self) -> io::Result<IpAddr> {
        if let Way::Routed(client) = self.way {
            return Ok(client);
        }
        // The kernel tells the address from which it would speak to the server.
        let speaker = socket_for(self.server)?;
        speaker.connect((self.server, 9))?;
        Ok(speaker.local_addr()?.ip())
    }
}

struct Wire {
    socket: PacketSocket,
    /// The device's own address; none if its packets are in no frames.
    mac: Option<MacAddr>,
}

impl Wire {
    fn send(&self, question: &Question, segment: &Segment) -> io::Result<()> {
        let packet = segment.packet().ok_or(io::ErrorKind::InvalidInput)?;
        match question.way {
            Way::Frame { to, is_director } => {
                let from = self.mac.map(|own| if is_director { directing_mac(own) } else { own });
                let frame = from.map(|from| segment::frame(from, to, &packet));
                self.socket.send(&frame.ok_or(io::ErrorKind::InvalidInput)?)
            }
            Way::Wrapped(tunnel) => wrapped(&packet, question.server, tunnel),
            Way::Routed(_) => raw(&packet, question.server, libc::IPPROTO_RAW),
        }
    }

    /// The IP packet that came in, if the frame is for this host.
    fn packet<'a>(&self, frame: &'a [u8], gateway: Option<MacAddr>) -> Option<&'a [u8]> {
        let Some(own) = self.mac else { return Some(frame) };
        let to = MacAddr(*frame.first_chunk()?);
        (to == own || Some(to) == gateway).then(|| frame.get(ETHERNET..)).flatten()
    }
}

/// MAC address of a device; `None` for one without Ethernet, such as a tunnel's.
fn mac_of(device: u32) -> io::Result<Option<MacAddr>> {
    let mut addresses = nix::ifaddrs::getifaddrs()?.filter_map(|address| address.address);
    let found = addresses.find_map(|address| {
        address.as_link_addr().filter(|address| address.ifindex() == device as usize).copied()
    });
    let found = found.ok_or_else(|| io::Error::other("the interface no longer exists"))?;
    Ok(found.addr().filter(|_| found.hatype() == libc::ARPHRD_ETHER).map(MacAddr))
}

/// Sends a packet wrapped as by the kernel's IPVS: RFC 2003, RFC 2784, and version 0 of GUE (draft-ietf-intarea-gue).
fn wrapped(packet: &[u8], server: IpAddr, tunnel: Tunnel) -> io::Result<()> {
    let inner = if is_ipv4(packet) { libc::IPPROTO_IPIP } else { libc::IPPROTO_IPV6 };
    match tunnel {
        Tunnel::Ipip => raw(packet, server, inner),
        Tunnel::Gre => {
            raw(&[&[0, 0], &segment::ethertype(packet), packet].concat(), server, libc::IPPROTO_GRE)
        }
        Tunnel::Gue { port } => {
            let socket = socket_for(server)?;
            socket.send_to(&[&[0, inner as u8, 0, 0], packet].concat(), (server, port)).map(drop)
        }
    }
}

/// Sends the payload of an IP packet of this protocol; with `IPPROTO_RAW` the header as well.
fn raw(bytes: &[u8], to: IpAddr, protocol: i32) -> io::Result<()> {
    let domain = if to.is_ipv4() { Domain::IPV4 } else { Domain::IPV6 };
    let socket = Socket::new(domain, Type::RAW, Some(Protocol::from(protocol)))?;
    socket.set_nonblocking(true)?;
    socket.send_to(bytes, &SocketAddr::new(to, 0).into()).map(drop)
}

#[cfg(test)]
mod tests;
