//! Tests large configs with the send buffer of an unprivileged container. Requires root.

use std::os::fd::{AsRawFd, OwnedFd};

use nftnl::nftnl_sys::libc;
use nix::errno::Errno;
use nix::sys::socket::{
    self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, sockopt,
};
use onemac_testkit::{Netns, command};

use crate::desired::{self, DesiredState, Service, SliceState, ruleset};
use crate::model::{Element, Key, MacAddr, Protocol, Set, Verdict};
use crate::netlink::Netfilter;

/// The number of dual-stack services that must fit there.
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
fn start_with_more_services_fills_their_maps_before_one_transaction_switches_to_them() {
    const ADDED: u16 = 3;

    for is_relay_mode in [false, true] {
        in_container(|netfilter| {
            let [former, wanted] = [1, 1 + ADDED].map(|services| {
                with_all_slices(&config(services, 1024, is_relay_mode), SliceState::Own)
            });
            netfilter.install_in_batches(&ruleset(&former)).unwrap();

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
            let elements = 2 * usize::from(ADDED) * wanted.slices as usize;
            assert_eq!(count(libc::NFT_MSG_NEWSETELEM), elements);
        });
    }
}

#[test]
#[ignore = "needs root"]
fn maps_that_another_release_has_left_are_deleted_in_place() {
    in_container(|netfilter| {
        let wanted = with_all_slices(&config(SERVICES, 1024, false), SliceState::Own);
        let rules = ruleset(&wanted);
        netfilter.install_in_batches(&rules).unwrap();
        assert!(netfilter.read_back().unwrap().unwrap().has_sets_of(&rules));

        let goto = |slice| Element::with_verdict(Key::Slice(slice), Verdict::Goto("leased".into()));
        let mut with_extra_map = rules.clone();
        with_extra_map.tables[0].sets.push(Set {
            name: "extra".into(),
            elements: (0..wanted.slices).map(goto).collect(),
            ..rules.tables[0].set("settled").unwrap().clone()
        });
        netfilter.install(&with_extra_map).unwrap();
        assert!(!netfilter.read_back().unwrap().unwrap().has_sets_of(&rules));
        assert_slices_are_read_back(netfilter, &wanted);

        let table = table_handle();
        netfilter.install_in_batches(&rules).unwrap();
        assert_eq!(table_handle(), table);
        assert_eq!(netfilter.verify(&rules).unwrap(), []);
    });
}

#[test]
#[ignore = "needs root"]
fn service_of_an_interrupted_reload_is_not_read_back() {
    in_container(|netfilter| {
        let [before, after] =
            [1, 2].map(|services| with_all_slices(&config(services, 16, false), SliceState::Own));

        let mut rules = ruleset(&before);
        let added = ruleset(&after).tables[0].set("states_s2").cloned();
        rules.tables[0].sets.push(added.unwrap());
        netfilter.install(&rules).unwrap();

        assert_slices_are_read_back(netfilter, &before);
        let found = netfilter.read_back().unwrap().unwrap().services;
        assert_eq!(found.get("s2"), None);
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
