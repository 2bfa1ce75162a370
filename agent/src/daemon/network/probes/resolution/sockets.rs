//! Sockets for ARP and neighbour discovery on the service network.

use std::io;

use nix::libc;
use onemac_linux::bpf::Size::{Byte, Half};
use onemac_linux::bpf::{capture, jump_if_equal, load, load_metadata, reject};

use crate::kernel::frames::filter::{
    ADVERTISEMENT, ICMPV6, REPLY, REQUEST, SOLICITATION, arp_or_icmpv6,
};
use crate::kernel::frames::socket::PacketSocket;

/// Maximum number of frames read per tick.
const READ_MAX: usize = 256;
/// Number of bytes captured per frame, enough for a neighbour advertisement with its options.
pub const LENGTH: usize = 128;

/// Offsets of header fields in an Ethernet frame.
const ARP_OPERATION: u32 = 20;
const IPV6_NEXT_HEADER: u32 = 20;
const ICMPV6_TYPE: u32 = 54;

/// Sockets for incoming replies. Packets dropped by the rules never reach them, so those add no
/// overhead.
pub struct ReplySockets {
    arp: PacketSocket,
    /// Open only with an IPv6 VIP, because it adds a cost to all of the host's IPv6 packets.
    advertisements: Option<PacketSocket>,
}

impl ReplySockets {
    pub fn open(index: u32, has_ipv6: bool) -> io::Result<Self> {
        let arp_replies = [
            load(Half, ARP_OPERATION),
            jump_if_equal(REPLY, 0, 1),
            capture(LENGTH as u32),
            reject(),
        ];
        let advertisements = [
            load(Byte, IPV6_NEXT_HEADER),
            jump_if_equal(ICMPV6, 0, 3),
            load(Byte, ICMPV6_TYPE),
            jump_if_equal(ADVERTISEMENT, 0, 1),
            capture(LENGTH as u32),
            reject(),
        ];

        let arp = PacketSocket::open_with_filter(index, libc::ETH_P_ARP as u16, &arp_replies)?;
        let advertisements = has_ipv6
            .then(|| {
                PacketSocket::open_with_filter(index, libc::ETH_P_IPV6 as u16, &advertisements)
            })
            .transpose()?;
        Ok(ReplySockets {
            arp,
            advertisements,
        })
    }

    pub fn is_open_for(&self, index: u32, has_ipv6: bool) -> bool {
        self.advertisements.is_some() == has_ipv6
            && self.sockets().all(|socket| socket.is_bound_to(index))
    }

    fn sockets(&self) -> impl Iterator<Item = &PacketSocket> {
        std::iter::once(&self.arp).chain(&self.advertisements)
    }

    /// Returns the frames that have been received.
    pub fn read(&self) -> Vec<Vec<u8>> {
        self.sockets().flat_map(frames).collect()
    }

    /// Sends a frame. Errors caused by a full queue or a down interface are ignored, since clients
    /// get no replies in that case either.
    pub fn send(&self, frame: Option<Vec<u8>>) {
        if let Some(frame) = frame {
            let _ = self.arp.send(&frame);
        }
    }
}

/// Opens a socket that receives all incoming requests, including those that the rules drop because
/// they belong to another host. The socket adds overhead to every frame.
pub fn open_request_socket(index: u32) -> io::Result<PacketSocket> {
    let untagged = [
        load_metadata(libc::SKF_AD_VLAN_TAG_PRESENT),
        jump_if_equal(0, 1, 0),
        reject(),
    ];
    let request_filter = arp_or_icmpv6(Some(REQUEST), SOLICITATION, LENGTH as u32);
    let program: Vec<_> = untagged.into_iter().chain(request_filter).collect();
    PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &program)
}

/// Returns the frames queued on a socket.
pub fn frames(socket: &PacketSocket) -> Vec<Vec<u8>> {
    let mut buffer = [0; LENGTH];
    let mut frames = Vec::new();
    while frames.len() < READ_MAX
        && let Ok(Some(length)) = socket.try_receive(&mut buffer)
    {
        frames.push(buffer[..length.min(LENGTH)].to_vec());
    }
    frames
}
