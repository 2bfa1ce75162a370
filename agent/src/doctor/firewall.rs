//! Checks that the local firewalls accept the required inbound packets and their replies, and that
//! NAT rules see the packets they are meant to translate.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_config::{Backends, ClusterConfig, Engine, Method, Mode};
use onemac_rules::firewall::{Firewall, Outcome, Packet};
use onemac_rules::netlink::Netfilter;
use onemac_rules::{Protocol, Service};
use tokio::task::spawn_blocking;

use super::site::Site;
use super::{Report, listeners};
use crate::config::setup;
use crate::kernel::link::{Links, ServiceInterface};
use crate::observe::conditions::{DropDetails, FirewallFault, Traffic};
use crate::util::error::Failure;

/// IPv4 and IPv6 client addresses that no rule should mention, taken from the documentation ranges
/// (RFC 5737 and 3849).
const CLIENT: (Ipv4Addr, Ipv6Addr) = (
    Ipv4Addr::new(203, 0, 113, 1),
    Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1),
);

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
}

/// Which ports of each service to test.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Ports {
    All,
    /// The first one, and those on which a server listens. A closed port that nothing uses must not
    /// raise an alarm.
    InUse,
}

pub async fn check(
    report: &mut Report,
    site: &Site<'_>,
    service: &ServiceInterface,
    links: &Links,
    ports: Ports,
) {
    // Reading the ruleset can be slow, so avoid blocking the other tasks on this thread.
    let read =
        spawn_blocking(|| Netfilter::open().and_then(|mut netfilter| netfilter.firewall())).await;
    let firewall = match read
        .map_err(Failure::failed)
        .and_then(|read| read.map_err(Failure::failed))
    {
        Ok(firewall) => firewall,
        Err(error) => {
            let advice = "run `onemac doctor` as root";
            return report.note(
                "the firewall rules were not checked",
                error.to_string(),
                advice,
            );
        }
    };
    let gossip_device = match links.by_address(site.host.gossip.ip()).await {
        Ok(Some(device)) => (device.index, device.name),
        _ => (service.index, service.name.clone()),
    };
    let gossip = gossip(site, gossip_device);
    let device = (service.index, service.name.clone());
    let mut services = services(site, &device, ports);
    // Packets for a container's published port are forwarded, so the input rules do not apply to
    // them.
    services.retain(|TestPacket { packet, .. }| {
        let client = if packet.to.is_ipv4() {
            CLIENT.0.into()
        } else {
            CLIENT.1.into()
        };
        !(packet.tracked
            && firewall.translates(&Packet {
                from: Some(client),
                ..packet.clone()
            }))
    });
    let replies = reply_packets(site, &device, &firewall, &services);
    let why = "docs/reference/firewalls.md lists the ports that must be open";
    if report_drops(report, &firewall, &gossip) {
        report.good(
            "no firewall rule on this host drops gossip from the other hosts",
            why,
        );
    }
    if !services.is_empty() && report_drops(report, &firewall, &services) {
        report.good("no firewall rule on this host blocks a service", why);
    }
    report_drops(report, &firewall, &replies);
    if let Some(chain) = services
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
    check_published(report, site, &device, &firewall);
}

/// Reports the packets that the firewall is certain to drop. Returns `true` if there are none.
fn report_drops(report: &mut Report, firewall: &Firewall, tests: &[TestPacket]) -> bool {
    let mut open = true;
    let differ_in_port = |a: &TestPacket, b: &TestPacket| {
        (&a.traffic, a.packet.protocol, a.packet.to) == (&b.traffic, b.packet.protocol, b.packet.to)
    };
    for group in tests.chunk_by(differ_in_port) {
        let TestPacket { traffic, packet } = &group[0];
        let outcomes: Vec<(u16, Outcome)> = group
            .iter()
            .map(|test| (test.packet.port, firewall.evaluate(&test.packet)))
            .collect();
        for range in
            outcomes.chunk_by(|(port, a), (next, b)| port.checked_add(1) == Some(*next) && a == b)
        {
            let [(port, Outcome::Dropped { by }), rest @ ..] = range else {
                continue;
            };
            open = false;
            let fault = FirewallFault::Drops {
                traffic: traffic.clone(),
                protocol: packet.protocol.name().into(),
                to: (packet.to, *port),
                interface: packet.interface.1.clone(),
                tracked: packet.tracked,
                details: DropDetails {
                    last_port: rest.last().map(|(last, _)| *last),
                    is_further_port: !packet.is_reply && *port != packet.port,
                    is_firewalld: by.starts_with("inet firewalld "),
                },
            };
            let way = if packet.is_reply { "out" } else { "in" };
            report.firewall_fault(
                fault,
                format!("no rule in chain `{by}` lets these packets {way}"),
            );
        }
    }
    open
}

/// Returns whether conntrack, if enabled, sees all packets. When connections are followed or real
/// servers reply through IPVS, the ruleset exempts packets that do not need tracking.
fn all_tracked(config: &ClusterConfig) -> bool {
    let replies_through_ipvs = |backends: &Backends| {
        let by_gateway = backends.method == Method::Nat && backends.gateway.is_some();
        by_gateway && backends.effective_engine() == Engine::Ipvs
    };
    let mut backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    setup::connection_tracking(config).services.is_empty() && !backends.any(replies_through_ipvs)
}

/// Returns whether conntrack sees a service's packets for the given protocol.
fn is_tracked(config: &ClusterConfig, service: &str, protocol: Protocol) -> bool {
    let services = setup::kernel_services(config);
    // Exemptions are by port, and a service for all traffic has no list of ports.
    let is_it = |it: &&Service| {
        it.name == service && it.ports.as_ref().is_some_and(|ports| !ports.is_empty())
    };
    match (services.iter().find(is_it), protocol) {
        _ if all_tracked(config) => true,
        (Some(service), Protocol::Tcp) => service.tracked || service.cut,
        (Some(service), Protocol::Udp) => service.datagrams_tracked,
        (None, Protocol::Tcp) => true,
        (None, Protocol::Udp) => services.iter().any(|service| service.datagrams_tracked),
    }
}

fn gossip(site: &Site<'_>, device: (u32, String)) -> Vec<TestPacket> {
    let to = site.host.gossip;
    let others = site
        .config
        .hosts
        .iter()
        .filter(|host| host.name != site.host.name);
    let of_same_family = others.filter(|host| host.gossip.is_ipv4() == to.is_ipv4());
    let test = |host: &onemac_config::Host| TestPacket {
        traffic: Traffic::Gossip {
            host: host.name.clone(),
            from: host.gossip.ip(),
        },
        packet: Packet {
            is_reply: false,
            interface: device.clone(),
            from: Some(host.gossip.ip()),
            to: to.ip(),
            protocol: Protocol::Udp,
            port: to.port(),
            tracked: all_tracked(site.config),
        },
    };
    of_same_family.map(test).collect()
}

/// Returns whether a service's client traffic traverses this host's input rules.
fn uses_input_chain(service: &onemac_config::Service, host: &str) -> bool {
    let forwarded = service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.effective_engine() == Engine::Nft);
    service.mode != Mode::Off && service.allows_host(host) && !forwarded
}

/// Returns the test packets for each service, protocol, address family and port, in this order.
fn services(site: &Site<'_>, interface: &(u32, String), which: Ports) -> Vec<TestPacket> {
    let listening = (which == Ports::InUse).then(listeners::Listening::read);
    let mut tests = Vec::new();
    for Service {
        name, ports, vips, ..
    } in setup::kernel_services(site.config)
    {
        if !site
            .config
            .service(&name)
            .is_none_or(|service| uses_input_chain(service, &site.host.name))
        {
            continue;
        }
        let vips = if vips.is_empty() {
            site.config.vips.clone()
        } else {
            vips
        };
        for protocol in [Protocol::Udp, Protocol::Tcp] {
            let listed: Vec<u16> = ports
                .iter()
                .flatten()
                .filter(|(of, _)| *of == protocol)
                .map(|(_, port)| *port)
                .collect();
            if listed.is_empty() || listed.len() > CATCH_ALL_PORTS {
                continue;
            }
            let tracked = is_tracked(site.config, &name, protocol);
            for vip in first_of_each_family(&vips) {
                let mut tested = listed.clone();
                if let Some(listening) = &listening {
                    let in_use = listening.ports(config_protocol(protocol), vip);
                    tested.retain(|port| *port == listed[0] || in_use.contains(port));
                    tested.truncate(MAX_PORTS_IN_USE);
                }
                tests.extend(tested.into_iter().map(|port| TestPacket {
                    traffic: Traffic::Requests {
                        service: name.clone(),
                    },
                    packet: Packet {
                        is_reply: false,
                        interface: interface.clone(),
                        from: None,
                        to: vip,
                        protocol,
                        port,
                        tracked,
                    },
                }));
            }
        }
    }
    tests
}

/// Returns the replies to the test packets that the firewall accepts, plus replies from servers
/// whose ports do not belong to any configured service.
fn reply_packets(
    site: &Site<'_>,
    interface: &(u32, String),
    firewall: &Firewall,
    tests: &[TestPacket],
) -> Vec<TestPacket> {
    let mut packets: Vec<Packet> = tests.iter().map(|test| test.packet.clone()).collect();
    let agent = site.agent.map(|agent| agent.process.pid);
    for vip in first_of_each_family(&site.config.vips) {
        let protocol = Protocol::Udp;
        let tracked = is_tracked(site.config, setup::DEFAULT_SERVICE, protocol);
        for port in listeners::udp_server_ports(site.config, site.host, agent, vip) {
            let interface = interface.clone();
            packets.push(Packet {
                is_reply: false,
                interface,
                from: None,
                to: vip,
                protocol,
                port,
                tracked,
            });
        }
    }
    packets.retain(|packet| !matches!(firewall.evaluate(packet), Outcome::Dropped { .. }));
    let reply = |packet: Packet| TestPacket {
        traffic: Traffic::Replies,
        packet: Packet {
            is_reply: true,
            ..packet
        },
    };
    packets.into_iter().map(reply).collect()
}

/// Reports ports that have a DNAT rule, such as a container's published ports, but whose VIP
/// traffic bypasses conntrack. Those packets are not translated and are delivered to the host
/// itself.
fn check_published(
    report: &mut Report,
    site: &Site<'_>,
    interface: &(u32, String),
    firewall: &Firewall,
) {
    let config = site.config;
    let (mut named, mut others) = (BTreeSet::new(), BTreeSet::new());
    // Cache the result per service, since there are few services but possibly thousands of ports.
    let mut tracked: BTreeMap<(&str, u8), bool> = BTreeMap::new();
    let ports: Vec<u16> = firewall.translated_ports().into_iter().collect();
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        for (vip, port) in
            first_of_each_family(&config.vips).flat_map(|vip| ports.iter().map(move |p| (vip, *p)))
        {
            let name = setup::service_at(config, vip, config_protocol(protocol), port);
            let service = config.service(name);
            let is_tracked = tracked
                .entry((name, protocol.number()))
                .or_insert_with(|| is_tracked(config, name, protocol));
            if *is_tracked || !service.is_none_or(|s| uses_input_chain(s, &site.host.name)) {
                continue;
            }
            let from = Some(if vip.is_ipv4() {
                CLIENT.0.into()
            } else {
                CLIENT.1.into()
            });
            let interface = interface.clone();
            let packet = Packet {
                is_reply: false,
                interface,
                from,
                to: vip,
                protocol,
                port,
                tracked: true,
            };
            if firewall.translates(&packet) {
                let is_named = service.is_some_and(|service| !service.ports.is_empty());
                let ports = if is_named { &mut named } else { &mut others };
                ports.insert(format!("{port}/{}", protocol.name()));
            }
        }
    }
    let list = |ports: BTreeSet<String>| ports.into_iter().collect::<Vec<_>>().join(", ");
    let why = "these packets are untracked, so the DNAT rule does not apply to them";
    if !named.is_empty() {
        report.firewall_fault(
            FirewallFault::PublishedPortsUntracked {
                ports: Vec::from_iter(named),
            },
            why,
        );
    }
    if !others.is_empty() {
        report.note(
            format!(
                "the container that has published port {} is not reachable through the VIPs",
                list(others)
            ),
            why,
            "if it should be, add a service with that port and `track: always` to the config file",
        );
    }
}

fn config_protocol(protocol: Protocol) -> onemac_config::Protocol {
    match protocol {
        Protocol::Tcp => onemac_config::Protocol::Tcp,
        Protocol::Udp => onemac_config::Protocol::Udp,
    }
}

fn first_of_each_family(vips: &[IpAddr]) -> impl Iterator<Item = IpAddr> {
    let first = |v6: bool| vips.iter().find(|vip| vip.is_ipv6() == v6).copied();
    [first(false), first(true)].into_iter().flatten()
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
