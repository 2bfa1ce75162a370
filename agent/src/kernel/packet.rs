//! Whole Ethernet frames in and out of one device, by an AF_PACKET socket.

use std::io;
use std::ops::Deref;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::socket::sockopt::{RcvBufForce, SndBufForce};
use nix::sys::socket::{LinkAddr, MsgFlags, SockaddrLike, recv, sendto, setsockopt};
use socket2::{Domain, SockFilter, Socket, Type};

/// Socket that receives the incoming frames of one ethertype from one device.
pub struct PacketSocket {
    socket: Closing,
    index: u32,
    /// Whether the device has gone down.
    went_down: AtomicBool,
}

impl PacketSocket {
    /// Opens the socket on the device with this index. `ethertype` is in host order; `ETH_P_ALL` takes every frame. Needs
    /// CAP_NET_RAW.
    pub fn open(index: u32, ethertype: u16) -> io::Result<Self> {
        Self::open_for(index, ethertype, &[])
    }

    /// Opens the socket with a program of the classic packet filter that selects frames; an empty one selects all.
    pub fn open_for(index: u32, ethertype: u16, program: &[SockFilter]) -> io::Result<Self> {
        // Without a protocol the socket receives nothing until it is bound. With one it would start on all devices, and moving it
        // to this one costs a grace period in the kernel, which is long on a busy machine.
        let socket = Socket::new(Domain::PACKET, Type::RAW, None)?;
        ignore_outgoing(&socket);
        if !program.is_empty() {
            socket.attach_filter(program)?;
        }
        nix::sys::socket::bind(socket.as_raw_fd(), &link_address(index, ethertype.to_be()))?;
        Ok(PacketSocket { socket: Closing(Some(socket)), index, went_down: AtomicBool::new(false) })
    }

    /// Descriptor for callers that poll for frames.
    pub fn as_raw_fd(&self) -> RawFd {
        self.socket.as_raw_fd()
    }

    /// Whether the socket is on this device, and that has not gone down since. The socket receives again when the same device
    /// comes up; never from a device that was removed and created again, even with the same index.
    pub fn is_on(&self, index: u32) -> bool {
        self.index == index && !self.went_down.load(Ordering::Relaxed)
    }

    /// Sends a frame unchanged, without waiting for room.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let to = link_address(self.index, 0);
        let sent = sendto(self.socket.as_raw_fd(), frame, &to, MsgFlags::MSG_DONTWAIT);
        self.notice(sent.err());
        Ok(sent.map(drop)?)
    }

    /// Reads a waiting frame; returns its length.
    pub fn receive_now(&self, buffer: &mut [u8]) -> io::Result<Option<usize>> {
        self.length(recv(self.socket.as_raw_fd(), buffer, MsgFlags::MSG_DONTWAIT))
    }

    /// Waits for a frame; returns its length, or `None` after this time (which must not be zero).
    pub fn receive(&self, buffer: &mut [u8], wait: Duration) -> io::Result<Option<usize>> {
        self.socket.set_read_timeout(Some(wait))?;
        self.length(recv(self.socket.as_raw_fd(), buffer, MsgFlags::empty()))
    }

    /// Sets the size of both socket buffers in bytes (including the kernel's book-keeping), if that is allowed.
    pub fn set_buffers(&self, bytes: usize) {
        let _ = setsockopt(&*self.socket, RcvBufForce, &bytes);
        let _ = setsockopt(&*self.socket, SndBufForce, &bytes);
    }

    fn length(&self, received: nix::Result<usize>) -> io::Result<Option<usize>> {
        match received {
            Ok(len) => Ok(Some(len)),
            Err(Errno::EAGAIN | Errno::EINTR) => Ok(None),
            // The device may come up again.
            Err(Errno::ENETDOWN) => {
                self.notice(received.err());
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Notes that the device is down: the kernel reports it only once, to the next reader or sender.
    fn notice(&self, error: Option<Errno>) {
        if matches!(error, Some(Errno::ENETDOWN | Errno::ENXIO)) {
            self.went_down.store(true, Ordering::Relaxed);
        }
    }
}

/// Socket that a thread of its own closes: closing one of AF_PACKET costs a grace period of the kernel, 10 ms or, where every
/// processor is busy, 100.
struct Closing(Option<Socket>);

impl Deref for Closing {
    type Target = Socket;

    fn deref(&self) -> &Socket {
        self.0.as_ref().unwrap_or_else(|| unreachable!("taken only when it is dropped"))
    }
}

impl Drop for Closing {
    fn drop(&mut self) {
        let socket = self.0.take();
        // If no thread can start, the socket is closed here.
        let _ = std::thread::Builder::new().name("closing".into()).spawn(move || drop(socket));
    }
}

/// Spares the kernel a copy of each frame that the host sends, which it makes even if the program rejects them all. Linux older
/// than 4.20 still copies.
fn ignore_outgoing(socket: &Socket) {
    let (level, option, on) = (nix::libc::SOL_PACKET, nix::libc::PACKET_IGNORE_OUTGOING, 1i32);
    let size = size_of_val(&on) as u32;
    // SAFETY: `on` is an initialised integer, lives through the call, and the length is its size.
    unsafe { nix::libc::setsockopt(socket.as_raw_fd(), level, option, (&raw const on).cast(), size) };
}

fn link_address(index: u32, protocol: u16) -> LinkAddr {
    let raw = nix::libc::sockaddr_ll {
        sll_family: nix::libc::AF_PACKET as u16,
        sll_protocol: protocol,
        sll_ifindex: index as i32,
        sll_hatype: 0,
        sll_pkttype: 0,
        // The frame itself has the destination.
        sll_halen: 6,
        sll_addr: [0xff; 8],
    };
    let len = size_of_val(&raw) as u32;
    // SAFETY: `raw` is an initialised sockaddr_ll, lives through the call, and `len` is its size.
    let address = unsafe { LinkAddr::from_raw((&raw const raw).cast(), Some(len)) };
    // Made from a sockaddr_ll right above, so the conversion succeeds.
    address.unwrap_or_else(|| unreachable!("AF_PACKET address"))
}
