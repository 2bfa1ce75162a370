//! The parts of the config that `backends` is validated against.

use std::net::{IpAddr, SocketAddr};

use crate::address::unreachable_reason;
use crate::slot::Located;

/// The addresses from the rest of the config that `backends` is validated against.
pub(super) struct Context<'a> {
    /// All VIPs of the cluster.
    pub(super) vips: &'a [Located<IpAddr>],
    /// The service's VIPs. An empty list means all VIPs.
    pub(super) served: &'a [IpAddr],
    /// Gossip addresses of the hosts.
    pub(super) gossip: &'a [Located<SocketAddr>],
}

impl Context<'_> {
    /// Whether the service has a VIP in the same address family. Returns true if the VIPs are
    /// unknown.
    pub(super) fn has_family_of(&self, address: IpAddr) -> bool {
        let is_ipv4 = address.is_ipv4();
        if self.served.is_empty() {
            self.vips.is_empty() || self.vips.iter().any(|vip| vip.value.is_ipv4() == is_ipv4)
        } else {
            self.served.iter().any(|vip| vip.is_ipv4() == is_ipv4)
        }
    }

    /// Describes why an address is not available, or returns `None` if it is free.
    pub(super) fn taken(&self, address: IpAddr) -> Option<String> {
        if let Some(reason) = unreachable_reason(address) {
            return Some(reason.to_owned());
        }
        if let Some(vip) = self.vips.iter().find(|vip| vip.value == address) {
            return Some(format!("a VIP of this cluster (line {})", vip.at.line));
        }

        let host = self.gossip.iter().find(|host| host.value.ip() == address)?;
        Some(format!(
            "the gossip address of a host (line {})",
            host.at.line
        ))
    }

    /// Returns the term for the addresses that [`Self::has_family_of`] compares, for use after "no"
    /// in error messages.
    pub(super) fn which_vips(&self) -> &'static str {
        if self.served.is_empty() {
            "VIP"
        } else {
            "VIP of the service"
        }
    }
}
