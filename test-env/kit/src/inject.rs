//! Injection of raw frames on a network interface.

use std::mem::size_of;

use anyhow::{Context, Result, ensure};
use nix::libc;
use socket2::{Domain, Protocol, SockAddr, Socket, Type};

use crate::Netns;

/// Sends raw frames on a network interface.
#[derive(Debug)]
pub struct Injector {
    socket: Socket,
}

impl Injector {
    /// Opens an interface in the given namespace for sending.
    ///
    /// # Errors
    /// Returns an error if the interface does not exist or the caller is not root.
    pub fn open(netns: &Netns, device: &str) -> Result<Self> {
        netns.within(|| Self::open_in_current_netns(device))
    }

    /// Like [`Self::open`], but in the calling thread's namespace.
    ///
    /// # Errors
    /// See [`Self::open`].
    pub fn open_in_current_netns(device: &str) -> Result<Self> {
        // With protocol 0, the socket receives nothing.
        Ok(Self {
            socket: packet_socket(device, 0)?,
        })
    }

    /// Sends one frame, which must start with the destination MAC address.
    ///
    /// # Errors
    /// Returns an error if the interface is down, the frame is too long for it, or an egress rule
    /// drops it (ENOBUFS).
    pub fn send(&self, frame: &[u8]) -> Result<()> {
        let sent = self
            .socket
            .send(frame)
            .with_context(|| format!("could not send a frame of {} bytes", frame.len()))?;
        ensure!(
            sent == frame.len(),
            "only {sent} of {} bytes sent",
            frame.len()
        );
        Ok(())
    }
}

/// Opens a packet socket (see packet(7)) on an interface in the calling thread's namespace. It
/// receives frames with the given ethertype, or none if that is 0.
///
/// # Errors
/// Returns an error if the interface does not exist or the caller is not root.
pub fn packet_socket(device: &str, ethertype: libc::c_int) -> Result<Socket> {
    let index =
        nix::net::if_::if_nametoindex(device).with_context(|| format!("no device {device}"))?;
    let protocol = u16::try_from(ethertype)?.to_be();
    let socket = Socket::new(
        Domain::PACKET,
        Type::RAW,
        Some(Protocol::from(i32::from(protocol))),
    )
    .context("could not open a packet socket")?;
    // SAFETY: the storage is zeroed, and the closure initialises exactly as many bytes as it
    // reports in `length`.
    let ((), address) = unsafe {
        SockAddr::try_init(|storage, length| {
            let link = libc::sockaddr_ll {
                sll_family: libc::AF_PACKET as libc::sa_family_t,
                sll_protocol: protocol,
                sll_ifindex: index.cast_signed(),
                sll_hatype: 0,
                sll_pkttype: 0,
                sll_halen: 0,
                sll_addr: [0; 8],
            };
            storage.cast::<libc::sockaddr_ll>().write(link);
            length.write(size_of::<libc::sockaddr_ll>() as libc::socklen_t);
            Ok(())
        })
    }?;
    socket
        .bind(&address)
        .with_context(|| format!("could not bind to {device}"))?;
    Ok(socket)
}
