//! Tests large configs with the send buffer of an unprivileged container. Requires root.

use std::os::fd::{AsRawFd, OwnedFd};

use nftnl::nftnl_sys::libc;
use nix::errno::Errno;
use nix::sys::socket::{
    self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, sockopt,
};
use onemac_testkit::{Netns, command};

use crate::desired::{self, DesiredState, Service, SliceState, kind_and_service, ruleset};
use crate::model::{Family, MacAddr, Protocol, Ruleset};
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

/// Receives the kernel's notifications of nftables changes.
struct Monitor(OwnedFd);

impl Monitor {
    fn start() -> Self {
        let protocol = SockProtocol::NetlinkNetFilter;
        let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
        let fd = socket::socket(AddressFamily::Netlink, SockType::Raw, flags, protocol).unwrap();
        socket::setsockopt(&fd, sockopt::RcvBufForce, &(256 << 20)).unwrap();

        let groups = 1 << (libc::NFNLGRP_NFTABLES - 1);
        socket::bind(fd.as_raw_fd(), &NetlinkAddr::new(0, groups)).unwrap();
        Monitor(fd)
    }

    /// Returns the message types of each transaction so far. Each element has its own message.
    fn transactions(&self) -> Vec<Vec<libc::c_int>> {
        let mut types = Vec::new();
        let mut buffer = vec![0; 64 * 1024];
        loop {
            let mut messages =
                match socket::recv(self.0.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
                    Err(Errno::EAGAIN) => break,
                    received => &buffer[..received.unwrap()],
                };
            while let Some(&[a, b, c, d, e, f]) = messages.first_chunk() {
                // The upper byte of the type is the subsystem.
                types.push(libc::c_int::from(u16::from_ne_bytes([e, f]) & 0xff));
                let len = u32::from_ne_bytes([a, b, c, d]) as usize;
                messages = &messages[len.next_multiple_of(4)..];
            }
        }

        let transactions = types.split_inclusive(|kind| *kind == libc::NFT_MSG_NEWGEN);
        transactions.map(<[_]>::to_vec).collect()
    }
}

/// Returns the first line of the netdev table's listing, which has its handle.
fn table_handle() -> String {
    let tables = command::run("nft", &["--handle", "--terse", "list table netdev onemac"]).unwrap();
    let first_line = tables.lines().next().unwrap();
    assert!(first_line.contains("# handle"), "{first_line}");
    first_line.to_owned()
}

fn assert_slices_are_read_back(netfilter: &mut Netfilter, wanted: &DesiredState) {
    let found = netfilter.read_back().unwrap().unwrap().services;
    for service in &wanted.services {
        assert_eq!(found.get(&service.name), Some(&service.slices));
    }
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
            let monitor = Monitor::start();
            netfilter.install_in_batches(&ruleset(&wanted)).unwrap();
            assert_eq!(leased().unwrap(), before);

            let mut transactions = monitor.transactions();
            let switch = transactions.pop().unwrap();
            assert!(switch.contains(&libc::NFT_MSG_NEWRULE));

            let preparation = transactions.concat();
            let count = |kind| preparation.iter().filter(|it| **it == kind).count();
            assert_eq!(count(libc::NFT_MSG_NEWRULE), 0, "rules were added early");
            assert_eq!(count(libc::NFT_MSG_DELRULE), 0, "rules were removed early");

            // Each slice is in `settled` and in `states`.
            let elements = 2 * wanted.services.len() * wanted.slices as usize;
            assert_eq!(count(libc::NFT_MSG_NEWSETELEM), elements);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn slices_are_read_back_without_the_map_for_rollbacks() {
    in_container(|netfilter| {
        let wanted = with_all_slices(&config(1, 16, false), SliceState::Own);
        let mut rules = ruleset(&wanted);
        let sets = &mut rules.tables[0].sets;
        sets.retain(|set| kind_and_service(&set.name).0 != desired::SLICES);

        netfilter.install(&rules).unwrap();
        assert_slices_are_read_back(netfilter, &wanted);
    });
}

#[test]
#[ignore = "needs root"]
fn slices_are_read_back_after_an_interrupted_upgrade() {
    in_container(|netfilter| {
        let wanted = with_all_slices(&config(1, 16, false), SliceState::Own);
        netfilter.install(&without_new_maps(&wanted)).unwrap();

        let rules = ruleset(&wanted);
        let states = rules.tables[0].set(&wanted.services[0].states_map());
        let netdev = netfilter.table_id(Family::Netdev);
        netfilter
            .add_empty_sets(netdev, &[states.unwrap()])
            .unwrap();
        assert_slices_are_read_back(netfilter, &wanted);
    });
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
        let [before, after] = [512, 1024]
            .map(|slices| with_all_slices(&config(SERVICES, slices, false), SliceState::Own));
        netfilter.install_in_batches(&ruleset(&before)).unwrap();
        let old_table = table_handle();

        netfilter.install_in_batches(&ruleset(&after)).unwrap();
        assert_ne!(table_handle(), old_table);
        assert_eq!(netfilter.verify(&ruleset(&after)).unwrap(), []);
        assert_slices_are_read_back(netfilter, &after);
    });
}
