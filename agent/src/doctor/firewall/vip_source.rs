//! Finds input rules that block the service interface by name. They miss the IPv4 packets from a VIP
//! that the ruleset delivers through the macvlan interface. That matters only where the ruleset
//! cannot check the sender: in a routed network, and for the UDP replies of IPVS's real servers.

use std::net::IpAddr;

use onemac_config::{Engine, Service};
use onemac_decisions::delivery::relay::moves_vips_by_hook;
use onemac_rules::Protocol;
use onemac_rules::firewall::{Firewall, Leg, Outcome, Packet};

use super::{Interface, MAX_PORTS_IN_USE, config_protocol};
use crate::config::instance::names;
use crate::doctor::listeners::Listening;
use crate::doctor::{Report, Site};
use crate::kernel::frames::added_vips::may_be_routed;

pub(super) fn check(
    report: &mut Report,
    site: &Site<'_>,
    interface: &Interface,
    firewall: &Firewall,
) {
    let own_address = site.host.gossip.ip();
    let vip = site.config.vips.iter().copied().find(IpAddr::is_ipv4);
    if vip.is_none() || !own_address.is_ipv4() {
        return;
    }

    let listening = Listening::read();
    for protocol in [Protocol::Udp, Protocol::Tcp] {
        let Some(cause) = why_sender_is_unchecked(site, protocol) else {
            continue;
        };

        let ports = listening.ports(config_protocol(protocol), own_address);
        for port in ports.into_iter().take(MAX_PORTS_IN_USE) {
            let packet = Packet {
                leg: Leg::Request,
                interface: interface.clone(),
                from: vip,
                to: own_address,
                protocol,
                port,
                tracked: true,
            };
            if let Some(chain) = bypassed_chain(firewall, packet) {
                note(report, &chain, &interface.1, cause);
            }
        }
    }
}

/// Returns why any machine can open a flow from a VIP, or `None` if the ruleset prevents that.
fn why_sender_is_unchecked(site: &Site<'_>, protocol: Protocol) -> Option<&'static str> {
    let is_routed = match site.agent {
        Some(agent) => may_be_routed(agent, site.config),
        None => moves_vips_by_hook(site.config),
    };
    if is_routed {
        return Some("if the network is routed, onemac cannot check their sender");
    }

    // A SYN is never taken for a real server's reply.
    let looks_like_reply =
        protocol == Protocol::Udp && site.config.services.iter().any(forwards_udp_with_ipvs);
    looks_like_reply
        .then_some("from a port of an IPVS service, they pass for a real server's reply")
}

fn forwards_udp_with_ipvs(service: &Service) -> bool {
    let backends = service.backends.as_ref();
    let uses_ipvs = backends.is_some_and(|backends| backends.effective_engine() == Engine::Ipvs);

    let protocols = &service.protocols;
    uses_ipvs && (protocols.is_empty() || protocols.contains(&onemac_config::Protocol::Udp))
}

/// Returns the chain that drops the packet on its interface, if it passes on the macvlan interface.
fn bypassed_chain(firewall: &Firewall, packet: Packet) -> Option<String> {
    let Outcome::Dropped { by } = firewall.evaluate(&packet) else {
        return None;
    };

    // The interface may not exist yet, so rules cannot refer to its index.
    let moved = Packet {
        interface: (0, names().vip_interface.to_string()),
        ..packet
    };
    (firewall.evaluate(&moved) == Outcome::Passes).then_some(by)
}

fn note(report: &mut Report, chain: &str, interface: &str, cause: &str) {
    let macvlan = &names().vip_interface;
    report.note(
        format!(
            "packets whose source is a VIP can reach ports that chain `{chain}` blocks on {interface}"
        ),
        format!("{cause}, so they arrive on {macvlan}"),
        format!("apply the rules that drop new IPv4 traffic from {interface} to {macvlan} too"),
    );
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns whether the senders of UDP and of TCP go unchecked with these lines in the config.
    fn unchecked(lines: &str) -> [bool; 2] {
        let text = format!(
            "cluster: test\nsecret_file: secret.key\nvips: [192.0.2.80]\n\
             hosts: [{{ name: a, gossip: \"192.0.2.11:7953\", interface: eth0 }}]\n{lines}\n"
        );
        let config = onemac_config::parse("a.yaml", &text).unwrap();
        let site = Site {
            file: Path::new("onemac.yaml"),
            config: &config,
            host: &config.hosts[0],
            agent: None,
        };
        [Protocol::Udp, Protocol::Tcp].map(|it| why_sender_is_unchecked(&site, it).is_some())
    }

    #[test]
    fn only_a_routed_network_hides_every_sender() {
        let hooked = "services: [{ name: default, mode: single, \
                      role_hooks: [{ when: [active], command: [/bin/true] }] }]";
        assert_eq!(unchecked(""), [false, false]);
        assert_eq!(unchecked(hooked), [false, false]);
        assert_eq!(unchecked(&format!("link: relay\n{hooked}")), [true, true]);
    }

    #[test]
    fn only_udp_passes_for_a_reply_to_ipvs() {
        for (engine, protocol, expected) in [
            ("ipvs", "udp", [true, false]),
            ("ipvs", "tcp", [false, false]),
            ("auto", "udp", [false, false]),
        ] {
            let services = format!(
                "services: [{{ name: dns, ports: [53], protocols: [{protocol}], \
                 backends: {{ engine: {engine}, method: direct, \
                 servers: [{{ address: 192.0.2.21 }}] }} }}]"
            );
            assert_eq!(unchecked(&services), expected, "{engine}, {protocol}");
        }
    }
}
