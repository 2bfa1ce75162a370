//! Counts the packets that a server has lost because its queues were full.
//!
//! A socket's drop counter (`sk_drops`) tells where packets were dropped, but not why. Besides a
//! full queue, these increment it:
//!
//! - for both protocols, a socket filter, a cgroup's BPF program, a security module, an IPsec
//!   policy or a bad checksum;
//! - for UDP, a read that fails, or an aggregated packet that cannot be segmented;
//! - for a TCP listener, the last ACK of each handshake with `TCP_DEFER_ACCEPT`, a repeated SYN, a
//!   stray segment, a handshake that a reset or an ICMP error ends, a missing route, a wrong MD5
//!   signature or TTL, and a SYN flood while SYN cookies are off.
//!
//! The namespace's [`net_counters`] tell why, but not where. So a drop counts only if both agree.

use std::collections::HashMap;
use std::io;

use onemac_config::Protocol;
use onemac_linux::net_counters;
use onemac_linux::sock_diag::SocketInfo;

use super::{ServicePorts, has_long_queue, is_half_full, listeners};

/// What a service has lost between two readings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Overflow {
    /// Packets that found a queue full.
    pub packets: u64,
    /// Whether many requests are still waiting in such a queue.
    pub has_backlog: bool,
}

/// Follows all listening sockets of one protocol.
#[derive(Debug)]
pub struct OverflowMeter {
    protocol: Protocol,
    sockets: Vec<SocketInfo>,
    /// The namespace's counter at the end of the latest reading.
    overflow_counter: u64,
    /// The drops between the last two readings, by the cookie of each socket that had any.
    new_drops: HashMap<u64, u64>,
    /// The overflows in the whole namespace between the last two readings.
    new_overflows: u64,
}

impl OverflowMeter {
    /// Creates a meter, which reports losses from its second reading on.
    #[must_use]
    pub fn new(protocol: Protocol) -> Self {
        Self {
            protocol,
            sockets: Vec::new(),
            overflow_counter: 0,
            new_drops: HashMap::new(),
            new_overflows: 0,
        }
    }

    /// Takes a reading.
    ///
    /// # Errors
    /// Fails if the kernel has no sock_diag support for the protocol, or `/proc` is not readable.
    pub fn read(&mut self) -> io::Result<()> {
        // Overflows during the listing are left out. They might be missing from their own socket's
        // drops, and would then be blamed on another socket.
        let counter_before = namespace_overflows(self.protocol)?;
        let sockets = listeners(self.protocol)?;
        let counter_after = namespace_overflows(self.protocol)?;

        self.new_overflows = counter_before.saturating_sub(self.overflow_counter);
        self.new_drops = drops_between(&self.sockets, &sockets);
        self.overflow_counter = counter_after;
        self.sockets = sockets;
        Ok(())
    }

    /// Returns `None` if the service has no socket of this protocol.
    #[must_use]
    pub fn overflow_of(&self, service: &ServicePorts) -> Option<Overflow> {
        let mut sockets = service.select(&self.sockets);
        if sockets.is_empty() {
            return None;
        }

        sockets.retain(|socket| self.new_drops.contains_key(&socket.cookie));
        let own_drops: u64 = sockets
            .iter()
            .map(|socket| self.new_drops[&socket.cookie])
            .sum();
        let other_drops = self.new_drops.values().sum::<u64>() - own_drops;

        // A queue that has room now may have overflowed in a burst. It is only blamed for what the
        // other sockets cannot explain.
        let overflows = if sockets.iter().any(is_half_full) {
            self.new_overflows
        } else {
            self.new_overflows.saturating_sub(other_drops)
        };

        let packets = own_drops.min(overflows);
        Some(Overflow {
            packets,
            has_backlog: packets > 0 && sockets.iter().any(has_long_queue),
        })
    }
}

/// Returns the number of packets that any socket of this namespace has dropped at a full queue.
fn namespace_overflows(protocol: Protocol) -> io::Result<u64> {
    match protocol {
        Protocol::Tcp => net_counters::tcp("ListenOverflows"),
        Protocol::Udp => net_counters::udp_overflows(),
    }
}

fn drops_between(earlier: &[SocketInfo], later: &[SocketInfo]) -> HashMap<u64, u64> {
    // Most sockets have never dropped anything.
    let counters: HashMap<u64, u32> = later
        .iter()
        .filter(|socket| socket.drops > 0)
        .map(|socket| (socket.cookie, socket.drops))
        .collect();

    let mut drops = HashMap::new();
    for socket in earlier {
        if let Some(&counter) = counters.get(&socket.cookie)
            && counter != socket.drops
        {
            drops.insert(socket.cookie, counter.wrapping_sub(socket.drops).into());
        }
    }
    drops
}
