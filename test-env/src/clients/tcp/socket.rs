//! Client socket operations other than reading and writing.

use std::io;
use std::mem::{MaybeUninit, size_of};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, AsRawFd};

use nix::libc;
use socket2::{Domain, Socket, Type};

/// Starts a non-blocking connect from `client`, in the calling thread's namespace. The socket
/// becomes writable once the attempt has succeeded or failed.
pub(super) fn start_connect(client: IpAddr, server: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(
        Domain::for_address(server),
        Type::STREAM.nonblocking().cloexec(),
        None,
    )?;
    socket.set_tcp_nodelay(true)?;
    socket.bind(&SocketAddr::new(client, 0).into())?;
    match socket.connect(&server.into()) {
        Err(error) if error.raw_os_error() != Some(libc::EINPROGRESS) => Err(error),
        _ => Ok(socket.into()),
    }
}

/// The kernel's counters for a connection, which remain readable after it has terminated.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Info {
    /// Number of retransmitted segments, including SYNs.
    pub retransmitted: u32,
    /// Number of segments sent, including retransmissions.
    pub segments_out: u32,
    /// Milliseconds since the last data segment was sent.
    pub last_data_sent_ms: u32,
}

pub(super) fn info(socket: &impl AsFd) -> io::Result<Info> {
    let mut info = MaybeUninit::<libc::tcp_info>::zeroed();
    let mut length = size_of::<libc::tcp_info>() as libc::socklen_t;
    // SAFETY: The pointers refer to a buffer of `length` bytes and to `length` itself, and both
    // outlive the call.
    let result = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::IPPROTO_TCP,
            libc::TCP_INFO,
            info.as_mut_ptr().cast(),
            &raw mut length,
        )
    };
    if result != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: Every byte has been either zeroed or written by the kernel, and every field is a
    // plain integer.
    let info = unsafe { info.assume_init() };
    Ok(Info {
        retransmitted: info.tcpi_total_retrans,
        segments_out: info.tcpi_segs_out,
        last_data_sent_ms: info.tcpi_last_data_sent,
    })
}
