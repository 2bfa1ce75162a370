//! Finds the test packets that the firewall is certain to drop, and the rules that would admit them.

use onemac_rules::PortRange;
use onemac_rules::firewall::{Firewall, Leg, Outcome};

use super::packets::TestPacket;
use crate::observe::conditions::{DropDetails, FirewallFault, Text};
use crate::util::names::join_abbreviated;

/// The packets that one further rule would admit.
pub(super) struct MissingRule {
    /// The fault of the first of these packets.
    pub fault: FirewallFault,
    pub why: String,
    /// Describes each kind of packet, such as that of another IP version.
    pub packets: Vec<String>,
}

impl MissingRule {
    pub fn text(&self) -> Text {
        Text {
            what: FirewallFault::describe_drop(&join_abbreviated(&self.packets)),
            ..self.fault.text()
        }
    }
}

pub(super) fn missing_rules(firewall: &Firewall, tests: &[TestPacket]) -> Vec<MissingRule> {
    let groups = tests.chunk_by(differ_only_in_port);

    let mut rules: Vec<MissingRule> = Vec::new();
    for found in groups.flat_map(|group| dropped_ranges(firewall, group)) {
        let advice = found.fault.text().advice;
        let same = rules
            .iter_mut()
            .find(|rule| rule.fault.text().advice == advice);

        match same {
            Some(rule) => rule.packets.extend(found.packets),
            None => rules.push(found),
        }
    }
    rules
}

fn differ_only_in_port(a: &TestPacket, b: &TestPacket) -> bool {
    a.traffic == b.traffic && a.packet.protocol == b.packet.protocol && a.packet.to == b.packet.to
}

/// Returns one entry for each run of consecutive ports that one chain drops.
fn dropped_ranges(firewall: &Firewall, group: &[TestPacket]) -> Vec<MissingRule> {
    let outcomes: Vec<(PortRange, Outcome)> = group
        .iter()
        .map(|test| (test.ports, firewall.evaluate(&test.packet)))
        .collect();
    let runs = outcomes.chunk_by(|(ports, a), (next, b)| ports.is_followed_by(*next) && a == b);

    let mut dropped = Vec::new();
    for run in runs {
        if let [(first, Outcome::Dropped { by }), rest @ ..] = run {
            let last = rest.last().map_or(first.last, |(ports, _)| ports.last);
            let ports = PortRange { last, ..*first };
            dropped.push(describe(firewall, &group[0], ports, by));
        }
    }
    dropped
}

/// Describes that a chain drops some ports of the group of packets that begins with `first_test`.
fn describe(
    firewall: &Firewall,
    first_test: &TestPacket,
    ports: PortRange,
    chain: &str,
) -> MissingRule {
    let TestPacket {
        traffic, packet, ..
    } = first_test;
    let is_exempt = firewall.notrack_rule(packet).is_some();
    let fault = FirewallFault::Drops {
        traffic: traffic.clone(),
        protocol: packet.protocol.name().into(),
        to: (packet.to, ports.first),
        interface: packet.interface.1.clone(),
        tracked: packet.tracked && !is_exempt,
        details: DropDetails {
            last_port: (ports.count() > 1).then_some(ports.last),
            is_further_port: !packet.is_reply() && ports.first != packet.port,
            is_copy: packet.leg == Leg::Copy,
            blocked_servers: Box::default(),
            manager: Some(firewall.manager(chain, packet)),
        },
    };

    let direction = match packet.leg {
        Leg::Request => "in",
        Leg::Reply | Leg::Copy => "out",
        Leg::Forwarded { .. } => "through",
    };
    MissingRule {
        packets: Vec::from_iter(fault.dropped_packets()),
        why: format!("no rule in chain `{chain}` lets these packets {direction}"),
        fault,
    }
}
