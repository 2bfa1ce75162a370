//! Counts the nftables transactions in a network namespace.

use std::os::fd::AsRawFd;

use anyhow::{Context, Result, ensure};
use nix::libc;
use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, recv, sendto, socket,
};

use crate::Netns;

/// Constants from `linux/netfilter/nfnetlink.h` and `nf_tables.h`.
const GET_GENERATION: u16 = (10 << 8) | 16;
const GENERATION_ID: u16 = 1;

/// Reads the kernel's ruleset generation, which increases with every transaction by any process.
pub fn generation(netns: &Netns) -> Result<u32> {
    netns.within(|| {
        let flags = SockFlag::SOCK_CLOEXEC;
        let socket = socket(
            AddressFamily::Netlink,
            SockType::Raw,
            flags,
            SockProtocol::NetlinkNetFilter,
        )?;
        // The netlink header (length, type, flags, sequence number, sender) is followed by the
        // netfilter header (family, version, resource ID).
        let mut request = [0u8; 20];
        request[..4].copy_from_slice(&20u32.to_ne_bytes());
        request[4..6].copy_from_slice(&GET_GENERATION.to_ne_bytes());
        request[6..8].copy_from_slice(&(libc::NLM_F_REQUEST as u16).to_ne_bytes());
        sendto(
            socket.as_raw_fd(),
            &request,
            &NetlinkAddr::new(0, 0),
            MsgFlags::empty(),
        )?;
        let mut answer = [0u8; 4096];
        let len = recv(socket.as_raw_fd(), &mut answer, MsgFlags::empty())?;
        ensure!(len >= 28, "the kernel answered with {len} bytes");
        // Each attribute has a length, a type and a value, and is padded to a multiple of four
        // bytes.
        let mut rest = &answer[20..len];
        while let [a, b, c, d, value @ ..] = rest {
            let (length, kind) = (
                u16::from_ne_bytes([*a, *b]) as usize,
                u16::from_ne_bytes([*c, *d]),
            );
            if kind == GENERATION_ID {
                return Ok(u32::from_be_bytes(
                    *value.first_chunk().context("a short attribute")?,
                ));
            }
            ensure!(length >= 4, "an attribute of {length} bytes");
            rest = rest.get(length.next_multiple_of(4)..).unwrap_or_default();
        }
        anyhow::bail!("the kernel's answer has no generation")
    })
}
