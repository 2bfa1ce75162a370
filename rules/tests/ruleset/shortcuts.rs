//! Tests that the shortcut for the host's own traffic takes no VIP traffic past the lease. Requires
//! root.

use std::net::{IpAddr, SocketAddr};

use onemac_rules::{DesiredState, SliceState, netlink::Netfilter, ruleset};
use onemac_testkit::frames::{ethernet_ip, udp_packet};

use crate::common::{frame::PROBE_MAC, link::*, *};

fn to_own_mac(address: &str) -> Vec<u8> {
    let address: IpAddr = address.parse().unwrap();
    let client = if address.is_ipv4() {
        "198.51.100.7:4000"
    } else {
        "[2001:db8:1::7]:4000"
    };

    let packet = udp_packet(
        client.parse().unwrap(),
        SocketAddr::new(address, 53),
        &[0; 20],
    );
    ethernet_ip(INTERFACE_MAC.0, PROBE_MAC, &packet)
}

#[test]
#[ignore = "needs root"]
fn only_own_addresses_pass_without_a_lease() {
    let single: &[&str] = &["192.0.2.53"];
    let nearby = &["192.0.2.53", "192.0.2.54", "2001:db8::53", "2001:db8::54"];
    let no_common_bit = &["192.0.2.53", "63.255.253.202"];
    let same_end = &["2001:db8::53", "2001:db8:7::53"];

    for vips in [single, nearby, no_common_bit, same_end] {
        in_namespace(|| {
            let wanted = DesiredState {
                services: vec![all(SliceState::Own, true)],
                lease: None,
                ..wanted(vips)
            };
            Netfilter::open()
                .unwrap()
                .install(&ruleset(&wanted))
                .unwrap();
            let mut link = Link::new(&wanted);

            for vip in vips {
                assert!(!link.passes_in(&to_own_mac(vip)), "{vip} of {vips:?}");
            }
            // The last two have the bits that the nearby VIPs have in common.
            for own in ["192.0.2.11", "2001:db8::11", "192.0.2.55", "2001:db8::55"] {
                assert!(link.passes_in(&to_own_mac(own)), "{own} beside {vips:?}");
            }
        });
    }
}
