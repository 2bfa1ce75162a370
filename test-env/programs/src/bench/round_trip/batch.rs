//! Sends and receives many packets with one system call, so that the calls do not hide the cost of
//! the rules.

use std::os::fd::AsRawFd;
use std::{mem, ptr};

use nix::libc;

/// Packets with their peers' addresses.
pub struct Batch {
    headers: Vec<libc::mmsghdr>,
    // The headers point into these, which are never resized.
    _vectors: Vec<libc::iovec>,
    _packets: Vec<Vec<u8>>,
    peers: Vec<libc::sockaddr_in6>,
}

impl Batch {
    /// Creates a batch for a socket that needs no addresses.
    pub fn new(mut packets: Vec<Vec<u8>>) -> Self {
        let mut vectors = Vec::new();
        for packet in &mut packets {
            vectors.push(libc::iovec {
                iov_base: packet.as_mut_ptr().cast(),
                iov_len: packet.len(),
            });
        }

        let mut headers = Vec::new();
        for vector in &mut vectors {
            // SAFETY: All zeros are a valid header without buffers.
            let mut header: libc::mmsghdr = unsafe { mem::zeroed() };
            header.msg_hdr.msg_iov = vector;
            header.msg_hdr.msg_iovlen = 1;
            headers.push(header);
        }

        Self {
            headers,
            _vectors: vectors,
            _packets: packets,
            peers: Vec::new(),
        }
    }

    /// Creates a batch that can receive datagrams and return them to their senders.
    pub fn for_echo(count: usize, length: usize) -> Self {
        let mut batch = Self::new(vec![vec![0; length]; count]);
        // SAFETY: All zeros are a valid address.
        batch.peers = vec![unsafe { mem::zeroed() }; count];

        for (header, peer) in batch.headers.iter_mut().zip(&mut batch.peers) {
            header.msg_hdr.msg_name = ptr::from_mut(peer).cast();
            header.msg_hdr.msg_namelen = size_of::<libc::sockaddr_in6>() as u32;
        }
        batch
    }

    /// Returns whether all packets were sent.
    pub fn send(&mut self, socket: &impl AsRawFd) -> bool {
        let count = self.headers.len() as u32;
        // SAFETY: The headers point to buffers that this batch owns.
        let sent =
            unsafe { libc::sendmmsg(socket.as_raw_fd(), self.headers.as_mut_ptr(), count, 0) };
        sent == count as i32
    }

    /// Returns whether a whole batch was waiting.
    pub fn receive(&mut self, socket: &impl AsRawFd) -> bool {
        let count = self.headers.len() as u32;
        let headers = self.headers.as_mut_ptr();
        // SAFETY: The headers point to buffers that this batch owns, and hold their lengths.
        let received = unsafe {
            libc::recvmmsg(
                socket.as_raw_fd(),
                headers,
                count,
                libc::MSG_DONTWAIT,
                ptr::null_mut(),
            )
        };
        received == count as i32
    }
}
