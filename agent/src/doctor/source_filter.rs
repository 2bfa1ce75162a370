//! Relay mode: detects a network that drops packets whose source address does not belong to the sending host.
//!
//! The other hosts' rules return test packets unchanged. Those from a VIP, which every host must be allowed to use, are the
//! control. If only they come back, the network filters by source address.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use onemac_config::ClusterConfig;
use onemac_rules::{ECHO_REPLY, ECHO_REQUEST, MacAddr};

use super::Report;
use crate::config::{instance, setup};
use crate::control::messages::Status;
use crate::director::client_probe::{CLIENT4, CLIENT6};
use crate::gossip::probe;
use crate::kernel::link::ServiceInterface;
use crate::kernel::packet::PacketSocket;
use crate::kernel::packet_filter::{capture, jump_if_equal, load};
use crate::util::error::{Failure, Result};

/// How often a missing test packet is sent, and how long to wait after each round.
const ROUNDS: usize = 5;
const WAIT: Duration = Duration::from_millis(200);
/// Offsets of the UDP payload in IPv4 and IPv6 probe frames.
const PAYLOAD4: u32 = 14 + 24 + 8;
const PAYLOAD6: u32 = 14 + 48 + 8;

/// A test packet for one host.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Test {
    peer: MacAddr,
    vip: IpAddr,
    source: IpAddr,
}

impl Test {
    fn control(self) -> Self {
        Test { source: self.vip, ..self }
    }
}

pub fn check(report: &mut Report, config: &ClusterConfig, service: &ServiceInterface, status: &Status) {
    if status.receivers.is_none() || status.hosts.iter().filter(|host| host.alive).count() < 2 {
        return;
    }
    let mut unchecked =
        |why: String, advice| report.note("source address filtering was not checked", why, advice);
    let (tests, lost) = match run(config, service, status) {
        Ok(found) => found,
        Err(error) => return unchecked(error.to_string(), "run `onemac doctor` as root"),
    };
    let conclusive: Vec<&Test> = tests.iter().filter(|test| !lost.contains(&test.control())).collect();
    if conclusive.is_empty() {
        let why = "no other host returned a test packet from a VIP".into();
        return unchecked(
            why,
            "allow the VIPs as source addresses on every host's port, and traffic between the hosts",
        );
    }
    let filtered = conclusive.into_iter().filter(|test| lost.contains(test));
    let peers: BTreeSet<String> = filtered.map(|test| test.peer.to_string()).collect();
    if peers.is_empty() {
        return report.good(
            "the network does not filter packets between the hosts by source address",
            "relayed packets keep the client's source address",
        );
    }
    let what = format!(
        "the network filters packets by source address between this host and {}",
        Vec::from_iter(peers).join(", ")
    );
    let allow =
        "allow any source address on the hosts' ports (turn off IP source guard or OpenStack port security)";
    match &relayed_services(config, status)[..] {
        [] => report.note(
            what,
            "every service runs on the host that receives its traffic, but open connections break when it moves",
            format!("to keep connections during a drain, {allow}"),
        ),
        services => report.bad(
            what,
            format!(
                "relayed packets keep the client's source address and are dropped, so some clients of these services \
                 get no reply: {}",
                services.join(", ")
            ),
            format!("{allow}, or give those services `mode: single` and the same `hosts`"),
        ),
    }
}

/// Returns the services that have slices on a host other than the receiver of one of their VIPs.
fn relayed_services<'a>(config: &ClusterConfig, status: &'a Status) -> Vec<&'a str> {
    let is_relayed = |name: &&str| {
        let vips = config.service(name).map(|service| &service.vips).filter(|vips| !vips.is_empty());
        let owners =
            status.hosts.iter().filter(|host| host.slices.get(*name).is_some_and(|count| *count > 0));
        let mut receivers =
            status.receivers.iter().flatten().filter(|(vip, _)| vips.is_none_or(|vips| vips.contains(vip)));
        receivers.any(|(_, receiver)| owners.clone().any(|owner| owner.name != *receiver))
    };
    status.services.iter().map(|service| service.name.as_str()).filter(is_relayed).collect()
}

/// Returns the tests with a client's source address, and all tests and controls that never came back.
fn run(
    config: &ClusterConfig,
    service: &ServiceInterface,
    status: &Status,
) -> Result<(Vec<Test>, BTreeSet<Test>)> {
    let installed =
        instance::open_netfilter().and_then(|mut rules| rules.read_back()).map_err(Failure::failed)?;
    let mut tests = Vec::new();
    for peer in installed.into_iter().flat_map(|installed| installed.hosts) {
        for source in [IpAddr::from(CLIENT4), CLIENT6.into()] {
            let vip = status.vips.iter().find(|vip| vip.is_ipv4() == source.is_ipv4());
            tests.extend(vip.map(|&vip| Test { peer, vip, source }));
        }
    }
    let socket = open(service.index).map_err(cannot!("open a packet socket"))?;
    let port = setup::probe_port(config);
    let frame = |test: &Test, macs, payload: &[u8]| probe::frame(macs, test.source, test.vip, port, payload);
    let mut lost: BTreeSet<Test> = tests.iter().flat_map(|test| [*test, test.control()]).collect();
    let mut buffer = [0; 128];
    for _ in 0..ROUNDS {
        for request in lost.iter().filter_map(|test| frame(test, (service.mac.0, test.peer.0), &ECHO_REQUEST))
        {
            socket.send(&request).map_err(cannot!("send a test packet"))?;
        }
        let until = Instant::now() + WAIT;
        while !lost.is_empty() && Instant::now() < until {
            let Some(length) = socket.receive(&mut buffer, WAIT).map_err(cannot!("receive a test packet"))?
            else {
                break;
            };
            let reply = |test: &Test| frame(test, (test.peer.0, service.mac.0), &ECHO_REPLY);
            lost.retain(|test| !reply(test).is_some_and(|reply| buffer[..length].starts_with(&reply)));
        }
    }
    Ok((tests, lost))
}

/// Opens a socket for returned test packets only, so that client traffic cannot crowd them out.
fn open(index: u32) -> std::io::Result<PacketSocket> {
    let [a, b, c, d, ..] = ECHO_REPLY;
    let start = u32::from_be_bytes([a, b, c, d]);
    let program = [
        load(4, PAYLOAD4),
        jump_if_equal(start, 2, 0),
        load(4, PAYLOAD6),
        jump_if_equal(start, 0, 1),
        capture(128),
        capture(0),
    ];
    let socket = PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &program)?;
    // A large cluster returns four frames per host at once.
    socket.set_buffers(4 << 20);
    Ok(socket)
}
