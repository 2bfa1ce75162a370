//! Connections that are known to be on other hosts, which a slice's new owner must not reset.
//!
//! The caller supplies the lists. Only the `heir` chain uses these sets.

use std::net::IpAddr;

use crate::desired::director::server_replies::endpoint_key;
use crate::desired::{DesiredState, Plan};
use crate::model::*;

/// Maximum number of other hosts' connections that can be stored per IP version. Exceeding it makes
/// the kernel reject the whole transaction.
pub const MAX_REMOTE_CONNECTIONS: usize = 65_536;

pub(crate) const REMOTE_CONNECTIONS4: &str = "elsewhere4";
pub(crate) const REMOTE_CONNECTIONS6: &str = "elsewhere6";

/// Describes the set for one IP version.
struct Version {
    set: &'static str,
    key: KeyType,
    includes: fn(&IpAddr) -> bool,
    why: &'static str,
}

const VERSIONS: [Version; 2] = [
    Version {
        set: REMOTE_CONNECTIONS4,
        key: KeyType::Ipv4Port,
        includes: IpAddr::is_ipv4,
        why: "Addresses and ports of IPv4 clients whose connections are on another host.",
    },
    Version {
        set: REMOTE_CONNECTIONS6,
        key: KeyType::Ipv6Port,
        includes: IpAddr::is_ipv6,
        why: "The same for IPv6 clients.",
    },
];

/// Returns the IP versions whose connections are tracked.
fn tracked_versions(wanted: &DesiredState) -> impl Iterator<Item = &'static Version> {
    let tracked = wanted.services.iter().any(|service| service.tracked);
    VERSIONS
        .iter()
        .filter(move |version| tracked && wanted.vips.iter().any(version.includes))
}

impl Version {
    /// Converts the clients of this IP version to set elements.
    fn elements<'a>(&self, clients: impl Iterator<Item = &'a (IpAddr, u16)>) -> Vec<Element> {
        clients
            .filter(|(address, _)| (self.includes)(address))
            .map(|&(address, port)| Element::plain(endpoint_key(address, port)))
            .collect()
    }
}

impl Plan<'_> {
    pub(crate) fn remote_connection_sets(&self) -> impl Iterator<Item = Set> {
        tracked_versions(self.wanted).map(|version| Set {
            name: version.set.into(),
            key: version.key,
            size: Some(MAX_REMOTE_CONNECTIONS as u32),
            timeout: Timeout::Never,
            data: None,
            filled: ElementSource::ByCommits,
            comment: "clients whose connections are on another host".into(),
            why: version.why.into(),
            elements: version.elements(self.wanted.remote_connections.iter()),
        })
    }
}

/// Returns the set edits needed to get from `from` to `to`.
pub(crate) fn edits(from: &DesiredState, to: &DesiredState) -> impl Iterator<Item = Edit> {
    tracked_versions(to).map(|version| Edit {
        set: version.set.into(),
        key: version.key,
        flush: false,
        out: version.elements(from.remote_connections.difference(&to.remote_connections)),
        into: version.elements(to.remote_connections.difference(&from.remote_connections)),
    })
}

#[cfg(test)]
mod tests {
    use nftnl::nftnl_sys as sys;

    use super::*;
    use crate::desired::{Service, ruleset};
    use crate::{bytecode::Attribute, netlink::keys::raw_key};

    fn wanted(vips: &[&str], tracked: bool, elsewhere: &[(&str, u16)]) -> DesiredState {
        DesiredState {
            vips: vips.iter().map(|vip| vip.parse().unwrap()).collect(),
            services: vec![Service::catch_all("default", tracked)],
            remote_connections: elsewhere
                .iter()
                .map(|(client, port)| (client.parse().unwrap(), *port))
                .collect(),
            ..crate::desired::tests::wanted()
        }
    }

    const VIPS: [&str; 2] = ["192.0.2.53", "2001:db8::53"];

    fn shown(elements: &[Element]) -> Vec<String> {
        elements.iter().map(Element::to_nft).collect()
    }

    #[test]
    fn lists_clients_only_for_ip_versions_with_a_vip() {
        let clients = [("198.51.100.7", 4000), ("2001:db8:1::7", 4000)];
        let listed = |vips: &[&str], tracked| {
            let rules = ruleset(&wanted(vips, tracked, &clients));
            let sets = rules.tables[0]
                .sets
                .iter()
                .filter(|set| set.name.starts_with("elsewhere"));
            sets.flat_map(|set| shown(&set.elements))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            listed(&VIPS, true),
            ["198.51.100.7 . 4000", "2001:db8:1::7 . 4000"]
        );
        assert_eq!(listed(&VIPS[..1], true), ["198.51.100.7 . 4000"]);
        assert_eq!(listed(&VIPS[1..], true), ["2001:db8:1::7 . 4000"]);
        assert_eq!(listed(&VIPS, false), [""; 0]);
    }

    #[test]
    fn edits_contain_only_differences() {
        let from = wanted(
            &VIPS,
            true,
            &[
                ("198.51.100.7", 1),
                ("198.51.100.7", 2),
                ("2001:db8:1::7", 1),
            ],
        );
        let to = wanted(
            &VIPS,
            true,
            &[
                ("198.51.100.7", 2),
                ("198.51.100.8", 1),
                ("2001:db8:1::7", 1),
            ],
        );
        let [v4, v6] = &edits(&from, &to).collect::<Vec<_>>()[..] else {
            panic!("one of each version")
        };
        assert_eq!(v4.set, "elsewhere4");
        assert_eq!(
            (shown(&v4.out), shown(&v4.into)),
            (
                vec!["198.51.100.7 . 1".into()],
                vec!["198.51.100.8 . 1".into()]
            )
        );
        assert!(v6.is_empty() && edits(&to, &to).all(|edit| edit.is_empty()));
    }

    /// Matches nft's layout: the port is in the register after the address, and the key is padded
    /// to whole registers.
    #[test]
    fn address_and_port_use_adjacent_registers() {
        let rules = ruleset(&wanted(
            &VIPS,
            true,
            &[("198.51.100.7", 4000), ("2001:db8:1::7", 4000)],
        ));
        let table = &rules.tables[0];
        let chain = table.chain("heir").unwrap();
        let texts = [
            "ip saddr . tcp sport @elsewhere4",
            "ip6 saddr . tcp sport @elsewhere6",
        ];
        // Offset, length and register of each load, first the address and then the port. The port's
        // register is NFT_REG32_01 for IPv4 and NFT_REG_2 for IPv6.
        let loads = [[(12, 4, 1), (0, 2, 9)], [(8, 16, 1), (0, 2, 2)]];
        for (rule, (text, loads)) in chain.rules.iter().zip(texts.iter().zip(loads)) {
            let start = "tcp flags != syn / fin,syn,rst,ack";
            let end = "goto shared comment \"not a SYN, and another host has the connection\"";
            assert_eq!(rule.to_nft(), format!("{start} {text} {end}"));
            let code = rule.bytecode(Family::Netdev);
            let found: Vec<_> = code
                .iter()
                .filter(|code| code.name == c"payload")
                .map(|code| {
                    let number =
                        |wanted| match code.attributes.iter().find(|(number, _)| *number == wanted)
                        {
                            Some((_, Attribute::U32(value))) => *value,
                            other => panic!("{other:?}"),
                        };
                    let [offset, len] =
                        [sys::NFTNL_EXPR_PAYLOAD_OFFSET, sys::NFTNL_EXPR_PAYLOAD_LEN];
                    (
                        number(offset),
                        number(len),
                        number(sys::NFTNL_EXPR_PAYLOAD_DREG),
                    )
                })
                .collect();
            // Skip the first load, which is the TCP flags.
            assert_eq!(found[1..], loads, "{text}");
        }
        let key = |name: &str| {
            let set = table.set(name).unwrap();
            raw_key(&set.elements[0].key, set.key)
        };
        assert_eq!(key("elsewhere4"), [198, 51, 100, 7, 0x0f, 0xa0, 0, 0]);
        assert_eq!(key("elsewhere6")[14..], [0, 7, 0x0f, 0xa0, 0, 0]);
        assert_eq!(key("elsewhere6").len(), 20);
    }
}
