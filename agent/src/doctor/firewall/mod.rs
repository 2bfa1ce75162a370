//! Checks that the local firewalls accept the required inbound packets and their replies, and that
//! NAT rules see the packets they are meant to translate.

mod bypass;
mod catch_all;
pub mod client;
mod interception;
mod notrack;
mod search;
mod vip_source;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_config::{Backends, ClusterConfig, Engine, Method, Mode};
use onemac_rules::firewall::{Firewall, Outcome, Packet, PortBoundaries};
use onemac_rules::netlink::Netfilter;
use onemac_rules::{PortRange, Protocol, Service};
use tokio::task::spawn_blocking;

use self::search::Search;
use super::site::Site;
use super::{Report, listeners};
use crate::config::setup;
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::observe::conditions::{DropDetails, FirewallFault, Traffic};
use crate::util::error::{Failure, Result};

/// Limits [`Ports::InUse`] for each service and protocol, because the agent repeats its test every
/// minute.
const MAX_PORTS_IN_USE: usize = 64;
/// A service with more ports than this stands for "everything else", and a firewall is expected to
/// close most of them.
const CATCH_ALL_PORTS: usize = 60_000;

/// A packet to evaluate against the firewall rules, and the traffic that it represents.
struct TestPacket {
    traffic: Traffic,
    packet: Packet,
    /// The packet's port, and those after it that the rules treat alike.
    ports: PortRange,
}

/// An interface's index and name.
type Interface = (u32, String);

/// Which ports of each service to test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    All,
    /// The first one, and those on which a server listens. A closed port that nothing uses must not
    /// raise an alarm.
    InUse,
}

/// Reads the firewall rules and evaluates them for test packets: gossip, client requests and their
/// replies. No packet is sent. Also reports NAT and NOTRACK rules that do not suit the services.
pub async fn check(
    report: &mut Report,
    site: &Site<'_>,
    service: &ServiceInterface,
    links: &Links,
    ports: Ports,
) {
    let firewall = match read_firewall().await {
        Ok(firewall) => firewall,
        Err(error) => {
            let advice = "run `onemac doctor` as root";
            report.note(
                "the firewall rules were not checked",
                error.to_string(),
                advice,
            );
            return;
        }
    };

    let interface = (service.index, service.name.clone());
    let gossip_interface = match links.by_address(site.host.gossip.ip()).await {
        Ok(Some(link)) => (link.index, link.name),
        _ => interface.clone(),
    };

    let gossip = gossip_packets(site, &gossip_interface);
    let mut requests = request_packets(site, &interface, &firewall, ports);
    // Packets for a container's published port are forwarded, so the input rules do not apply to
    // them.
    requests.retain(|test| !is_translated(&firewall, &test.packet));
    let replies = reply_packets(site, &interface, &firewall, &requests);

    let why = "docs/reference/firewalls.md lists the ports that must be open";
    let admits_gossip = check_admitted(report, &firewall, &gossip);
    if admits_gossip {
        report.good(
            "no firewall rule on this host drops gossip from the other hosts",
            why,
        );
    }
    let admits_requests = check_admitted(report, &firewall, &requests);
    if admits_requests && !requests.is_empty() {
        report.good("no firewall rule on this host blocks a service", why);
    }
    check_admitted(report, &firewall, &replies);

    check_packet_priority(report, &firewall, &requests);
    check_published(report, site, &interface, &firewall);
    vip_source::check(report, site, &interface, &firewall);

    let search = Search {
        site,
        interface: &interface,
        firewall: &firewall,
        listening: listeners::Listening::read(),
    };
    // The agent's periodic check has no use for notes, and must not open connections.
    if ports == Ports::All {
        bypass::check(report, &search);
        catch_all::check(report, &search);
        interception::check(report, &search);
    }

    for fault in notrack::check(&search) {
        let text = fault.text();
        let why = "during a handover, a host accepts only connections that conntrack knows";
        report.bad(text.what, why, text.advice);
        report.notrack_rule.get_or_insert(fault);
    }
}

async fn read_firewall() -> Result<Firewall> {
    // Reading the ruleset can be slow, so avoid blocking the other tasks on this thread.
    let task = spawn_blocking(|| Netfilter::open()?.firewall());
    let firewall = task.await.map_err(Failure::failed)?;
    firewall.map_err(Failure::failed)
}

/// Whether a DNAT rule applies to this packet when an arbitrary client sends it.
fn is_translated(firewall: &Firewall, packet: &Packet) -> bool {
    let from_client = Packet {
        from: Some(client_address(packet.to)),
        ..packet.clone()
    };
    packet.tracked && firewall.translates(&from_client)
}

/// Returns a client address in the VIP's family that no rule should mention, taken from the
/// documentation ranges (RFC 5737 and 3849).
fn client_address(vip: IpAddr) -> IpAddr {
    match vip {
        IpAddr::V4(_) => Ipv4Addr::new(203, 0, 113, 1).into(),
        IpAddr::V6(_) => Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1).into(),
    }
}

fn check_packet_priority(report: &mut Report, firewall: &Firewall, requests: &[TestPacket]) {
    if let Some(chain) = requests
        .iter()
        .find_map(|test| firewall.classifying_chain(&test.packet))
    {
        report.note(
            "programs on this host cannot reach the VIP while another host is serving them",
            format!(
                "chain `{chain}` overwrites the packet priority with which onemac tags their \
                 packets"
            ),
            "add `oifname != \"lo\"` to the rule that sets the priority, or `! -o lo` with \
             iptables",
        );
    }
}

/// Reports the packets that the firewall is certain to drop. Returns `true` if there are none.
fn check_admitted(report: &mut Report, firewall: &Firewall, tests: &[TestPacket]) -> bool {
    let mut is_open = true;
    for group in tests.chunk_by(differ_only_in_port) {
        let outcomes: Vec<(PortRange, Outcome)> = group
            .iter()
            .map(|test| (test.ports, firewall.evaluate(&test.packet)))
            .collect();

        // Consecutive ports with the same outcome make one finding.
        let runs = outcomes.chunk_by(|(ports, a), (next, b)| ports.is_followed_by(*next) && a == b);
        for run in runs {
            if let [(ports, Outcome::Dropped { by }), rest @ ..] = run {
                let last = rest.last().map_or(ports.last, |(ports, _)| ports.last);
                report_dropped_range(
                    report,
                    firewall,
                    &group[0],
                    PortRange { last, ..*ports },
                    by,
                );
                is_open = false;
            }
        }
    }
    is_open
}

fn differ_only_in_port(a: &TestPacket, b: &TestPacket) -> bool {
    a.traffic == b.traffic && a.packet.protocol == b.packet.protocol && a.packet.to == b.packet.to
}

/// Reports that a chain drops some ports of the group of packets that begins with `first_test`.
fn report_dropped_range(
    report: &mut Report,
    firewall: &Firewall,
    first_test: &TestPacket,
    ports: PortRange,
    chain: &str,
) {
    let TestPacket {
        traffic, packet, ..
    } = first_test;
    let fault = FirewallFault::Drops {
        traffic: traffic.clone(),
        protocol: packet.protocol.name().into(),
        to: (packet.to, ports.first),
        interface: packet.interface.1.clone(),
        tracked: packet.tracked,
        details: DropDetails {
            last_port: (ports.count() > 1).then_some(ports.last),
            is_further_port: !packet.is_reply && ports.first != packet.port,
            manager: Some(firewall.manager(chain, packet)),
        },
    };

    let direction = if packet.is_reply { "out" } else { "in" };
    let why = format!("no rule in chain `{chain}` lets these packets {direction}");
    report.firewall_fault(fault, why);
}

/// Returns whether conntrack, if enabled, sees all packets. When connections are followed or real
/// servers reply through IPVS, the ruleset exempts packets that do not need tracking.
fn all_tracked(config: &ClusterConfig) -> bool {
    let mut backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    setup::connection_tracking(config).services.is_empty() && !backends.any(replies_through_ipvs)
}

fn replies_through_ipvs(backends: &Backends) -> bool {
    let by_gateway = backends.method == Method::Nat && backends.gateway.is_some();
    by_gateway && backends.effective_engine() == Engine::Ipvs
}

/// Returns whether conntrack sees a service's packets for the given protocol.
fn is_tracked(config: &ClusterConfig, name: &str, protocol: Protocol) -> bool {
    if all_tracked(config) {
        return true;
    }

    let services = setup::kernel_services(config);
    // Exemptions are by port, and a service for all traffic has no list of ports.
    let service = services.iter().find(|service| {
        let has_ports = service
            .ports
            .as_ref()
            .is_some_and(|ports| !ports.is_empty());
        service.name == name && has_ports
    });

    match (service, protocol) {
        (Some(service), Protocol::Tcp) => service.tracked || service.cut,
        (Some(service), Protocol::Udp) => service.datagrams_tracked,
        (None, Protocol::Tcp) => true,
        (None, Protocol::Udp) => services.iter().any(|service| service.datagrams_tracked),
    }
}

/// Returns a heartbeat from each other host of the same address family.
fn gossip_packets(site: &Site<'_>, interface: &Interface) -> Vec<TestPacket> {
    let to = site.host.gossip;
    let mut tests = Vec::new();
    for host in &site.config.hosts {
        if host.name == site.host.name || host.gossip.is_ipv4() != to.is_ipv4() {
            continue;
        }

        tests.push(TestPacket {
            traffic: Traffic::Gossip {
                host: host.name.clone(),
                from: host.gossip.ip(),
            },
            packet: Packet {
                is_reply: false,
                interface: interface.clone(),
                from: Some(host.gossip.ip()),
                to: to.ip(),
                protocol: Protocol::Udp,
                port: to.port(),
                tracked: all_tracked(site.config),
            },
            ports: to.port().into(),
        });
    }
    tests
}

/// Returns whether a service's client traffic traverses this host's input rules.
fn uses_input_chain(service: &onemac_config::Service, host: &str) -> bool {
    let is_directed = service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.effective_engine() == Engine::Nft);
    service.mode != Mode::Off && service.allows_host(host) && !is_directed && !service.forwarded
}

/// Returns the test packets for each service, protocol, address family and port, in this order.
fn request_packets(
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
    which: Ports,
) -> Vec<TestPacket> {
    let selection = match which {
        Ports::All => PortSelection::All(firewall.port_boundaries()),
        Ports::InUse => PortSelection::InUse(listeners::Listening::read()),
    };

    let mut tests = Vec::new();
    for service in setup::kernel_services(site.config) {
        let configured = site.config.service(&service.name);
        if configured.is_none_or(|service| uses_input_chain(service, &site.host.name)) {
            tests.extend(service_requests(
                site.config,
                &service,
                interface,
                &selection,
            ));
        }
    }
    tests
}

/// [`Ports`], with what is needed to select them.
enum PortSelection {
    All(PortBoundaries),
    InUse(listeners::Listening),
}

impl PortSelection {
    /// Returns the ranges of a service that need one test packet each.
    fn select(&self, service: &Service, protocol: Protocol, vip: IpAddr) -> Vec<PortRange> {
        let listed = listed_ports(service, protocol);
        match self {
            Self::All(boundaries) => listed.flat_map(|ports| boundaries.split(ports)).collect(),
            Self::InUse(listening) => {
                let listed: Vec<PortRange> = listed.collect();
                let mut in_use = listening.ports(config_protocol(protocol), vip);
                in_use.extend(listed.first().map(|ports| ports.first));

                listed
                    .iter()
                    .flat_map(|ports| in_use.range(ports.first..=ports.last))
                    .take(MAX_PORTS_IN_USE)
                    .map(|port| PortRange::from(*port))
                    .collect()
            }
        }
    }
}

/// Returns the test packets for one service.
fn service_requests(
    config: &ClusterConfig,
    service: &Service,
    interface: &Interface,
    selection: &PortSelection,
) -> Vec<TestPacket> {
    let vips = service.vips_among(&config.vips);

    let mut tests = Vec::new();
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        if listed_ports(service, protocol).next().is_none() || lists_nearly_all(service, protocol) {
            continue;
        }

        let tracked = is_tracked(config, &service.name, protocol);
        for vip in first_of_each_family(vips) {
            let tested = selection.select(service, protocol, vip);
            tests.extend(tested.into_iter().map(|ports| TestPacket {
                traffic: Traffic::Requests {
                    service: service.name.clone(),
                },
                packet: Packet {
                    is_reply: false,
                    interface: interface.clone(),
                    from: None,
                    to: vip,
                    protocol,
                    port: ports.first,
                    tracked,
                },
                ports,
            }));
        }
    }
    tests
}

fn listed_ports(service: &Service, protocol: Protocol) -> impl Iterator<Item = PortRange> {
    service
        .listed_ports()
        .filter(move |(listed_protocol, _)| *listed_protocol == protocol)
        .map(|(_, ports)| ports)
}

fn lists_nearly_all(service: &Service, protocol: Protocol) -> bool {
    let count: usize = listed_ports(service, protocol).map(PortRange::count).sum();
    count > CATCH_ALL_PORTS
}

/// Returns the replies to the test packets that the firewall accepts, plus replies from servers
/// whose ports do not belong to any configured service.
fn reply_packets(
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
    tests: &[TestPacket],
) -> Vec<TestPacket> {
    let mut packets: Vec<(Packet, PortRange)> = tests
        .iter()
        .map(|test| (test.packet.clone(), test.ports))
        .collect();

    let agent = site.agent.map(|agent| agent.process.pid);
    for vip in first_of_each_family(&site.config.vips) {
        let protocol = Protocol::Udp;
        let tracked = is_tracked(site.config, setup::DEFAULT_SERVICE, protocol);
        for port in listeners::udp_server_ports(site.config, site.host, agent, vip) {
            let packet = Packet {
                is_reply: false,
                interface: interface.clone(),
                from: None,
                to: vip,
                protocol,
                port,
                tracked,
            };
            packets.push((packet, port.into()));
        }
    }

    packets.retain(|(packet, _)| !matches!(firewall.evaluate(packet), Outcome::Dropped { .. }));
    packets
        .into_iter()
        .map(|(packet, ports)| TestPacket {
            traffic: Traffic::Replies,
            packet: Packet {
                is_reply: true,
                ..packet
            },
            ports,
        })
        .collect()
}

/// Reports ports that have a DNAT rule, such as a container's published ports, but whose VIP
/// traffic bypasses conntrack. Those packets are not translated and are delivered to the host
/// itself.
fn check_published(
    report: &mut Report,
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
) {
    let UntrackedPorts { listed, unlisted } = untracked_published_ports(site, interface, firewall);
    let why = "these packets are untracked, so the DNAT rule does not apply to them";

    if !listed.is_empty() {
        report.firewall_fault(
            FirewallFault::PublishedPortsUntracked {
                ports: Vec::from_iter(listed),
            },
            why,
        );
    }

    if !unlisted.is_empty() {
        report.note(
            format!(
                "a NAT rule, as for a container's published port, does not apply to port {} of the VIPs",
                Vec::from_iter(unlisted).join(", ")
            ),
            why,
            "if it should, add a service with that port and `track: always` to the config file",
        );
    }
}

/// Published ports that bypass conntrack, such as `53/udp`.
#[derive(Default)]
struct UntrackedPorts {
    /// Those that a service lists in its `ports`.
    listed: BTreeSet<String>,
    unlisted: BTreeSet<String>,
}

/// Finds the ports that a NAT rule publishes, as for a container, but whose VIP traffic onemac
/// exempts from conntrack. NAT ignores untracked packets, so these never reach the container.
fn untracked_published_ports(
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
) -> UntrackedPorts {
    let config = site.config;
    let published = firewall.translated_ports();
    // Cache the result per service, since there are few services but possibly thousands of ports.
    let mut tracked: BTreeMap<(&str, u8), bool> = BTreeMap::new();
    let mut untracked = UntrackedPorts::default();

    for protocol in [Protocol::Udp, Protocol::Tcp] {
        for vip in first_of_each_family(&config.vips) {
            for &port in &published {
                let name = setup::service_at(config, vip, config_protocol(protocol), port);
                let service = config.service(name);
                let is_tracked = tracked
                    .entry((name, protocol.number()))
                    .or_insert_with(|| is_tracked(config, name, protocol));
                let bypasses_input =
                    service.is_some_and(|service| !uses_input_chain(service, &site.host.name));
                if *is_tracked || bypasses_input {
                    continue;
                }

                // Find out whether the packet would be translated if it were tracked.
                let packet = Packet {
                    is_reply: false,
                    interface: interface.clone(),
                    from: Some(client_address(vip)),
                    to: vip,
                    protocol,
                    port,
                    tracked: true,
                };
                if !firewall.translates(&packet) {
                    continue;
                }

                let label = format!("{port}/{}", protocol.name());
                if service.is_some_and(|service| !service.ports.is_empty()) {
                    untracked.listed.insert(label);
                } else {
                    untracked.unlisted.insert(label);
                }
            }
        }
    }
    untracked
}

fn config_protocol(protocol: Protocol) -> onemac_config::Protocol {
    match protocol {
        Protocol::Tcp => onemac_config::Protocol::Tcp,
        Protocol::Udp => onemac_config::Protocol::Udp,
    }
}

fn first_of_each_family(vips: &[IpAddr]) -> impl Iterator<Item = IpAddr> {
    let ipv4 = vips.iter().copied().find(IpAddr::is_ipv4);
    let ipv6 = vips.iter().copied().find(IpAddr::is_ipv6);
    ipv4.into_iter().chain(ipv6)
}

#[cfg(test)]
mod tests {
    #[test]
    fn detects_when_some_packets_bypass_conntrack() {
        let all_tracked = |service: &str| {
            let text = format!(
                "cluster: a\nsecret_file: s\nvips: [192.0.2.25]\nhosts: [{{ name: a, gossip: \"192.0.2.11:7946\", \
                 interface: eth0 }}]\nservices:\n- {{ name: web, ports: [80], {service} }}\n"
            );
            super::all_tracked(&onemac_config::parse("a", &text).unwrap())
        };
        let servers = "engine: ipvs, servers: [{ address: 10.0.0.1 }]";
        let gateway = "method: nat, gateway: { address: 10.0.0.254, interface: eth1 }";
        assert!(all_tracked("protocols: [udp]"));
        assert!(!all_tracked("protocols: [tcp]"));
        assert!(all_tracked(&format!(
            "backends: {{ method: direct, {servers} }}"
        )));
        assert!(!all_tracked(&format!(
            "backends: {{ {gateway}, {servers} }}"
        )));
    }
}
