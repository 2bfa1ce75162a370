//! Counts the nftables transactions in a network namespace.

use std::io;

use anyhow::{Context, Result};
use nix::libc;
use onemac_linux::netlink::attributes::Reader;
use onemac_linux::netlink::{Expect, Socket};

use crate::Netns;

/// Constants from `linux/netfilter/nfnetlink.h` and `nf_tables.h`.
const GET_GENERATION: u16 = (10 << 8) | 16;
const GENERATION_ID: u16 = 1;

/// Reads the kernel's ruleset generation, which increases with every transaction by any process.
pub fn generation(netns: &Netns) -> Result<u32> {
    // The netfilter header has a family, a version and a resource ID.
    let header = [0; 4];
    let mut socket = netns.within(|| Ok(Socket::open(libc::NETLINK_NETFILTER)?))?;
    let replies = socket
        .request(GET_GENERATION, Expect::Object, &header)
        .map_err(io::Error::from)?;

    let generation = replies
        .first()
        .and_then(|reply| Reader(reply.get(header.len()..)?).get(GENERATION_ID))
        .context("the kernel's reply has no generation")?;
    Ok(u32::from_be_bytes(generation.try_into()?))
}
