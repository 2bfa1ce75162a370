//! Runs the same frames through the XDP program and the nftables rules, and checks that the rules
//! would also drop every frame that the program drops. Requires root, and clang at build time.

#![allow(clippy::unwrap_used)] // clippy takes only functions marked #[test] for tests

#[path = "../../tests/ruleset/common/mod.rs"]
mod common;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd;
use std::time::Duration;

use common::{frame::*, link::*, nameservers::*, *};
use nix::libc;
use onemac_rules::{
    Affinity, DesiredState, EarlyTakeover, PortRange, Protocol, Service, SliceState,
    netlink::Netfilter, ruleset,
};
use onemac_testkit::Rng;
use onemac_xdp::{Program, XdpFilter};

/// Ports used in test packets. Some of them belong to services.
const PORTS: [u16; 5] = [53, 80, 443, 514, 4000];
const SCTP: u8 = 132;
const GRE: u8 = 47;
/// Number of frames per round. The kernel's queue holds 1,000.
const FRAMES: usize = 512;

#[test]
#[ignore = "needs root"]
fn xdp_drops_only_what_the_rules_drop() {
    in_namespace(|| {
        let (mut reject, program) = XdpFilter::load().unwrap();
        let mut netfilter = Netfilter::open().unwrap();
        let mut rng = Rng::new(7);
        let (mut wire, mut dropped) = (None, 0);
        for round in 0..24 {
            // In every other round, all slices are either owned or foreign, so the program and the
            // rules must agree.
            let plain_states = round % 2 == 0;
            let wanted = random_desired_state(&mut rng, plain_states);
            netfilter.install(&ruleset(&wanted)).unwrap();
            reject.commit(&wanted).unwrap();
            reject.renew(Duration::from_mins(10)).unwrap();
            let frames: Vec<Frame> = (0..FRAMES)
                .map(|n| random_frame(&mut rng, &wanted, n))
                .collect();
            let sent: Vec<&[u8]> = frames.iter().map(|frame| &frame.bytes[..]).collect();
            let passed = wire.get_or_insert_with(|| Link::new(&wanted)).passed(&sent);
            for (n, frame) in frames.iter().enumerate() {
                let (drops, passes) = (drops(&program, &frame.bytes), passed.contains(&n));
                assert!(
                    !(drops && passes),
                    "round {round}: only the program drops {frame:02x?} of {wanted:#?}"
                );
                let must = plain_states && frame.plain && !passes;
                assert!(
                    drops || !must,
                    "round {round}: only the rules drop {frame:02x?} of {}",
                    describe(&wanted)
                );
                dropped += u64::from(drops);
            }
        }
        assert!(dropped > 1000, "{dropped} dropped frames prove little");
        assert_eq!(program.dropped().unwrap(), dropped);
    });
}

/// The program starts passing a slice before the rules accept it, and starts dropping it only after
/// the rules drop it.
#[test]
#[ignore = "needs root"]
fn passes_old_and_new_slices_during_rule_change() {
    in_namespace(|| {
        let (mut reject, program) = XdpFilter::load().unwrap();
        let owning = |slices: &[u32]| DesiredState {
            services: vec![catch_all().owning(slices.iter().copied())],
            ..dual_stack()
        };
        // Two clients in different slices.
        let slice = |n: u8| {
            Affinity::Client.slice_of([198, 51, 100, n].into(), None, 64, dual_stack().seed)
        };
        let (a, b) = (slice(1), slice(2));
        assert_ne!(a, b);
        let frame = |n: u8| {
            for_cluster(
                ETH_IP,
                &ip4(
                    [198, 51, 100, n].into(),
                    VIP4,
                    UDP,
                    0,
                    &udp(4000, 53, &[0; 20]),
                ),
            )
        };
        let dropped = || [drops(&program, &frame(1)), drops(&program, &frame(2))];
        reject.commit(&owning(&[a])).unwrap();
        assert_eq!(dropped(), [false, false], "it has no time yet");
        reject.renew(Duration::from_mins(10)).unwrap();
        assert_eq!(dropped(), [false, true]);
        reject.prepare(&owning(&[b])).unwrap();
        assert_eq!(dropped(), [false, false]);
        reject.commit(&owning(&[b])).unwrap();
        assert_eq!(dropped(), [true, false]);
        // When the VIP changes, nothing is dropped until the new rules are installed.
        let moved = DesiredState {
            vips: vec!["192.0.2.54".parse().unwrap()],
            ..owning(&[b])
        };
        reject.prepare(&moved).unwrap();
        assert_eq!(dropped(), [false, false]);
        reject.commit(&owning(&[b])).unwrap();
        assert_eq!(dropped(), [true, false], "the change was refused");
        reject.renew(Duration::ZERO).unwrap();
        assert_eq!(dropped(), [false, false], "its time is over");
    });
}

#[test]
#[ignore = "needs root"]
fn passes_a_dns_notify_in_a_foreign_slice() {
    in_namespace(|| {
        let (mut reject, program) = XdpFilter::load().unwrap();
        let wanted = with_nameservers(with_services(&dual_stack(), [catch_all()]));
        reject.commit(&wanted).unwrap();
        reject.renew(Duration::from_mins(10)).unwrap();

        let dropped = |protocol: u8, message: &[u8]| {
            let datagram = udp(4000, 53, message);
            let ipv4 = ip4(outcome::CLIENT4, VIP4, protocol, 0, &datagram);
            let ipv6 = ip6(outcome::CLIENT6, VIP6, protocol, &datagram);
            [
                drops(&program, &for_cluster(ETH_IP, &ipv4)),
                drops(&program, &for_cluster(ETH_IP6, &ipv6)),
            ]
        };
        assert_eq!(dropped(UDP, &NOTIFY), [false, false]);
        assert_eq!(dropped(UDP, &QUERY), [true, true]);
        assert_eq!(dropped(UDP, &NOTIFY[..4]), [true, true]);
        assert_eq!(dropped(TCP, &NOTIFY), [true, true]);
    });
}

#[test]
#[ignore = "needs root"]
fn passes_the_queries_that_the_rules_answer_early() {
    in_namespace(|| {
        let mut wanted = with_nameservers(dual_stack());
        wanted.services = vec![Service {
            early: Some(EarlyTakeover {
                slices: (0..wanted.slices).step_by(2).collect(),
                ..EarlyTakeover::default()
            }),
            ..catch_all()
        }];

        let (mut reject, program) = XdpFilter::load().unwrap();
        let mut netfilter = Netfilter::open().unwrap();
        netfilter.install(&ruleset(&wanted)).unwrap();
        reject.commit(&wanted).unwrap();
        reject.renew(Duration::from_mins(10)).unwrap();

        let mut frames = Vec::new();
        for number in 0..64 {
            let client = Ipv4Addr::new(198, 51, 100, number);
            let query = ip4(client, VIP4, UDP, 0, &udp(4000, 53, &QUERY));
            let mut frame = for_cluster(ETH_IP, &query);
            link::tag_frame(&mut frame, number.into());
            frames.push(frame);
        }

        let sent: Vec<&[u8]> = frames.iter().map(Vec::as_slice).collect();
        let passed_rules = Link::new(&wanted).passed(&sent);
        let passed_program = (0..sent.len()).filter(|n| !drops(&program, sent[*n]));

        assert_eq!(Vec::from_iter(passed_program), passed_rules);
        assert!((1..sent.len()).contains(&passed_rules.len()));
    });
}

fn describe(wanted: &DesiredState) -> String {
    let services = wanted
        .services
        .iter()
        .map(|s| format!("{} {:?} {:?}", s.name, s.affinity, s.ports));
    format!(
        "{:?}: {}",
        wanted.vips,
        services.collect::<Vec<_>>().join("; ")
    )
}

#[derive(Debug)]
struct Frame {
    bytes: Vec<u8>,
    /// Whether this is an unfragmented TCP or UDP packet to a VIP, without options.
    plain: bool,
}

fn random_desired_state(rng: &mut Rng, plain_states: bool) -> DesiredState {
    let vips: &[&str] = rng
        .pick::<&[&str]>(&[
            &["192.0.2.53"],
            &["2001:db8::53"],
            &["192.0.2.53", "2001:db8::53"],
            &["192.0.2.53", "192.0.2.54", "2001:db8::53", "2001:db8::54"],
        ])
        .unwrap();
    let mut service = |name: &str, ports: Option<Vec<(Protocol, PortRange)>>| {
        let affinity = *rng
            .pick(&[Affinity::Client, Affinity::Network, Affinity::ClientPort])
            .unwrap();
        let tracked = rng.below(2) == 0;
        let slices = (0..64).map(|slice| {
            let state = match rng.below(3) {
                0 => SliceState::Own,
                1 if !plain_states => *rng.pick(&ALL_STATES).unwrap(),
                _ => SliceState::Foreign,
            };
            (slice, state)
        });
        Service {
            slices: slices.collect(),
            affinity,
            ports,
            ..Service::catch_all(name, tracked)
        }
    };
    let mut services = vec![service("default", None)];
    services.push(service(
        "one",
        Some(vec![
            (Protocol::Udp, 53.into()),
            (Protocol::Tcp, 53.into()),
            (Protocol::Tcp, 80.into()),
        ]),
    ));
    services.push(service(
        "two",
        Some(vec![
            (Protocol::Udp, 80.into()),
            (
                Protocol::Udp,
                PortRange {
                    first: 444,
                    last: 3999,
                },
            ),
        ]),
    ));
    services.truncate(1 + rng.below(3));
    if !plain_states && rng.below(2) == 0 {
        // Limit the services to one VIP, so that packets to the other VIPs go to the catch-all
        // service.
        services
            .iter_mut()
            .skip(1)
            .for_each(|service| service.vips = vec![vips[0].parse().unwrap()]);
    }
    DesiredState {
        services,
        ..wanted(vips)
    }
}

fn random_frame(rng: &mut Rng, wanted: &DesiredState, number: usize) -> Frame {
    let (from, to) = (PORTS[rng.below(5)], PORTS[rng.below(5)]);
    let protocol = *rng.pick(&[UDP, UDP, TCP, TCP, ICMP, GRE, SCTP]).unwrap();
    let host = rng.next_u64().to_be_bytes();
    let ends = udp(from, to, &[0; 24]);
    let special = rng.below(8);
    let vip = *rng.pick(&wanted.vips).unwrap();
    let other = rng.below(16) == 0;
    let (kind, packet) = match vip {
        IpAddr::V4(vip) => {
            let client = Ipv4Addr::new(198, 51, host[0], host[1]);
            let vip = if other {
                Ipv4Addr::new(192, 0, 2, 99)
            } else {
                vip
            };
            let fragment = match special {
                0 => 0x2000,
                1 => 7,
                2 => 0x4000,
                _ => 0,
            };
            let mut packet = ip4(client, vip, protocol, fragment, &ends);
            if special == 3 {
                packet = ip4(
                    client,
                    vip,
                    protocol,
                    0,
                    &[&[1, 1, 1, 0][..], &ends].concat(),
                );
                packet[0] = 0x46;
            }
            (ETH_IP, packet)
        }
        IpAddr::V6(vip) => {
            let client = Ipv6Addr::new(
                0x2001,
                0xdb8,
                1,
                host[0].into(),
                0,
                0,
                host[1].into(),
                host[2].into(),
            );
            let vip = if other {
                Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 0x99)
            } else {
                vip
            };
            let fragment = [&[protocol, 0, 0, 1, 0, 0, 0, 1][..], &ends].concat();
            match special {
                0 => (ETH_IP6, ip6(client, vip, 44, &fragment)),
                _ => (ETH_IP6, ip6(client, vip, protocol, &ends)),
            }
        }
    };
    let mut bytes = for_cluster(kind, &packet);
    link::tag_frame(&mut bytes, number as u16);
    let odd = special < 4 && !(special == 2 || kind == ETH_IP6 && special != 0);
    match rng.below(12) {
        // Insert a VLAN tag.
        0 => drop(bytes.splice(12..12, [0x81, 0, 0, 20])),
        // Truncate the frame.
        1 => bytes.truncate(14 + rng.below(bytes.len() - 14)),
        _ => {
            return Frame {
                bytes,
                plain: !odd && !other && [UDP, TCP].contains(&protocol),
            };
        }
    }
    Frame {
        bytes,
        plain: false,
    }
}

/// Runs the program on one frame, and returns whether it was dropped.
fn drops(program: &Program, frame: &[u8]) -> bool {
    const BPF_PROG_TEST_RUN: libc::c_long = 10;
    const XDP_DROP: u32 = 1;
    const XDP_PASS: u32 = 2;
    // The leading fields of `union bpf_attr` for this command.
    #[repr(C)]
    struct Run {
        program: u32,
        returned: u32,
        size_in: u32,
        size_out: u32,
        data_in: u64,
        data_out: u64,
        repeat: u32,
        duration: u32,
    }
    let mut run = Run {
        program: program.fd.as_raw_fd() as u32,
        returned: 0,
        size_in: frame.len() as u32,
        size_out: 0,
        data_in: frame.as_ptr() as u64,
        data_out: 0,
        repeat: 1,
        duration: 0,
    };
    // SAFETY: the kernel reads `frame`, which outlives the call, and writes to `run`, whose size is
    // passed in.
    let done = unsafe {
        libc::syscall(
            libc::SYS_bpf,
            BPF_PROG_TEST_RUN,
            &raw mut run,
            size_of::<Run>(),
        )
    };
    assert_eq!(done, 0, "{}: {frame:02x?}", std::io::Error::last_os_error());
    match run.returned {
        XDP_DROP => true,
        XDP_PASS => false,
        other => panic!("the program says {other}"),
    }
}
