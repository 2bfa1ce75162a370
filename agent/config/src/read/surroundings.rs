//! Parts of the definition that `backends` must agree with.

use std::net::{IpAddr, SocketAddr};

use crate::address::fault;
use crate::slot::At;

/// Addresses of the definition that `backends` refers to.
pub(super) struct Context<'a> {
    /// All shared addresses.
    pub(super) vips: &'a [At<IpAddr>],
    /// VIPs of the service; empty: all.
    pub(super) served: &'a [IpAddr],
    /// Gossip addresses of the hosts.
    pub(super) gossip: &'a [At<SocketAddr>],
}

impl Context<'_> {
    /// Whether the service has a VIP of the same family, as far as that is known.
    pub(super) fn has_family_of(&self, address: IpAddr) -> bool {
        let same = |vip: &IpAddr| vip.is_ipv4() == address.is_ipv4();
        if self.served.is_empty() {
            self.vips.is_empty() || self.vips.iter().any(|vip| same(&vip.value))
        } else {
            self.served.iter().any(same)
        }
    }

    /// Present use of an address that must be unused; `None` if it is free.
    pub(super) fn taken(&self, address: IpAddr) -> Option<String> {
        let vip = self.vips.iter().find(|vip| vip.value == address);
        let host = self.gossip.iter().find(|host| host.value.ip() == address);
        fault(address)
            .map(str::to_owned)
            .or_else(|| vip.map(|vip| format!("a VIP of this cluster (line {})", vip.at.line)))
            .or_else(|| host.map(|host| format!("the gossip address of a host (line {})", host.at.line)))
    }

    /// Name for messages of the addresses that [`Self::has_family_of`] compares, for use after "no".
    pub(super) fn which_vips(&self) -> &'static str {
        if self.served.is_empty() { "VIP" } else { "VIP of the service" }
    }
}
