//! Relay mode: resets the connections that this host has kept after a handover, if their packets
//! cannot be relayed to it. Their clients would otherwise wait for a timeout, and so would a drain.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_core::node::Node;
use onemac_rules::netlink::{Connection, Netfilter as Rules};

use super::endpoints;
use crate::kernel::connection_reset;

/// Describes the connections that no longer get their clients' packets.
pub(super) struct Stranded {
    vips: BTreeSet<IpAddr>,
    /// The slices that have moved to other hosts, with their service.
    slices: BTreeSet<(String, u32)>,
}

impl Stranded {
    /// `vips` are the VIPs whose receiver cannot relay to this host.
    pub(super) fn new(vips: &BTreeSet<IpAddr>, node: &Node) -> Self {
        let mut slices = BTreeSet::new();
        if !vips.is_empty() {
            for (service, moved) in node.moving_slices() {
                slices.extend(moved.keys().map(|slice| (service.clone(), *slice)));
            }
        }

        Stranded {
            vips: vips.clone(),
            slices,
        }
    }

    /// Resets the stranded ones among `connections`, and removes them from the list.
    pub(super) fn reset(
        &self,
        rules: &mut Rules,
        all_vips: &[IpAddr],
        connections: &mut Vec<Connection>,
        slice_of: impl Fn(&Connection) -> (String, u32),
    ) {
        if self.slices.is_empty() {
            return;
        }

        let stranded: Vec<Connection> = connections
            .extract_if(.., |connection| {
                self.covers(all_vips, connection.vip) && self.slices.contains(&slice_of(connection))
            })
            .collect();
        let open = stranded
            .iter()
            .filter(|connection| connection.is_live())
            .count();
        if open == 0 {
            return;
        }

        tracing::warn!(
            "resetting {open} connections, because the network would drop their packets on the \
             way from the host that now receives the VIP's traffic; `onemac doctor` gives the \
             reason"
        );
        let stranded: BTreeSet<_> = stranded.iter().map(endpoints).collect();

        // If this fails, or the server is in a container, the new owner resets a connection when
        // its client next sends.
        if let Err(error) =
            connection_reset::reset_selected(|local, remote| stranded.contains(&(local, remote)))
        {
            tracing::debug!("cannot close the servers' sockets: {error}");
        }

        let deleted =
            rules.delete_connections(all_vips, &|entry| stranded.contains(&endpoints(entry)));
        if let Err(error) = deleted {
            tracing::warn!("{error}");
        }
    }

    /// Returns whether the packets for a destination are lost. The clients of a gateway may use any
    /// VIP as their next hop.
    fn covers(&self, all_vips: &[IpAddr], destination: IpAddr) -> bool {
        if self.vips.contains(&destination) {
            return true;
        }

        let mut next_hops = all_vips
            .iter()
            .filter(|vip| vip.is_ipv4() == destination.is_ipv4())
            .peekable();
        next_hops.peek().is_some() && next_hops.all(|vip| self.vips.contains(vip))
    }
}
