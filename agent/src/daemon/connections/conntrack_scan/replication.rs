//! Detects a program such as conntrackd, which copies every change of this host's conntrack table
//! to another host.

use nix::libc::{NETLINK_NETFILTER, NFNLGRP_CONNTRACK_DESTROY, NFNLGRP_CONNTRACK_NEW};

/// The multicast groups that such a program has to join.
const GROUPS: u32 = (1 << (NFNLGRP_CONNTRACK_NEW - 1)) | (1 << (NFNLGRP_CONNTRACK_DESTROY - 1));

/// Whether any socket in this network namespace receives conntrack's events.
pub fn is_running() -> bool {
    let sockets = std::fs::read_to_string("/proc/net/netlink").unwrap_or_default();
    sockets.lines().any(is_subscriber)
}

fn is_subscriber(line: &str) -> bool {
    let columns: Vec<&str> = line.split_whitespace().collect();
    let [_, protocol, _, groups, ..] = columns[..] else {
        return false;
    };

    let groups = u32::from_str_radix(groups, 16).unwrap_or(0);
    protocol.parse() == Ok(NETLINK_NETFILTER) && groups & GROUPS == GROUPS
}
