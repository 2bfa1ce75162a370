//! Tests lease renewal with real frames: which frames extend the lease, which do not, and that
//! other processes are unaffected. Requires root.

use std::{
    net::Ipv4Addr,
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use crate::common::{frame::*, link::*, *};
use nix::time::{ClockId, clock_getres, clock_gettime};
use onemac_rules::{
    DesiredState, Token,
    netlink::{Error, Netfilter, Renewed},
    ruleset,
};

/// A client in one of the host's slices.
const CLIENT: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 7);

/// Returns the state of a host that owns all slices and has the given maximum lease.
fn host(longest_lease: Duration) -> DesiredState {
    DesiredState {
        longest_lease,
        lease: None,
        services: vec![all(onemac_rules::SliceState::Own, false)],
        ..dual_stack()
    }
}

fn with_lease(wanted: &DesiredState, timeout: Duration) -> DesiredState {
    DesiredState {
        lease: Some(lease_for(timeout)),
        ..wanted.clone()
    }
}

fn query() -> Vec<u8> {
    for_cluster(ETH_IP, &ip4(CLIENT, VIP4, UDP, 0, &[0; 20]))
}

fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_nanos() as u64
}

fn read_clock(clock: ClockId) -> Duration {
    clock_gettime(clock).unwrap().into()
}

/// Returns the interval between two of the kernel's ticks.
fn tick() -> Duration {
    clock_getres(ClockId::CLOCK_MONOTONIC_COARSE)
        .unwrap()
        .into()
}

/// Builds a renewal frame like the agent's, but from another sender.
fn renewal(token: Token, time: u64) -> Vec<u8> {
    let payload = [&token.bytes()[..], &time.to_ne_bytes(), &[0; 30]].concat();
    ethernet(INTERFACE_MAC.0, PROBE_MAC, ETH_TEST, &payload)
}

/// Returns the start of the quantum that contains `time`.
fn quantum(longest: Duration, time: u64) -> u64 {
    let bits = (longest.as_nanos() as u64 / 16).ilog2();
    time >> bits << bits
}

fn elements() -> usize {
    let text = run("nft", &["list", "set", "netdev", "onemac", "lease"]);
    text.split_once("elements = {")
        .map_or(0, |(_, rest)| rest.matches("expires").count())
}

/// The interface index is cached, but the name may since have been given to another interface.
#[test]
#[ignore = "needs root"]
fn renews_after_interface_is_recreated() {
    in_namespace(|| {
        let wanted = host(Duration::from_millis(800));
        let leased = with_lease(&wanted, wanted.longest_lease);
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        let _wire = Link::new(&wanted);
        while netfilter.renew(&leased).unwrap() != Renewed::ByPackets {}
        run("ip", &["link", "delete", INTERFACE]);
        run(
            "ip",
            &[
                "link", "add", INTERFACE, "type", "veth", "peer", "name", "far",
            ],
        );
        netfilter.install(&ruleset(&wanted)).unwrap();
        let _wire = Link::new(&wanted);
        let leased = with_lease(&wanted, wanted.longest_lease);
        assert_eq!(
            netfilter.renew(&leased).unwrap(),
            Renewed::ByPackets,
            "the old index is not believed twice"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn renewal_needs_no_transaction() {
    in_namespace(|| {
        let wanted = host(Duration::from_millis(800));
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        let mut wire = Link::new(&wanted);
        assert!(!wire.passes_in(&query()), "without a lease");
        let before = netfilter.generation().unwrap();
        let (mut spent, mut renewals, mut commits) = (Duration::ZERO, 0, 0);
        let mut with_late_ticks = 0;
        let begun = Instant::now();
        // Run for longer than the kernel takes to remove expired elements.
        while begun.elapsed() < Duration::from_secs(5) {
            let last_tick = read_clock(ClockId::CLOCK_MONOTONIC_COARSE);
            let started = Instant::now();
            let renewed = netfilter
                .renew(&with_lease(&wanted, wanted.longest_lease))
                .unwrap();
            spent += started.elapsed();
            renewals += 1;

            // Timeouts count from the kernel's last tick, which a hypervisor can delay. An element
            // that was added then would expire early, and a later renewal recreates it.
            let since_tick = read_clock(ClockId::CLOCK_MONOTONIC) - last_tick;
            with_late_ticks += u32::from(since_tick > tick() * 2);
            commits += u32::from(renewed == Renewed::ByCommit);
            assert!(commits <= with_late_ticks, "renewal {renewals} committed");

            thread::sleep(Duration::from_millis(50));
        }
        println!(
            "one renewal: {:?} on average of {renewals}",
            spent / renewals
        );
        assert_eq!(
            netfilter.generation().unwrap(),
            before + commits,
            "somebody has committed"
        );
        assert!(commits < renewals, "none of {renewals} by packets");
        let lasting = with_lease(&wanted, wanted.longest_lease);
        assert_eq!(netfilter.verify(&ruleset(&lasting)).unwrap(), []);

        // Retry, so that at least one renewal is fast enough even on a slow machine.
        let passes = (0..50).any(|_| {
            netfilter
                .renew(&with_lease(&wanted, wanted.longest_lease))
                .unwrap();
            wire.passes_in(&query())
        });
        assert!(passes, "under the lease");
    });
}

/// Runs a test with leases so long that the speed of the machine does not matter.
fn with_long_lease(test: impl FnOnce(Link, Netfilter, DesiredState) + Send + 'static) {
    in_namespace(move || {
        let wanted = host(MAX_LEASE);
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        let wire = Link::new(&wanted);
        test(wire, netfilter, wanted);
    });
}

#[test]
#[ignore = "needs root"]
fn only_the_agent_can_renew() {
    with_long_lease(|mut wire, mut netfilter, wanted| {
        let time = quantum(MAX_LEASE, now());
        let foreign = Token::new([0x77; 8]);
        assert!(
            !wire.passes_in(&renewal(wanted.token, time))
                || netfilter.lease_left().unwrap().is_none()
        );
        assert!(
            wire.passes_out(&renewal(foreign, time)),
            "another's frame of the same kind goes its way"
        );
        assert_eq!(
            netfilter.lease_left().unwrap(),
            None,
            "by a wrong token, or from outside"
        );
        assert!(!wire.passes_in(&query()));
        // Renew the next quantum too, because the current one may be over when the query arrives.
        let length = 1 << (MAX_LEASE.as_nanos() as u64 / 16).ilog2();
        for time in [time, time + length] {
            assert!(
                !wire.passes_out(&renewal(wanted.token, time)),
                "the agent's own frame leaves"
            );
        }
        assert!(netfilter.lease_left().unwrap().is_some());
        assert!(wire.passes_in(&query()));
    });
}

#[test]
#[ignore = "needs root"]
fn late_renewal_frame_has_no_effect() {
    with_long_lease(|mut wire, mut netfilter, wanted| {
        let length = 1 << (MAX_LEASE.as_nanos() as u64 / 16).ilog2();
        let present = quantum(MAX_LEASE, now());
        for time in [present - length, present - 2 * length, 0] {
            assert!(!wire.passes_out(&renewal(wanted.token, time)));
        }
        assert!(
            netfilter.lease_left().unwrap().is_some(),
            "it has reached the set"
        );
        assert!(!wire.passes_in(&query()), "and counts for nothing");
    });
}

#[test]
#[ignore = "needs root"]
fn lease_can_be_shortened() {
    with_long_lease(|mut wire, mut netfilter, wanted| {
        assert_eq!(
            netfilter.renew(&with_lease(&wanted, MAX_LEASE)).unwrap(),
            Renewed::ByPackets
        );
        let long = elements();
        let half = with_lease(&wanted, MAX_LEASE / 2);
        assert_eq!(netfilter.renew(&half).unwrap(), Renewed::ByCommit);
        assert!(
            elements() < long - long / 4,
            "of {long} quanta {} stand",
            elements()
        );
        assert!(netfilter.lease_left().unwrap().unwrap() <= MAX_LEASE / 2);
        assert_eq!(netfilter.verify(&ruleset(&half)).unwrap(), []);
        assert!(wire.passes_in(&query()));
        let longer = with_lease(&wanted, MAX_LEASE);
        assert_eq!(netfilter.renew(&longer).unwrap(), Renewed::ByPackets);
        assert!(netfilter.lease_left().unwrap().unwrap() > MAX_LEASE / 2);
        netfilter.change(&longer, &half).unwrap();
        assert!(
            netfilter.lease_left().unwrap().unwrap() <= MAX_LEASE / 2,
            "a change carries exactly its lease"
        );
        assert_eq!(netfilter.verify(&ruleset(&half)).unwrap(), []);
    });
}

/// If the wall clock is set back by less than the lease, the elements of the repeated quanta would
/// expire too early.
#[test]
#[ignore = "needs root"]
fn recreates_elements_that_would_expire_early() {
    with_long_lease(|_, mut netfilter, wanted| {
        let lease = lease_for(MAX_LEASE);
        let early = onemac_rules::Lease {
            timeout: MAX_LEASE / 4,
            ..lease
        };
        netfilter
            .install(&ruleset(&DesiredState {
                lease: Some(early),
                ..wanted.clone()
            }))
            .unwrap();
        for (renewed, count) in [(Renewed::ByCommit, 1), (Renewed::ByPackets, 3)] {
            for _ in 0..count {
                assert_eq!(
                    netfilter
                        .renew(&DesiredState {
                            lease: Some(lease),
                            ..wanted.clone()
                        })
                        .unwrap(),
                    renewed
                );
            }
        }
        assert!(netfilter.lease_left().unwrap().unwrap() > MAX_LEASE / 2);
    });
}

/// If anything blocks the renewal frames, either the kernel still accepts traffic after a renewal
/// or the agent gets an error.
#[test]
#[ignore = "needs root"]
fn renewal_is_verified() {
    with_long_lease(|mut wire, mut netfilter, wanted| {
        let renewed = |netfilter: &mut Netfilter| netfilter.renew(&with_lease(&wanted, MAX_LEASE));
        assert_eq!(renewed(&mut netfilter).unwrap(), Renewed::ByPackets);
        let obstacles = [
            (
                Renewed::ByPackets,
                "somebody empties the set",
                "flush set netdev onemac lease",
            ),
            (
                Renewed::ByCommit,
                "our rule is gone",
                "flush chain netdev onemac egress; flush set netdev onemac lease",
            ),
            (
                Renewed::ByCommit,
                "somebody drops what is not IP",
                "flush set netdev onemac lease; add table netdev strict; add chain netdev strict \
                 out { type filter hook egress device eth0 priority 0; }; add rule netdev strict \
                 out meta protocol != { ip, ip6, arp } drop",
            ),
        ];
        for (how, what, command) in obstacles {
            run("nft", &[command]);
            assert_eq!(renewed(&mut netfilter).unwrap(), how, "{what}");
            assert!(netfilter.lease_left().unwrap().is_some(), "{what}");
            assert!(wire.passes_in(&query()), "{what}");
        }
        run("nft", &["delete table netdev strict"]);
        netfilter
            .install(&ruleset(&with_lease(&wanted, MAX_LEASE)))
            .unwrap();
        assert_eq!(renewed(&mut netfilter).unwrap(), Renewed::ByPackets);

        // Fill the set, as elements added by another process or expired ones awaiting removal
        // would.
        run("nft", &["flush set netdev onemac lease"]);
        let many = (0..64)
            .map(|n| format!("{} timeout 1h", n * 1000))
            .collect::<Vec<_>>()
            .join(", ");
        run(
            "nft",
            &[&format!("add element netdev onemac lease {{ {many} }}")],
        );
        assert_eq!(
            renewed(&mut netfilter).unwrap(),
            Renewed::ByCommit,
            "the set is full"
        );
        assert!(wire.passes_in(&query()));
        assert_eq!(renewed(&mut netfilter).unwrap(), Renewed::ByPackets);

        netfilter.drop_lease().unwrap();
        run("ip", &["link", "set", INTERFACE, "down"]);
        let error = renewed(&mut netfilter).unwrap_err();
        assert!(
            matches!(&error, Error::InterfaceDown { device } if device == INTERFACE),
            "{error:?}"
        );
        run("ip", &["link", "set", INTERFACE, "up"]);
        assert_eq!(renewed(&mut netfilter).unwrap(), Renewed::ByPackets);

        run("nft", &["flush", "ruleset"]);
        std::assert_matches!(renewed(&mut netfilter).unwrap_err(), Error::Rejected { .. });
    });
}

/// The link's peer may be down, and the interface may be a bridge.
#[test]
#[ignore = "needs root"]
fn renews_without_carrier_and_on_a_bridge() {
    in_namespace(|| {
        run("ip", &["link", "add", "br0", "type", "bridge"]);
        run("ip", &["link", "set", "br0", "up"]);
        run("ip", &["link", "set", "far", "down"]);
        for device in [INTERFACE, "br0"] {
            let wanted = DesiredState {
                interface: device.into(),
                ..host(MAX_LEASE)
            };
            let mut netfilter = Netfilter::open().unwrap();
            netfilter.install(&ruleset(&wanted)).unwrap();
            let renewed = netfilter.renew(&with_lease(&wanted, MAX_LEASE)).unwrap();
            assert_eq!(renewed, Renewed::ByPackets, "{device}");
            netfilter.remove().unwrap();
        }
    });
}

/// Transactions by other processes do not block renewals, however long they take.
#[test]
#[ignore = "needs root"]
fn renewal_is_not_blocked_by_other_transactions() {
    with_long_lease(|_, mut netfilter, wanted| {
        let elements: Vec<String> = (0..100_000u32)
            .map(|n| Ipv4Addr::from(n).to_string())
            .collect();
        let text = format!(
            "table ip big\ndelete table ip big\ntable ip big {{ set s {{ type ipv4_addr; elements = {{ {} }}; }}; }}\n",
            elements.join(", ")
        );
        netfilter.renew(&with_lease(&wanted, MAX_LEASE)).unwrap();
        let loading = thread::spawn(move || nft_load(&text, &[]).unwrap());
        let mut renewals = 0;
        while !loading.is_finished() {
            assert_eq!(
                netfilter.renew(&with_lease(&wanted, MAX_LEASE)).unwrap(),
                Renewed::ByPackets
            );
            renewals += 1;
        }
        loading.join().unwrap();
        println!("{renewals} renewals beside one transaction");
        assert!(renewals > 10);
    });
}
