//! What our rules need to know about the rules of other software.

use super::Forwarding;

/// What the host's firewall does. [`Netfilter::host_firewall`] reads it.
///
/// [`Netfilter::host_firewall`]: crate::netlink::Netfilter::host_firewall
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HostFirewall {
    /// Where another program's chain can drop or reject an inbound packet.
    pub filtering: Filtering,
    /// Whether another program's rule uses conntrack state or NAT.
    pub uses_conntrack: bool,
}

/// The last hook at which a firewall can refuse an inbound packet. It may also do so at earlier ones.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filtering {
    /// It accepts every packet.
    #[default]
    Nowhere,
    /// Before the routing decision, at the ingress or the prerouting hook.
    Prerouting,
    /// On the way to a local socket.
    Input,
}

impl HostFirewall {
    /// A firewall that does all of this, which is assumed of one that has not been read.
    pub const STATEFUL: Self = Self {
        filtering: Filtering::Input,
        uses_conntrack: true,
    };

    /// Whether a director's flows would miss some of its rules, if they were forwarded at once.
    pub fn is_bypassed_by(self, method: Forwarding) -> bool {
        match method {
            Forwarding::Direct => self.filtering >= Filtering::Prerouting,
            Forwarding::Nat => self.filtering >= Filtering::Input,
            Forwarding::Ipvs { .. } => false,
        }
    }

    /// Returns what either firewall does.
    pub fn union(self, other: Self) -> Self {
        Self {
            filtering: self.filtering.max(other.filtering),
            uses_conntrack: self.uses_conntrack || other.uses_conntrack,
        }
    }
}
