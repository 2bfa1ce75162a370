//! Injects packet loss with nftables rules on the switch ports, in a table that belongs to the lab.
//!
//! The rules are on the switch rather than on the host for two reasons: a process gets an error
//! when its own host's rules drop a packet, and the agent would notice foreign rules on the host. A
//! real lossy link has neither effect.

use anyhow::{Result, ensure};

use crate::network::bridge::Switch;

/// Name of the lab's own table, which contains none of the agents' rules.
const TABLE: &str = "lab";
/// nft expression that matches gossip. It excludes datagrams to the same port on the VIPs, because
/// those are delivery probes, which must be dropped together with client traffic.
const GOSSIP: &str = "ip daddr != 192.0.2.53 udp dport 7946";

/// The direction in which frames are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Direction {
    /// Frames sent by the host.
    From,
    /// Frames sent to the host.
    To,
}

/// The kind of traffic to drop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficClass {
    /// The agents' UDP datagrams.
    Gossip,
    /// All messages between agents, both gossip datagrams and frames on the service network.
    AgentMessages,
    /// Every frame, as if the link were broken beyond the switch port. The host still has a
    /// carrier.
    Frames,
}

impl Switch {
    /// Drops the given percentage (1 to 100) of the frames that pass a port in one direction, until
    /// [`Self::clear_loss`] is called.
    ///
    /// # Errors
    /// Returns an error if the port does not exist or the percentage is out of range.
    pub fn inject_loss(
        &self,
        port: &str,
        way: Direction,
        what: TrafficClass,
        percent: u8,
    ) -> Result<()> {
        ensure!(
            (1..=100).contains(&percent),
            "{percent} per cent cannot be lost"
        );
        let last = percent - 1;
        let (chain, hook) = match way {
            Direction::From => (format!("from_{port}"), "ingress"),
            Direction::To => (format!("to_{port}"), "egress"),
        };
        let mut commands = format!(
            "add table netdev {TABLE}; add chain netdev {TABLE} {chain} {{ type filter hook \
             {hook} device {port} priority 0; }}"
        );
        let matches: &[&str] = match what {
            TrafficClass::Gossip => &[GOSSIP],
            TrafficClass::AgentMessages => &[GOSSIP, "ether type 0x88b5"],
            TrafficClass::Frames => &[""],
        };
        for what in matches {
            let rule = format!("{what} numgen random mod 100 <= {last} counter drop");
            commands += &format!("; add rule netdev {TABLE} {chain} {rule}");
        }
        self.netns().run("nft", &[&commands]).map(drop)
    }

    /// Removes all injected packet loss.
    ///
    /// # Errors
    /// Returns an error if none was configured.
    pub fn clear_loss(&self) -> Result<()> {
        self.netns()
            .run("nft", &["delete", "table", "netdev", TABLE])
            .map(drop)
    }
}
