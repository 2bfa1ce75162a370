//! What our rules need to know about the rules of other software.

use super::Forwarding;

/// What the host's firewall does. [`Netfilter::host_firewall`] reads it.
///
/// [`Netfilter::host_firewall`]: crate::netlink::Netfilter::host_firewall
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFirewall {
    /// Whether another program's prerouting or input chain can drop or reject a packet.
    pub filters_inbound: bool,
    /// Whether an input chain can.
    pub filters_input: bool,
    /// Whether another program's rule uses conntrack state or NAT.
    pub uses_conntrack: bool,
}

impl HostFirewall {
    /// A firewall that does all of this, which is assumed of one that has not been read.
    pub const STATEFUL: Self = Self {
        filters_inbound: true,
        filters_input: true,
        uses_conntrack: true,
    };

    /// Whether a director's flows would miss some of its rules, if they were forwarded at once.
    pub fn is_bypassed_by(self, method: Forwarding) -> bool {
        match method {
            Forwarding::Direct => self.filters_inbound,
            Forwarding::Nat => self.filters_input,
            Forwarding::Ipvs { .. } => false,
        }
    }

    /// Returns what either firewall does.
    pub fn union(self, other: Self) -> Self {
        Self {
            filters_inbound: self.filters_inbound || other.filters_inbound,
            filters_input: self.filters_input || other.filters_input,
            uses_conntrack: self.uses_conntrack || other.uses_conntrack,
        }
    }
}
