//! Tests that comparing the installed rules with the desired ones detects and describes every kind
//! of tampering. Requires root.

use crate::common::*;
use onemac_rules::{
    DesiredState, Service, SliceState, Token,
    netlink::{Difference, Netfilter},
    ruleset,
};

/// Each kind of tampering is reported as exactly one difference.
#[test]
#[ignore = "needs root"]
fn verification_detects_each_kind_of_tampering() {
    in_namespace(|| {
        let rules = ruleset(&onemac_rules::DesiredState {
            just_moved: true,
            ..dual_stack()
        });
        let mut netfilter = Netfilter::open().unwrap();
        let table = "table netdev onemac";
        let rule_3 = rules.tables[0].chain("ingress").unwrap().rules[2].to_nft();
        let cases: Vec<(String, String, Option<&str>, Option<&str>)> = vec![
            (
                delete_rule(2),
                format!("{table}, chain ingress, rule 3"),
                Some(&rule_3),
                None,
            ),
            (
                "insert rule netdev onemac leased accept".into(),
                format!("{table}, chain leased, rule 1"),
                None,
                Some("immediate reg 0 accept"),
            ),
            (
                "add rule netdev onemac egress counter".into(),
                format!("{table}, chain egress, rule 6"),
                None,
                Some("counter"),
            ),
            (
                "delete element netdev onemac settled { 4 }; add element netdev onemac settled { 64 \
                 : drop }; delete element netdev onemac settled { 64 }; add element netdev onemac \
                 settled { 4 : accept }"
                    .into(),
                format!("{table}, set settled"),
                Some("elements { 4 : drop }"),
                Some("elements { 4 : accept }"),
            ),
            (
                "delete element netdev onemac settled { 3, 4 }".into(),
                format!("{table}, set settled"),
                Some("elements { 3 : continue, 4 : drop }"),
                None,
            ),
            (
                "delete element netdev onemac settled { 4 }; add element netdev onemac settled { \
                 4 : continue }"
                    .into(),
                format!("{table}, set settled"),
                Some("elements { 4 : drop }"),
                Some("elements { 4 : continue }"),
            ),
            (
                "delete element netdev onemac states { 4 }; add element netdev onemac states { 4 \
                 : 00:00:00:00:00:02 }"
                    .into(),
                format!("{table}, set states"),
                Some("elements { 4 : 00:00:00:00:00:01 }"),
                Some("elements { 4 : 0x000000000002 }"),
            ),
            (
                "delete element netdev onemac chains { 00:00:00:00:00:01 }; add element netdev \
                 onemac chains { 00:00:00:00:00:01 : goto leased }"
                    .into(),
                format!("{table}, set chains"),
                Some("elements { 00:00:00:00:00:01 : drop }"),
                Some("elements { 00:00:00:00:00:01 : goto leased }"),
            ),
            (
                "insert rule netdev onemac vip_source accept".into(),
                format!("{table}, chain vip_source, rule 1"),
                None,
                Some("immediate reg 0 accept"),
            ),
            (
                "flush set netdev onemac vips6".into(),
                format!("{table}, set vips6"),
                Some("elements { 2001:db8::53 }"),
                None,
            ),
            (
                "add chain netdev onemac other".into(),
                format!("{table}, chain other"),
                None,
                Some("chain other"),
            ),
            (
                "add set netdev onemac other { type mark; }".into(),
                format!("{table}, set other"),
                None,
                Some("set other"),
            ),
            (
                "delete table netdev onemac".into(),
                table.into(),
                Some("table netdev onemac"),
                None,
            ),
            (
                "delete table inet onemac".into(),
                "table inet onemac".into(),
                Some("table inet onemac"),
                None,
            ),
            (
                "delete element netdev onemac chains { 00:00:00:00:00:02 }; add element netdev \
                 onemac chains { 00:00:00:00:00:02 : goto moving }"
                    .into(),
                format!("{table}, set chains"),
                Some("elements { 00:00:00:00:00:02 : goto leased }"),
                Some("elements { 00:00:00:00:00:02 : goto moving }"),
            ),
            (
                "add element netdev onemac relays { 5 : 02:00:00:00:00:05 }".into(),
                format!("{table}, set relays"),
                None,
                Some("elements { 5 : 0x020000000005 }"),
            ),
        ];
        for (command, place, wanted, found) in cases {
            netfilter.install(&rules).unwrap();
            let command = match command.strip_prefix("delete rule number ") {
                Some(number) => {
                    format!(
                        "delete rule netdev onemac ingress handle {}",
                        rule_handle(number.parse().unwrap())
                    )
                }
                None => command,
            };
            run("nft", &[&command]);
            let expected = Difference {
                place,
                wanted: wanted.map(str::to_owned),
                found: found.map(str::to_owned),
            };
            assert_eq!(
                netfilter.verify(&rules).unwrap(),
                [expected],
                "after `nft {command}`"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn verification_detects_a_flushed_chain_in_the_inet_table() {
    in_namespace(|| {
        let rules = ruleset(&onemac_rules::DesiredState {
            just_moved: true,
            ..dual_stack()
        });
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&rules).unwrap();

        run("nft", &["flush chain inet onemac connections"]);

        let chain = rules
            .tables
            .iter()
            .find_map(|table| table.chain("connections"))
            .unwrap();
        let expected = [1, 2].map(|number| Difference {
            place: format!("table inet onemac, chain connections, rule {number}"),
            wanted: Some(chain.rules[number - 1].to_nft()),
            found: None,
        });
        assert_eq!(netfilter.verify(&rules).unwrap(), expected);
    });
}

fn delete_rule(number: usize) -> String {
    format!("delete rule number {number}")
}

/// Returns the handle of the ingress chain's rule with this zero-based index.
fn rule_handle(number: usize) -> String {
    let text = run(
        "nft",
        &["-a", "list", "chain", "netdev", "onemac", "ingress"],
    );
    let handles: Vec<&str> = text
        .lines()
        .filter(|line| !line.contains("chain ingress"))
        .filter_map(|line| {
            line.split_once("# handle ")
                .map(|(_, handle)| handle.trim())
        })
        .collect();
    handles[number].to_owned()
}

/// Every rule missing from a flushed chain is reported with its number.
#[test]
#[ignore = "needs root"]
fn verification_names_every_rule_of_a_flushed_chain() {
    in_namespace(|| {
        let rules = ruleset(&dual_stack());
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&rules).unwrap();
        run("nft", &["flush", "chain", "netdev", "onemac", "vip4"]);
        let differences = netfilter.verify(&rules).unwrap();
        let chain = rules.tables[0].chain("vip4").unwrap();
        assert_eq!(differences.len(), chain.rules.len());
        for (number, (difference, rule)) in (1..).zip(differences.iter().zip(&chain.rules)) {
            assert_eq!(
                difference.place,
                format!("table netdev onemac, chain vip4, rule {number}")
            );
            assert_eq!(difference.wanted, Some(rule.to_nft()));
        }
    });
}

/// Detects a change to a single parameter, such as the seed, the interface or a size.
#[test]
#[ignore = "needs root"]
fn verification_detects_any_parameter_change() {
    in_namespace(|| {
        run("ip", &["link", "set", "far", "up"]);
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&dual_stack())).unwrap();
        let with = |n, state| {
            let mut service = dual_stack().services[0].clone();
            service.slices.insert(n, state);
            DesiredState {
                services: vec![service],
                ..dual_stack()
            }
        };
        for other in [
            DesiredState {
                seed: 1,
                ..dual_stack()
            },
            DesiredState {
                interface: "far".into(),
                ..dual_stack()
            },
            DesiredState {
                slices: 128,
                ..dual_stack()
            },
            DesiredState {
                interface_mac: [2, 0, 0, 0, 0, 9].into(),
                ..dual_stack()
            },
            DesiredState {
                cluster_mac: [2, 0, 0, 0, 0, 9].into(),
                ..dual_stack()
            },
            DesiredState {
                vips: wanted(&["192.0.2.54", "2001:db8::53"]).vips,
                ..dual_stack()
            },
            DesiredState {
                vips: wanted(&["192.0.2.53"]).vips,
                ..dual_stack()
            },
            with(0, SliceState::Foreign),
            with(0, SliceState::Shared),
            with(1, SliceState::Relaying(PEER)),
            DesiredState {
                services: vec![Service {
                    tracked: false,
                    ..dual_stack().services[0].clone()
                }],
                ..dual_stack()
            },
            DesiredState {
                gossip: None,
                ..dual_stack()
            },
            DesiredState {
                gossip: Some("192.0.2.11:7947".parse().unwrap()),
                ..dual_stack()
            },
            DesiredState {
                gossip: Some("[2001:db8::11]:7946".parse().unwrap()),
                ..dual_stack()
            },
            DesiredState {
                longest_lease: MAX_LEASE / 2,
                ..dual_stack()
            },
            DesiredState {
                token: Token::new([1; 8]),
                ..dual_stack()
            },
        ] {
            let differences = netfilter.verify(&ruleset(&other)).unwrap();
            assert_ne!(differences, [], "not seen: {other:?}");
        }
        assert_eq!(netfilter.verify(&ruleset(&dual_stack())).unwrap(), []);
    });
}

/// Another release may word its comments differently.
#[test]
#[ignore = "needs root"]
fn other_comments_do_not_replace_a_table() {
    in_namespace(|| {
        let wanted = ruleset(&dual_stack());
        let mut reworded = wanted.clone();
        for table in &mut reworded.tables {
            let sets = table.sets.iter_mut().map(|set| &mut set.comment);
            let chains = table.chains.iter_mut().map(|chain| &mut chain.comment);
            for comment in sets.chain(chains).chain([&mut table.comment]) {
                *comment = "reworded".into();
            }
        }
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&reworded).unwrap();
        let comments = listing().matches("reworded").count();
        assert_eq!(netfilter.verify(&wanted).unwrap(), []);
        netfilter.install(&wanted).unwrap();
        assert_eq!(listing().matches("reworded").count(), comments);
    });
}
