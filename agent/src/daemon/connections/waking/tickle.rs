//! Sends segments that make a client answer with its sequence numbers, which are unknown here.
//!
//! They must leave no conntrack entry on this host, because the rules would take that for a
//! connection of its own. Each client gets two kinds, since neither passes every firewall:
//!
//! - A SYN-ACK, for which conntrack creates no entry. It can therefore take the normal way out, which
//!   also resolves the next hop and reaches clients on this host. A Linux firewall that knows the
//!   connection passes it whatever its numbers, but one that does not know it drops it.
//! - Plain ACKs, which such a firewall picks up, as on the port of a hypervisor. They are sent as
//!   frames, past this host's conntrack.
//!
//! A client answers either kind with an ACK (RFC 5961, section 4). Before Linux 6.0, a machine
//! sends about 1,000 such answers to SYNs per second, so a client with more connections may need
//! several passes.

use std::collections::BTreeSet;
use std::collections::btree_map::{BTreeMap, Entry};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::Duration;

use nix::libc;
use nix::sys::socket::{setsockopt, sockopt::SndBufForce};
use onemac_decisions::waking::list::Connection;
use pnet::packet::tcp::TcpFlags;
use socket2::{Domain, Protocol, Socket, Type};

use crate::kernel::frames::segment::{self, Segment};
use crate::kernel::frames::socket::{PacketSocket, mac_of};
use crate::kernel::routing::next_hops::NextHops;
use crate::util::error::Result;
use crate::util::runtime;

/// At most 20,000 segments are sent per second.
const BURST: u32 = 100;
const BURST_PAUSE: Duration = Duration::from_millis(5);
/// The time that the next hops get to answer ARP or neighbour discovery.
const RESOLUTION_TIME: Duration = Duration::from_millis(200);
/// Segments for a neighbour that is down wait for seconds, and must not hold up the others.
const SEND_BUFFER: usize = 8 << 20;

/// Firewalls drop numbers that are ahead of a connection's. One of these is behind, whatever it has.
const NUMBERS: [u32; 2] = [0, 1 << 31];

/// Tickles every connection once. The errors of single segments are ignored, because the next pass
/// tries again.
pub(super) fn send(
    connections: &BTreeSet<Connection>,
    interface: u32,
    is_cancelled: &AtomicBool,
) -> Result<()> {
    let is_wanted = |_: &&Connection| !is_cancelled.load(Ordering::Relaxed);
    let wanted = || connections.iter().take_while(is_wanted);

    send_syn_acks(wanted());
    sleep(RESOLUTION_TIME);
    runtime::runtime()?.block_on(send_acks(wanted(), interface))
}

fn send_syn_acks<'a>(connections: impl Iterator<Item = &'a Connection>) {
    let mut sockets = BTreeMap::new();
    let mut pacer = Pacer::default();

    for connection in connections {
        let vip = connection.server.ip();
        let socket = match sockets.entry(vip) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(open_raw_socket(vip).inspect_err(|error| {
                tracing::warn!("cannot send SYN-ACKs from {vip} to wake its clients: {error}");
            })),
        };

        let flags = TcpFlags::SYN | TcpFlags::ACK;
        if let (Ok(socket), Some(packet)) = (socket, packet(connection, flags, 0, 0)) {
            let client = SocketAddr::new(connection.client.ip(), 0);
            let _ = socket.send_to(&packet, &client.into());
            pacer.count_segment();
        }
    }
}

/// Opens a socket for whole IP packets. It is bound, so that they are routed like the VIP's replies.
fn open_raw_socket(vip: IpAddr) -> io::Result<Socket> {
    let address = SocketAddr::new(vip, 0);
    let protocol = Protocol::from(libc::IPPROTO_RAW);

    let socket = Socket::new(Domain::for_address(address), Type::RAW, Some(protocol))?;
    socket.set_nonblocking(true)?;
    let _ = setsockopt(&socket, SndBufForce, &SEND_BUFFER);

    match socket.bind(&address.into()) {
        // A standby does not have a floating address, but the packets can still name it as the source.
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(socket),
        outcome => outcome.map(|()| socket),
    }
}

/// Sends the ACKs to those clients whose replies leave through the service interface.
async fn send_acks<'a>(
    connections: impl Iterator<Item = &'a Connection>,
    interface: u32,
) -> Result<()> {
    let Some(own_mac) = mac_of(interface).map_err(cannot!("read the MAC address"))? else {
        return Ok(());
    };
    let socket = PacketSocket::open(interface, 0).map_err(cannot!("open a packet socket"))?;
    let mut next_hops = NextHops::read(interface).await?;
    let mut pacer = Pacer::default();

    for connection in connections {
        let (vip, client) = (connection.server.ip(), connection.client.ip());
        let Some(next_hop) = next_hops.mac(vip, client).await else {
            continue;
        };

        for sequence in NUMBERS {
            for acknowledgement in NUMBERS {
                if let Some(packet) = packet(connection, TcpFlags::ACK, sequence, acknowledgement) {
                    let _ = socket.send(&segment::frame(own_mac, next_hop, &packet));
                    pacer.count_segment();
                }
            }
        }
    }
    Ok(())
}

fn packet(
    connection: &Connection,
    flags: u8,
    sequence: u32,
    acknowledgement: u32,
) -> Option<Vec<u8>> {
    let segment = Segment {
        from: connection.server,
        to: connection.client,
        sequence,
        acknowledgement,
        flags,
    };
    segment.packet()
}

/// Pauses after each burst.
#[derive(Default)]
struct Pacer {
    segments: u32,
}

impl Pacer {
    fn count_segment(&mut self) {
        self.segments += 1;
        if self.segments.is_multiple_of(BURST) {
            sleep(BURST_PAUSE);
        }
    }
}
