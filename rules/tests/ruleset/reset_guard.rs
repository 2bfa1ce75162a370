//! Tests the table that drops the VIPs' resets while the other tables are missing. Requires root.

use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd;

use crate::common::{lab::wait_until, *};
use nix::errno::Errno;
use nix::sys::socket::{
    AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, SockaddrStorage, bind, sendto,
    socket,
};
use onemac_rules::{DesiredState, ResetGuard, netlink::Netfilter, ruleset};

const VIPS: [&str; 2] = ["192.0.2.53", "2001:db8::53"];
const OTHER_ADDRESSES: [&str; 2] = ["192.0.2.54", "2001:db8::54"];
const RST: u8 = 0x04;
const RST_ACK: u8 = 0x14;

/// Installs the tables and their guard, and gives the namespace all addresses.
fn install(wanted: &DesiredState) -> (Netfilter, ResetGuard) {
    run("ip", &["link", "set", "lo", "up"]);
    for address in VIPS.into_iter().chain(OTHER_ADDRESSES) {
        run("ip", &["address", "add", address, "dev", "lo", "nodad"]);
    }

    let mut rules = Netfilter::open().unwrap();
    rules.install(&ruleset(wanted)).unwrap();
    let mut guard = ResetGuard::open(rules.commits()).unwrap();
    guard.install(wanted).unwrap();
    (rules, guard)
}

/// Returns whether a TCP segment from this address to itself passes the output hook.
fn leaves(source: &str, flags: u8) -> bool {
    let source: IpAddr = source.parse().unwrap();
    let family = match source {
        IpAddr::V4(_) => AddressFamily::Inet,
        IpAddr::V6(_) => AddressFamily::Inet6,
    };
    let raw = socket(family, SockType::Raw, SockFlag::empty(), SockProtocol::Tcp).unwrap();
    let address = SockaddrStorage::from(SocketAddr::new(source, 0));
    bind(raw.as_raw_fd(), &address).unwrap();

    let mut segment = [0; 20];
    segment[12] = 5 << 4;
    segment[13] = flags;
    match sendto(raw.as_raw_fd(), &segment, &address, MsgFlags::empty()) {
        Ok(_) => true,
        Err(Errno::EPERM) => false,
        Err(errno) => panic!("cannot send from {source}: {errno}"),
    }
}

fn resets_leave(sources: [&str; 2]) -> [bool; 2] {
    sources.map(|source| leaves(source, RST))
}

#[test]
#[ignore = "needs root"]
fn flush_stops_only_the_bare_resets_of_vips() {
    in_namespace(|| {
        let _installed = install(&wanted(&VIPS));
        assert_eq!(resets_leave(VIPS), [true; 2]);

        run("nft", &["flush", "ruleset"]);
        assert_eq!(resets_leave(VIPS), [false; 2]);
        assert_eq!(resets_leave(OTHER_ADDRESSES), [true; 2]);
        assert_eq!(VIPS.map(|vip| leaves(vip, RST_ACK)), [true; 2]);
    });
}

#[test]
#[ignore = "needs root"]
fn held_guard_ignores_the_tag_until_it_is_released() {
    in_namespace(|| {
        let (_rules, mut guard) = install(&wanted(&VIPS));
        guard.hold().unwrap();
        assert_eq!(resets_leave(VIPS), [false; 2]);

        guard.release().unwrap();
        wait_until(|| resets_leave(VIPS) == [true; 2]);
    });
}

#[test]
#[ignore = "needs root"]
fn guard_follows_a_change_of_vips() {
    in_namespace(|| {
        let (mut rules, mut guard) = install(&wanted(&VIPS));
        let changed = wanted(&OTHER_ADDRESSES);
        rules.install(&ruleset(&changed)).unwrap();
        guard.install(&changed).unwrap();
        assert_eq!(resets_leave(OTHER_ADDRESSES), [true; 2]);
        assert!(!rules.needs_verification().unwrap());

        run("nft", &["flush", "ruleset"]);
        assert_eq!(resets_leave(VIPS), [true; 2]);
        assert_eq!(resets_leave(OTHER_ADDRESSES), [false; 2]);
    });
}

/// `test-env/debian13-nft` selects tests by this name.
mod saved {
    use super::*;

    /// This depends on nft printing the guard's name unquoted, and so without its last character.
    #[test]
    #[ignore = "needs root"]
    fn text_loads_beside_the_guard_and_leaves_no_copy() {
        in_namespace(|| {
            let guards = || run("nft", &["list", "tables"]).matches("_guard").count();
            let (_rules, guard) = install(&wanted(&VIPS));
            let saved = format!("flush ruleset\n{}", run("nft", &["list", "ruleset"]));

            nft_load(&saved, &[]).unwrap();
            assert_eq!(guards(), 1);
            assert_eq!(resets_leave(VIPS), [true; 2]);

            drop(guard);
            wait_until(|| guards() == 0);
            nft_load(&saved, &[]).unwrap();
            assert_eq!(guards(), 0);
        });
    }
}
