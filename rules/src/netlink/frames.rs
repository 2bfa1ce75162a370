//! Sends control frames, which an egress rule turns into set elements and then drops.
//!
//! Unlike a transaction, this takes no lock and does not delay other processes.

use std::{ops::Range, os::fd::AsRawFd};

use nix::{
    errno::Errno,
    libc,
    sys::socket::{LinkAddr, MsgFlags, SockaddrLike, sendto},
};
use socket2::{Domain, Socket as RawSocket, Type};

use super::{Error, Netfilter, interface_index};
use crate::model::MacAddr;

/// EtherType of the frames: IEEE 802 Local Experimental EtherType 1. No rule matches on it, but it
/// ensures that a frame that does leave the host is not mistaken for another protocol.
const ETHERTYPE: u16 = 0x88b5;

/// State that is kept between batches of frames.
#[derive(Default)]
pub(crate) struct Frames {
    /// The socket, opened lazily for the first frame.
    socket: Option<RawSocket>,
    /// Name and index of the most recently used interface. Cached because each index lookup opens a
    /// socket.
    device: Option<(String, u32)>,
    /// Elements known to be in the set, in the sender's numbering. Cleared whenever we commit a
    /// transaction.
    pub known_present: Range<u64>,
}

/// How elements were added to a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewed {
    /// By sending control frames.
    ByPackets,
    /// By a transaction, because elements also had to be removed or the frames did not have the
    /// desired effect.
    ByCommit,
}

impl Netfilter {
    /// Sends frames on an interface, where an egress rule is expected to drop them. Returns whether
    /// all were dropped.
    pub(crate) fn send_frames(
        &mut self,
        device: &str,
        mac: MacAddr,
        frames: impl Iterator<Item = [u8; 16]>,
    ) -> Result<bool, Error> {
        let index = match self.frames.device.take() {
            Some((name, index)) if name == device => index,
            _ => interface_index(device)?,
        };
        let destination = link_address(index, mac.0);

        let socket = match &self.frames.socket {
            Some(socket) => socket,
            // A packet socket without a protocol receives nothing.
            None => match RawSocket::new(Domain::PACKET, Type::DGRAM, None) {
                Ok(socket) => self.frames.socket.insert(socket),
                Err(_) => return Ok(false),
            },
        };

        for frame in frames {
            match sendto(
                socket.as_raw_fd(),
                &frame,
                &destination,
                MsgFlags::MSG_DONTWAIT,
            ) {
                // The kernel returns this error when an egress rule drops the frame.
                Err(Errno::ENOBUFS) => {}
                Err(Errno::ENETDOWN) => {
                    return Err(Error::InterfaceDown {
                        device: device.into(),
                    });
                }
                // If the frame was actually sent, no rule matched it.
                Ok(_) | Err(_) => return Ok(false),
            }
        }

        // Cache the index only on success, because an error may mean that the interface was
        // replaced.
        self.frames.device = Some((device.to_owned(), index));
        Ok(true)
    }
}

fn link_address(index: u32, mac: [u8; 6]) -> LinkAddr {
    let [a, b, c, d, e, f] = mac;
    let raw = libc::sockaddr_ll {
        sll_family: libc::AF_PACKET as u16,
        sll_protocol: ETHERTYPE.to_be(),
        sll_ifindex: index as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        sll_halen: 6,
        sll_addr: [a, b, c, d, e, f, 0, 0],
    };

    let len = size_of_val(&raw) as u32;
    // SAFETY: `raw` is an initialised sockaddr_ll, lives through the call, and `len` is its size.
    let address = unsafe { LinkAddr::from_raw((&raw const raw).cast(), Some(len)) };
    // Cannot fail, because the address was built from a valid sockaddr_ll just above.
    address.unwrap_or_else(|| unreachable!("AF_PACKET address"))
}
