//! Tests large configs with the send buffer of an unprivileged container. Requires root.

use onemac_testkit::{Netns, command};

use crate::desired::{self, DesiredState, Service, SliceState, kind_and_service, ruleset};
use crate::model::{MacAddr, Protocol, Ruleset};
use crate::netlink::Netfilter;

/// The most dual-stack services that 0.9.0 could install there.
const SERVICES: u16 = 12;

fn in_container(test: impl FnOnce(&mut Netfilter) + Send) {
    let netns = Netns::new().unwrap();
    let run = || {
        command::run("ip", &["link", "add", "eth0", "type", "veth"])?;
        let mut netfilter = Netfilter::open()?;
        netfilter.socket.limit_as_in_container();
        test(&mut netfilter);
        Ok(())
    };
    netns.within(run).unwrap();
}

fn config(services: u16, slices: u32, is_relay_mode: bool) -> DesiredState {
    let catch_all = |name: &str| Service {
        routes: is_relay_mode.then(Default::default),
        ..Service::catch_all(name, true)
    };
    let with_port = |port: u16| Service {
        ports: Some(vec![
            (Protocol::Tcp, port.into()),
            (Protocol::Udp, port.into()),
        ]),
        ..catch_all(&format!("s{port}"))
    };

    DesiredState {
        vips: vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()],
        slices,
        services: (1..=services)
            .map(with_port)
            .chain([catch_all("default")])
            .collect(),
        ..desired::tests::wanted()
    }
}

fn with_all_slices(wanted: &DesiredState, state: SliceState) -> DesiredState {
    let mut wanted = wanted.clone();
    for service in &mut wanted.services {
        service.slices = (0..wanted.slices).map(|slice| (slice, state)).collect();
    }
    wanted
}

/// Returns the rules without the maps that 0.9.0 does not have, and without their lookups.
fn without_new_maps(wanted: &DesiredState) -> Ruleset {
    let is_new = |set: &str| ["settled", "states", "chains"].contains(&kind_and_service(set).0);

    let mut rules = ruleset(wanted);
    let netdev = &mut rules.tables[0];
    netdev.sets.retain(|set| !is_new(&set.name));
    for chain in &mut netdev.chains {
        chain
            .rules
            .retain(|rule| !rule.statements.iter().filter_map(|it| it.set()).any(is_new));
    }
    rules
}

#[test]
#[ignore = "needs root"]
fn large_configs_start_and_move() {
    for wanted in [
        config(SERVICES, 1024, false),
        config(SERVICES, 1024, true),
        config(1, 4096, false),
    ] {
        in_container(|netfilter| {
            netfilter.install_in_batches(&ruleset(&wanted)).unwrap();

            let mut from = wanted.clone();
            for state in [SliceState::Own, SliceState::Relaying(MacAddr([2; 6]))] {
                let to = with_all_slices(&wanted, state);
                netfilter.change(&from, &to).unwrap();
                assert_eq!(netfilter.verify(&ruleset(&to)).unwrap(), []);
                from = to;
            }
        });
    }
}

#[test]
#[ignore = "needs root"]
fn upgrade_fills_the_new_maps_before_one_transaction_switches_to_them() {
    for is_relay_mode in [false, true] {
        in_container(|netfilter| {
            let wanted = with_all_slices(&config(SERVICES, 1024, is_relay_mode), SliceState::Own);
            netfilter
                .install_in_batches(&without_new_maps(&wanted))
                .unwrap();

            // An installation from scratch would replace this chain's rules, and so change their handles.
            let leased = || command::run("nft", &["--handle", "list chain netdev onemac leased"]);
            let before = leased().unwrap();
            netfilter.install_in_batches(&ruleset(&wanted)).unwrap();
            assert_eq!(leased().unwrap(), before);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn reload_adds_several_services() {
    in_container(|netfilter| {
        let [before, after] = [1, 5].map(|services| ruleset(&config(services, 1024, false)));
        netfilter.install_in_batches(&before).unwrap();

        assert!(netfilter.update_in_batches(before, &after).unwrap());
        assert_eq!(netfilter.verify(&after).unwrap(), []);
    });
}

#[test]
#[ignore = "needs root"]
fn tables_with_another_number_of_slices_are_replaced() {
    in_container(|netfilter| {
        for slices in [512, 1024] {
            let rules = ruleset(&config(SERVICES, slices, false));
            netfilter.install_in_batches(&rules).unwrap();
        }
    });
}
