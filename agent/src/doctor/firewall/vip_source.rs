//! Finds input rules that block the service interface by name. They miss IPv4 packets whose source
//! is a VIP, which the ruleset delivers through the macvlan interface.

use std::net::IpAddr;

use onemac_rules::Protocol;
use onemac_rules::firewall::{Firewall, Leg, Outcome, Packet};

use super::{Interface, MAX_PORTS_IN_USE, config_protocol};
use crate::config::instance::names;
use crate::doctor::listeners::Listening;
use crate::doctor::{Report, Site};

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
                note(report, &chain, &interface.1);
            }
        }
    }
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

fn note(report: &mut Report, chain: &str, interface: &str) {
    let macvlan = &names().vip_interface;
    report.note(
        format!(
            "packets whose source is a VIP reach ports that chain `{chain}` blocks on {interface}"
        ),
        format!(
            "they arrive on {macvlan}, because the kernel refuses a local source on {interface}"
        ),
        format!("apply the rules that drop new IPv4 traffic from {interface} to {macvlan} too"),
    );
}
