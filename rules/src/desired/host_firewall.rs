//! What our rules need to know about the rules of other software.

/// What the host's firewall does. [`Netfilter::host_firewall`] reads it.
///
/// [`Netfilter::host_firewall`]: crate::netlink::Netfilter::host_firewall
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFirewall {
    /// Whether another program's input chain can drop or reject a packet.
    pub filters_input: bool,
    /// Whether another program's rule uses conntrack state or NAT.
    pub uses_conntrack: bool,
}

impl HostFirewall {
    /// A firewall that does both, which is assumed of one that has not been read.
    pub const STATEFUL: Self = Self {
        filters_input: true,
        uses_conntrack: true,
    };

    /// Returns what either firewall does.
    pub fn union(self, other: Self) -> Self {
        Self {
            filters_input: self.filters_input || other.filters_input,
            uses_conntrack: self.uses_conntrack || other.uses_conntrack,
        }
    }
}
