//! Finds the host's own addresses, which the checks of a service without VIPs test in every role.
//!
//! The config has only the gossip address, which may be on another network or of another IP version.
//! The others are looked up for each attempt, because they may appear after the agent has started.

use std::net::IpAddr;

use nix::ifaddrs::getifaddrs;
use onemac_config::{ClusterConfig, Host, Service};

use crate::own_address::{ip_address, is_routable};

/// What is needed to choose among the addresses of the service interface.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OwnTarget {
    interface: String,
    gossip: IpAddr,
    /// The first of the service's addresses in each IP version.
    served: Vec<IpAddr>,
    /// The addresses that the interface has only while this host is active.
    floating: Vec<IpAddr>,
}

impl OwnTarget {
    pub(crate) fn new(config: &ClusterConfig, host: &Host, service: &Service) -> Self {
        let mut served: Vec<IpAddr> = Vec::new();
        for address in config.active_addresses_of(service) {
            if served.iter().all(|it| it.is_ipv4() != address.is_ipv4()) {
                served.push(address);
            }
        }

        OwnTarget {
            interface: host.interface.clone(),
            gossip: host.gossip.ip(),
            served,
            floating: config.floating_ips().collect(),
        }
    }

    /// Returns an address of the service interface for each of the service's IP versions in which it
    /// has one, or else the gossip address. This blocks while the kernel lists the addresses.
    #[must_use]
    pub fn find(&self) -> Vec<IpAddr> {
        let all = getifaddrs().into_iter().flatten();
        let on_interface = all.filter(|entry| entry.interface_name == self.interface);
        self.choose(&Vec::from_iter(on_interface.filter_map(ip_address)))
    }

    /// `present` has the addresses of the service interface, in the kernel's order.
    fn choose(&self, present: &[IpAddr]) -> Vec<IpAddr> {
        let served = self.served.iter();
        let mut chosen = Vec::from_iter(served.filter_map(|it| self.choose_for(it, present)));
        if chosen.is_empty() {
            chosen.push(self.gossip);
        }
        chosen
    }

    fn choose_for(&self, served: &IpAddr, present: &[IpAddr]) -> Option<IpAddr> {
        let mut candidates = present.iter().copied().filter(|own| {
            own.is_ipv4() == served.is_ipv4() && is_routable(own) && !self.floating.contains(own)
        });

        if candidates.clone().any(|own| own == self.gossip) {
            Some(self.gossip)
        } else if served.is_ipv4() {
            candidates.next()
        } else {
            // The kernel lists the newest first, such as temporary addresses.
            candidates.next_back()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn target_is_the_same_in_every_role() {
        let ips = |list: &str| Vec::from_iter(list.split(' ').map(|it| it.parse().unwrap()));
        let target = OwnTarget {
            interface: "eth0".into(),
            gossip: [10, 0, 0, 1].into(),
            served: ips("192.0.2.80 2001:db8::80"),
            floating: ips("192.0.2.80 2001:db8::80"),
        };

        for (own, expected) in [
            ("192.0.2.11 192.0.2.12 fe80::1", "192.0.2.11"),
            ("192.0.2.11 10.0.0.1", "10.0.0.1"),
            (
                "192.0.2.11 2001:db8::abcd 2001:db8::11",
                "192.0.2.11 2001:db8::11",
            ),
            ("fe80::1", "10.0.0.1"),
        ] {
            let as_active = ips(&format!("192.0.2.80 {own} 2001:db8::80"));
            assert_eq!(target.choose(&ips(own)), ips(expected), "{own}");
            assert_eq!(target.choose(&as_active), ips(expected), "{own}");
        }
    }
}
