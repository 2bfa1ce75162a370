//! Relay mode: resets the connections that this host has kept after a handover, if their packets
//! cannot be relayed to it. Their clients would otherwise wait for a timeout, and so would a drain.

use std::collections::BTreeSet;
use std::net::IpAddr;

use onemac_core::node::Node;
use onemac_rules::netlink::{Connection, Netfilter as Rules};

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
        let moved = node.moving_slices().iter().filter(|_| !vips.is_empty());
        let slices = moved
            .flat_map(|(service, slices)| slices.keys().map(|slice| (service.clone(), *slice)));
        Stranded {
            vips: vips.clone(),
            slices: slices.collect(),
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
        let ends = |c: &Connection| ((c.vip, c.port), (c.client, c.client_port));
        let is_stranded =
            |c: &mut Connection| self.covers(all_vips, c.vip) && self.slices.contains(&slice_of(c));
        let stranded: Vec<Connection> = connections.extract_if(.., is_stranded).collect();
        let open = stranded
            .iter()
            .filter(|connection| connection.is_live())
            .count();
        let stranded: BTreeSet<_> = stranded.iter().map(ends).collect();
        if open == 0 {
            return;
        }
        tracing::warn!(
            "resetting {open} connections, because the network would drop their packets on the \
             way from the host that now receives the VIP's traffic; `onemac doctor` gives the \
             reason"
        );
        // If this fails, or the server is in a container, the new owner resets a connection when
        // its client next sends.
        if let Err(error) =
            connection_reset::reset_selected(|local, remote| stranded.contains(&(local, remote)))
        {
            tracing::debug!("cannot close the servers' sockets: {error}");
        }
        if let Err(error) = rules.delete_connections(all_vips, &|c| stranded.contains(&ends(c))) {
            tracing::warn!("{error}");
        }
    }

    /// Returns whether the packets for a destination are lost. The clients of a gateway may use any
    /// VIP as their next hop.
    fn covers(&self, all_vips: &[IpAddr], destination: IpAddr) -> bool {
        let mut next_hops = all_vips
            .iter()
            .filter(|vip| vip.is_ipv4() == destination.is_ipv4())
            .peekable();
        self.vips.contains(&destination)
            || next_hops.peek().is_some() && next_hops.all(|vip| self.vips.contains(vip))
    }
}
