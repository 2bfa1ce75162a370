//! Tests the hosts that the operator gives as options.

use super::*;
use crate::{GivenHost, ipvsadm_cluster};

fn given(hosts: &[(&str, &str)]) -> Vec<GivenHost> {
    hosts
        .iter()
        .map(|(name, address)| GivenHost {
            name: (!name.is_empty()).then(|| (*name).to_owned()),
            address: address.parse().unwrap(),
            interface: None,
        })
        .collect()
}

#[test]
fn hosts_are_matched_by_name_and_then_in_order() {
    for (names, expected) in [
        (["", ""], "a=192.0.2.11 b=192.0.2.12"),
        (["b", "a"], "a=192.0.2.12 b=192.0.2.11"),
        (["x", "a"], "a=192.0.2.12 x=192.0.2.11"),
    ] {
        let hosts = &given(&[(names[0], "192.0.2.11"), (names[1], "192.0.2.12")]);
        let (config, _) = nodes::import(
            &nodes::pair(["", ""]),
            Options {
                hosts,
                ..Options::default()
            },
        );

        let found: Vec<String> = config
            .hosts
            .iter()
            .map(|host| format!("{}={}", host.name, host.gossip.ip()))
            .collect();
        assert_eq!(found.join(" "), expected);
    }
}

#[test]
fn rejects_unusable_hosts() {
    let table = "-A -t 192.0.2.80:80\n-a -t 192.0.2.80:80 -r 192.0.2.21 -g\n";
    for (second, expected) in [
        (("b", "192.0.2.80"), "is a VIP"),
        (("b", "127.0.0.1"), "loopback"),
        (("b", "192.0.2.11"), "same name or address"),
        (("A", "192.0.2.12"), "same name or address"),
        (("b c", "192.0.2.12"), "not a hostname"),
        (("b", "2001:db8::12"), "same IP version"),
    ] {
        let errors = ipvsadm_cluster(table, &given(&[("a", "192.0.2.11"), second])).unwrap_err();
        assert!(errors.at("f").contains(expected), "{errors:?}");
    }
}
