//! A service's addresses on other interfaces.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_rules::{DesiredState, ServiceAddress};

use super::dual_stack;

pub const ADDRESS4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 80);
pub const ADDRESS6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 9, 0, 0, 0, 0, 0x80);

pub fn entry(address: impl Into<IpAddr>, interface: &str, index: Option<u32>) -> ServiceAddress {
    ServiceAddress {
        service: "default".into(),
        address: address.into(),
        prefix_length: 24,
        interface: interface.into(),
        index,
    }
}

/// Returns an active host with awkward interface names and a missing interface.
pub fn example() -> DesiredState {
    let addresses = vec![
        entry(ADDRESS4, "eth1.100", Some(0)),
        entry(ADDRESS6, "wan+1", Some(0)),
        entry([198, 51, 100, 80], "missing", None),
    ];
    DesiredState {
        addresses,
        ..dual_stack()
    }
}
