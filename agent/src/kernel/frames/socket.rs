//! Sends and receives raw Ethernet frames on one interface through an AF_PACKET socket.

use std::io;
use std::ops::Deref;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::sockopt::{RcvBufForce, SndBufForce};
use nix::sys::socket::{MsgFlags, recv, sendto, setsockopt};
use onemac_linux::bpf::{self, Instruction};
use onemac_linux::sys::{self, link_address};
use onemac_rules::MacAddr;
use socket2::{Domain, Socket, Type};

/// A socket that receives incoming frames of one ethertype on one interface.
pub struct PacketSocket {
    socket: BackgroundClose,
    index: u32,
    /// Whether the interface has gone down since the socket was opened.
    went_down: AtomicBool,
}

/// What has become of the frames that passed a socket's filter.
pub struct FrameCounts {
    pub queued: u64,
    /// Frames that found the receive buffer full.
    pub dropped: u64,
}

impl PacketSocket {
    /// Opens a socket on the interface with this index. `ethertype` is in host byte order, and
    /// `ETH_P_ALL` matches every frame. Requires CAP_NET_RAW.
    pub fn open(index: u32, ethertype: u16) -> io::Result<Self> {
        Self::open_with_filter(index, ethertype, &[])
    }

    /// Opens a socket with a classic BPF filter. An empty program accepts all frames.
    pub fn open_with_filter(
        index: u32,
        ethertype: u16,
        program: &[Instruction],
    ) -> io::Result<Self> {
        // With no protocol, the socket receives nothing until it is bound. With one, it would start
        // out listening on all interfaces, and rebinding it would cost a kernel grace period, which
        // is long on a busy machine.
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        // This only saves work.
        let _ = sys::ignore_outgoing(&socket);
        if !program.is_empty() {
            bpf::attach(&socket, program)?;
        }

        nix::sys::socket::bind(socket.as_raw_fd(), &link_address(index, ethertype))?;
        Ok(PacketSocket {
            socket: BackgroundClose(Some(socket)),
            index,
            went_down: AtomicBool::new(false),
        })
    }

    /// Returns whether the socket is bound to this interface and the interface has not gone down
    /// since. The socket resumes receiving if the same interface comes back up, but not if it is
    /// deleted and recreated, even with the same index.
    pub fn is_bound_to(&self, index: u32) -> bool {
        self.index == index && !self.went_down.load(Ordering::Relaxed)
    }

    /// Sends a frame as is, without blocking.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let to = link_address(self.index, 0);
        let sent = sendto(self.socket.as_raw_fd(), frame, &to, MsgFlags::MSG_DONTWAIT);
        self.record_error(sent.err());
        sent?;
        Ok(())
    }

    /// Reads a pending frame without blocking and returns its length.
    pub fn try_receive(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        let received = recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT);
        self.length(received)
    }

    /// Waits for a frame and returns its length, or `None` on timeout. `wait` must not be zero.
    pub fn receive(&self, buffer: &mut [u8], wait: Duration) -> io::Result<Option<usize>> {
        self.socket.set_read_timeout(Some(wait))?;
        self.length(recv(self.socket.as_raw_fd(), buffer, MsgFlags::empty()))
    }

    /// Sets the size of both socket buffers, if permitted. The size is in bytes and includes kernel
    /// overhead.
    pub fn set_buffers(&self, bytes: usize) {
        let _ = setsockopt(&*self.socket, RcvBufForce, &bytes);
        let _ = setsockopt(&*self.socket, SndBufForce, &bytes);
    }

    /// Returns the counts since the socket was opened, or since the previous call.
    pub fn take_counts(&self) -> io::Result<FrameCounts> {
        let stats = sys::take_packet_statistics(self)?;
        Ok(FrameCounts {
            queued: stats.tp_packets.wrapping_sub(stats.tp_drops).into(),
            dropped: stats.tp_drops.into(),
        })
    }

    fn length(&self, received: nix::Result<usize>) -> io::Result<Option<usize>> {
        match received {
            Ok(len) => Ok(Some(len)),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
            // This is not fatal, since the interface may come back up.
            Err(Errno::ENETDOWN) => {
                self.record_error(received.err());
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Records whether the error means that the interface is down. The kernel reports this only
    /// once, on the next read or send.
    fn record_error(&self, error: Option<Errno>) {
        if matches!(error, Some(Errno::ENETDOWN | Errno::ENXIO)) {
            self.went_down.store(true, Ordering::Relaxed);
        }
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

/// Returns the MAC address of an interface, or `None` for a non-Ethernet interface such as a
/// tunnel.
pub fn mac_of(device: u32) -> io::Result<Option<MacAddr>> {
    let link = nix::ifaddrs::getifaddrs()?
        .filter_map(|entry| entry.address?.as_link_addr().copied())
        .find(|link| link.ifindex() == device as usize)
        .ok_or_else(|| io::Error::other("the interface no longer exists"))?;

    if link.hatype() != nix::libc::ARPHRD_ETHER {
        return Ok(None);
    }
    Ok(link.addr().map(MacAddr))
}

/// A socket that is closed on a background thread. Closing an AF_PACKET socket waits for a kernel
/// grace period, which takes 10 ms, or 100 ms if all CPUs are busy.
struct BackgroundClose(Option<Socket>);

impl Deref for BackgroundClose {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        self.0
            .as_ref()
            .unwrap_or_else(|| unreachable!("taken only when it is dropped"))
    }
}

impl Drop for BackgroundClose {
    fn drop(&mut self) {
        let socket = self.0.take();
        // If the thread cannot be spawned, the socket is closed on this one.
        let _ = std::thread::Builder::new()
            .name("closing".into())
            .spawn(move || drop(socket));
    }
}
