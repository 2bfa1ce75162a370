//! Tests that VLAN tags with ID 0 take no frame past the lease. Requires root.

use std::net::Ipv4Addr;

use onemac_rules::{DesiredState, SliceState, netlink::Netfilter, ruleset};

use crate::common::{addresses, frame::*, link::*, outcome::CLIENT4, *};
use crate::relay::{MULTICAST_MAC, use_relay_mode};

const OTHER: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 11);
const DOT1Q: u32 = 0x8100_0000;
const DOT1AD: u32 = 0x88a8_0000;

fn tagged(to: Mac, address: Ipv4Addr, tags: &[u32]) -> Vec<u8> {
    let packet = udp_packet((CLIENT4, 4000).into(), (address, 53).into(), &[0; 40]);
    let frame = ethernet_ip(to, PROBE_MAC, &packet);
    let tags: Vec<u8> = tags.iter().flat_map(|tag| tag.to_be_bytes()).collect();
    [&frame[..12], &tags, &frame[12..]].concat()
}

fn install(wanted: &DesiredState) -> Link {
    run(
        "ip",
        &[
            "link",
            "set",
            INTERFACE,
            "address",
            &INTERFACE_MAC.to_string(),
        ],
    );
    Netfilter::open()
        .unwrap()
        .install(&ruleset(wanted))
        .unwrap();
    Link::new(wanted)
}

fn assert_only_other_vlans_pass(link: &mut Link, to: Mac) {
    // Priorities 2 and 3 look like the versions of IPv4 and IPv6.
    for inner in [DOT1Q, DOT1AD, DOT1Q | 0x4000, DOT1Q | 0x6000] {
        assert!(
            !link.passes_in(&tagged(to, VIP4, &[DOT1Q, inner])),
            "{inner:x}"
        );
    }
    assert!(!link.passes_in(&tagged(to, VIP4, &[DOT1AD, DOT1Q, DOT1Q])));

    assert!(link.passes_in(&tagged(to, OTHER, &[DOT1AD | 20, DOT1Q])));
    assert!(link.passes_in(&tagged(to, OTHER, &[DOT1Q, DOT1Q | 20])));
}

#[test]
#[ignore = "needs root"]
fn tagged_frames_do_not_pass_an_expired_lease() {
    for vips in [&["192.0.2.53"][..], &["192.0.2.53", "2001:db8::53"]] {
        let flooding = DesiredState {
            services: vec![all(SliceState::Own, true)],
            lease: None,
            ..wanted(vips)
        };
        let mut relaying = flooding.clone();
        use_relay_mode(&mut relaying);

        for wanted in [flooding, relaying] {
            in_namespace(|| {
                let mut link = install(&wanted);
                for to in [INTERFACE_MAC.0, MULTICAST_MAC] {
                    assert!(!link.passes_in(&tagged(to, VIP4, &[DOT1Q])));
                    assert_only_other_vlans_pass(&mut link, to);
                }
            });
        }
    }
}

#[test]
#[ignore = "needs root"]
fn interfaces_of_service_addresses_drop_them_too() {
    in_namespace(|| {
        run(
            "ip",
            &[
                "link", "add", "name", "a", "type", "veth", "peer", "name", "b",
            ],
        );
        let mut link = install(&DesiredState {
            interface: "a".into(),
            addresses: vec![addresses::entry(addresses::ADDRESS4, INTERFACE, Some(0))],
            ..dual_stack()
        });
        assert_only_other_vlans_pass(&mut link, INTERFACE_MAC.0);
    });
}
