//! Sockets for ARP and neighbour discovery on the service network.

use std::io;

use nix::libc;

use crate::kernel::packet::PacketSocket;
use crate::kernel::packet_filter::{
    ADVERTISEMENT, ICMPV6, REPLY, REQUEST, SOLICITATION, arp_or_icmpv6, is, load, take,
};

/// Maximum number of frames read per tick.
const READ_MAX: usize = 256;
/// Number of bytes captured per frame, enough for a neighbour advertisement with its options.
pub const LENGTH: usize = 128;

/// Sockets for incoming replies. Packets dropped by the rules never reach them, so those add no overhead.
pub struct Wire {
    arp: PacketSocket,
    advertisements: PacketSocket,
}

impl Wire {
    pub fn open(index: u32) -> io::Result<Self> {
        let (yes, no) = (|| take(LENGTH as u32), || take(0));
        let of_arp = [load(2, 20), is(REPLY, 0, 1), yes(), no()];
        let advertisements =
            [load(1, 20), is(ICMPV6, 0, 3), load(1, 54), is(ADVERTISEMENT, 0, 1), yes(), no()];
        Ok(Wire {
            arp: PacketSocket::open_for(index, libc::ETH_P_ARP as u16, &of_arp)?,
            advertisements: PacketSocket::open_for(index, libc::ETH_P_IPV6 as u16, &advertisements)?,
        })
    }

    pub fn is_on(&self, index: u32) -> bool {
        self.arp.is_on(index) && self.advertisements.is_on(index)
    }

    /// Returns the frames that have been received.
    pub fn read(&self) -> Vec<Vec<u8>> {
        [&self.arp, &self.advertisements].into_iter().flat_map(frames).collect()
    }

    /// Sends a frame. Errors caused by a full queue or a down interface are ignored, since clients get no replies in
    /// that case either.
    pub fn send(&self, frame: Option<Vec<u8>>) {
        let _ = frame.map(|frame| self.arp.send(&frame));
    }
}

/// Opens a socket that receives all incoming requests, including those that the rules drop because they belong to
/// another host. The socket adds overhead to every frame.
pub fn questions(index: u32) -> io::Result<PacketSocket> {
    let untagged = [load(4, (libc::SKF_AD_OFF + libc::SKF_AD_VLAN_TAG_PRESENT) as u32), is(0, 1, 0), take(0)];
    let questions = arp_or_icmpv6(Some(REQUEST), SOLICITATION, LENGTH as u32);
    let program: Vec<_> = untagged.into_iter().chain(questions).collect();
    PacketSocket::open_for(index, libc::ETH_P_ALL as u16, &program)
}

/// Returns the frames queued on a socket.
pub fn frames(socket: &PacketSocket) -> Vec<Vec<u8>> {
    let mut buffer = [0; LENGTH];
    let next = || {
        let length = socket.receive_now(&mut buffer).ok()??;
        Some(buffer[..length.min(LENGTH)].to_vec())
    };
    std::iter::from_fn(next).take(READ_MAX).collect()
}
