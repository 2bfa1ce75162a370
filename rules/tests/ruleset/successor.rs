//! Tests the successor of a failed host while a third host still has connections in its slices.
//! Covers real connections and the kernel's list of connections on other hosts. Requires root.

use std::{
    collections::BTreeSet,
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    time::Duration,
};

use crate::common::{lab::*, *};
use nix::errno::Errno;
use onemac_rules::{
    DesiredState, MAX_REMOTE_CONNECTIONS, SliceState,
    netlink::{Difference, Error, Netfilter},
    ruleset,
};
use socket2::SockRef;

/// Timeout for any step, generous enough for a heavily loaded machine.
const TIMEOUT: Duration = Duration::from_mins(1);
const CLIENTS: [fn(u8) -> IpAddr; 2] = [client4, client6];

/// Opens a connection from the client's namespace. Returns it with the number of the host that
/// serves it.
fn open(lab: &Lab, from: SocketAddr) -> (TcpStream, u8) {
    lab.client.run(move || {
        let mut stream = connect(from).unwrap_or_else(|e| panic!("{from}: {e}"));
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        let mut host = [0];
        stream
            .read_exact(&mut host)
            .unwrap_or_else(|e| panic!("{from}: {e}"));
        (stream, host[0])
    })
}

fn any_port(from: IpAddr) -> SocketAddr {
    SocketAddr::new(from, 0)
}

/// Sends one byte and waits for the echo.
fn ping(stream: &mut TcpStream) {
    stream.write_all(&[1]).unwrap();
    stream.read_exact(&mut [0]).unwrap();
}

/// Returns the number of segments that a host has dropped because their connections are on another
/// host.
fn ignored_segments(host: &Host) -> u64 {
    let text = host
        .netns
        .run(|| run("nft", &["list", "chain", "inet", "onemac", "known"]));
    let line = text
        .lines()
        .find(|line| line.contains("connection unknown on this host"))
        .unwrap();
    line.split_once("packets ")
        .unwrap()
        .1
        .split(' ')
        .next()
        .unwrap()
        .parse()
        .unwrap()
}

/// A has several connections, some of which are on B's list. B ignores the listed ones, which
/// continue on A, and resets the others.
#[test]
#[ignore = "needs root"]
fn successor_resets_only_unlisted_connections() {
    for client in CLIENTS {
        let mut lab = Lab::new(true);
        let (mut listed, at) = open(&lab, any_port(client(1)));
        assert_eq!(at, 0xa);
        // Same address, different port.
        let (mut orphaned, at) = open(&lab, any_port(client(1)));
        assert_eq!(at, 0xa);
        // Same port, different address.
        let (mut namesake, at) = open(
            &lab,
            SocketAddr::new(client(2), listed.local_addr().unwrap().port()),
        );
        assert_eq!(at, 0xa);
        lab.a.set_state(SliceState::Foreign);
        lab.b
            .set_state_with_remote(SliceState::Successor, &[listed.local_addr().unwrap()]);

        for stream in [&mut orphaned, &mut namesake] {
            stream.write_all(&[1]).unwrap();
            let error = stream
                .read(&mut [0])
                .expect_err("nobody is there to answer");
            assert_eq!(error.kind(), ErrorKind::ConnectionReset, "{error}");
        }
        assert_eq!(ignored_segments(&lab.b), 0);

        listed.write_all(&[1]).unwrap();
        wait_until(|| ignored_segments(&lab.b) > 0);
        assert!(listed.take_error().unwrap().is_none());
        lab.a.set_state(SliceState::Moving);
        // The retransmission reaches the host that knows the connection.
        listed.read_exact(&mut [0]).unwrap();
        ping(&mut listed);
    }
}

/// A listed client may open a new connection from the same port, and the successor must serve it.
#[test]
#[ignore = "needs root"]
fn serves_new_connection_from_listed_port() {
    for client in CLIENTS {
        let mut lab = Lab::new(true);
        let (old, at) = open(&lab, any_port(client(1)));
        assert_eq!(at, 0xa);
        let port = old.local_addr().unwrap();
        lab.a.set_state(SliceState::Foreign);
        lab.b.set_state_with_remote(SliceState::Successor, &[port]);
        // Abort the old connection on the client.
        SockRef::from(&old)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(old);
        wait_until(|| ignored_segments(&lab.b) > 0);

        let before = ignored_segments(&lab.b);
        let (mut new, at) = open(&lab, port);
        assert_eq!(at, 0xb);
        for (state, elsewhere) in [
            (SliceState::Successor, &[port][..]),
            (SliceState::Shared, &[]),
            (SliceState::Successor, &[port]),
            (SliceState::Own, &[]),
        ] {
            lab.b.set_state_with_remote(state, elsewhere);
            ping(&mut new);
        }
        assert_eq!(
            ignored_segments(&lab.b),
            before,
            "segments of its own connection"
        );
    }
}

fn dual_stack() -> DesiredState {
    wanted(&["192.0.2.53", "2001:db8::53"])
}

/// Returns the state of a host with all slices in `state` and these connections listed as being on
/// other hosts.
fn with(state: SliceState, remote_connections: BTreeSet<(IpAddr, u16)>) -> DesiredState {
    DesiredState {
        services: vec![all(state, true)],
        remote_connections,
        lease: None,
        ..dual_stack()
    }
}

fn many4(range: std::ops::Range<u32>) -> BTreeSet<(IpAddr, u16)> {
    range
        .map(|n| (Ipv4Addr::from(0x0a00_0000 | n).into(), n as u16))
        .collect()
}

fn many6(range: std::ops::Range<u32>) -> BTreeSet<(IpAddr, u16)> {
    let address = |n: u32| Ipv6Addr::from((0x2001_0db8 << 96) | u128::from(n));
    range.map(|n| (address(n).into(), n as u16)).collect()
}

/// The slice state and the connection list change in one transaction, however long the list is.
#[test]
#[ignore = "needs root"]
fn slice_state_and_connections_change_atomically() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let shared = with(SliceState::Shared, BTreeSet::new());
        netfilter
            .install(&ruleset(&DesiredState {
                lease: dual_stack().lease,
                ..shared.clone()
            }))
            .unwrap();
        let max = MAX_REMOTE_CONNECTIONS as u32;
        let full = |first: u32| &many4(first..first + max) | &many6(first..first + max);
        let steps = [
            with(SliceState::Successor, many6(0..20_000)),
            // Some entries are kept, some removed and some added.
            with(SliceState::Successor, &many6(10_000..30_000) | &many4(0..5)),
            with(SliceState::Own, BTreeSet::new()),
            with(SliceState::Successor, full(0)),
            // All entries are replaced with the same number of new ones.
            with(SliceState::Successor, full(max)),
            with(SliceState::Shared, BTreeSet::new()),
        ];
        let mut from = shared;
        for to in steps {
            let before = netfilter.generation().unwrap();
            netfilter.change(&from, &to).unwrap();
            assert_eq!(
                netfilter.generation().unwrap(),
                before + 1,
                "not one transaction"
            );
            let found = netfilter.read_back().unwrap().unwrap();
            assert_eq!(found.services["default"], to.services[0].slices);
            let elsewhere = installed_remote_connections(&mut netfilter);
            assert!(
                elsewhere == to.remote_connections,
                "{} others",
                elsewhere.len()
            );
            let to = DesiredState {
                lease: dual_stack().lease,
                ..to
            };
            assert_eq!(netfilter.verify(&ruleset(&to)).unwrap(), []);
            from = to;
        }
        let before = netfilter.generation().unwrap();
        netfilter
            .change(
                &from,
                &DesiredState {
                    lease: None,
                    ..from.clone()
                },
            )
            .unwrap();
        assert_eq!(
            netfilter.generation().unwrap(),
            before,
            "there was nothing to do"
        );
    });
}

/// Adding one element too many, or removing one that no longer exists, fails the whole change.
#[test]
#[ignore = "needs root"]
fn rejected_list_update_changes_nothing() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let from = DesiredState {
            lease: dual_stack().lease,
            ..with(SliceState::Shared, many4(0..1))
        };
        netfilter.install(&ruleset(&from)).unwrap();
        run(
            "nft",
            &["delete element netdev onemac elsewhere4 { 10.0.0.0 . 0 }"],
        );
        for (elsewhere, errno, verb) in [
            (
                &many6(0..MAX_REMOTE_CONNECTIONS as u32 + 1) | &from.remote_connections,
                Errno::ENFILE,
                "add elements to",
            ),
            (BTreeSet::new(), Errno::ENOENT, "remove elements from"),
        ] {
            let error = netfilter
                .change(&from, &with(SliceState::Successor, elsewhere))
                .unwrap_err();
            let Error::Rejected {
                what, errno: found, ..
            } = &error
            else {
                panic!("{error:?}")
            };
            assert!(
                what.starts_with(&format!("{verb} set netdev onemac elsewhere")),
                "{what}"
            );
            assert_eq!(*found, errno, "{what}");
            let before = DesiredState {
                remote_connections: BTreeSet::new(),
                ..from.clone()
            };
            assert_eq!(netfilter.verify(&ruleset(&before)).unwrap(), []);
        }
    });
}

/// Entries are omitted if their IP version has no VIP, or if no service is tracked.
#[test]
#[ignore = "needs root"]
fn omits_irrelevant_list_entries() {
    in_namespace(|| {
        let untracked = |wanted: DesiredState| DesiredState {
            services: vec![all(SliceState::Successor, false)],
            ..wanted
        };
        let v4 = |wanted: DesiredState| DesiredState {
            vips: crate::common::wanted(&["192.0.2.53"]).vips,
            ..wanted
        };
        let is_v4 = |(address, _): &(IpAddr, u16)| address.is_ipv4();
        for (of, kept) in [
            (
                v4 as fn(DesiredState) -> DesiredState,
                remote_connections().into_iter().filter(is_v4).collect(),
            ),
            (untracked, BTreeSet::new()),
        ] {
            let mut netfilter = Netfilter::open().unwrap();
            let (empty, listed) = (
                of(with(SliceState::Successor, BTreeSet::new())),
                of(with(SliceState::Successor, remote_connections())),
            );
            netfilter.install(&ruleset(&empty)).unwrap();
            netfilter.change(&empty, &listed).unwrap();
            assert_eq!(installed_remote_connections(&mut netfilter), kept);
            assert_eq!(netfilter.verify(&ruleset(&listed)).unwrap(), []);
            netfilter.change(&listed, &empty).unwrap();
            assert_eq!(netfilter.verify(&ruleset(&empty)).unwrap(), []);
        }
    });
}

/// Changes to the list by another process are detected and repaired in place.
#[test]
#[ignore = "needs root"]
fn list_is_verified_and_repaired_in_place() {
    in_namespace(|| {
        let mut netfilter = Netfilter::open().unwrap();
        let rules = ruleset(&DesiredState {
            lease: dual_stack().lease,
            ..with(SliceState::Successor, remote_connections())
        });
        let handles = || {
            let text = run("nft", &["-a", "-t", "list", "table", "netdev", "onemac"]);
            let of_successor =
                |line: &&str| line.contains("elsewhere") || line.contains("chain heir");
            let handles = text
                .lines()
                .filter(|line| line.contains("# handle"))
                .filter(of_successor);
            handles.map(str::to_owned).collect::<Vec<_>>()
        };
        netfilter.install(&rules).unwrap();
        let as_made = handles();
        assert_eq!(
            as_made.len(),
            5,
            "two sets, a chain, two rules: {as_made:?}"
        );
        let set = |name: &str| format!("table netdev onemac, set {name}");
        for (command, place, wanted, found) in [
            (
                "add element netdev onemac elsewhere4 { 198.51.100.9 . 4000 }",
                set("elsewhere4"),
                None,
                Some("elements { 198.51.100.9 . 4000 }"),
            ),
            (
                "delete element netdev onemac elsewhere4 { 198.51.100.8 . 61001 }",
                set("elsewhere4"),
                Some("elements { 198.51.100.8 . 61001 }"),
                None,
            ),
            (
                "add element netdev onemac elsewhere6 { 2001:db8:1::7 . 1 }",
                set("elsewhere6"),
                None,
                Some("elements { 2001:db8:1::7 . 1 }"),
            ),
            (
                "flush set netdev onemac elsewhere6",
                set("elsewhere6"),
                Some("elements { 2001:db8:1::7 . 4000, 2001:db8:1::7 . 61001 }"),
                None,
            ),
        ] {
            run("nft", &[command]);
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
            let before = netfilter.generation().unwrap();
            netfilter.install(&rules).unwrap();
            assert_eq!(netfilter.generation().unwrap(), before + 1);
            assert_eq!(handles(), as_made, "made anew");
        }
    });
}
