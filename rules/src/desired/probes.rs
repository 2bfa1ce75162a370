//! Rules for delivery probes, which hosts send to each other the way a client would, to test that
//! traffic arrives. Probes are accepted in any slice.
//!
//! A probe carries a padding IP option, so it takes the slow path. That comes after the rule that
//! drops other hosts' packets, so probes add no cost to rejected client packets.
//!
//! The kernel records when probes arrive on the service interface and, on demand, when they reach
//! the input rules. If they do not reach the agent's socket, this shows where they were lost.

use std::collections::BTreeSet;
use std::time::Duration;

use super::{
    DELIVERED, DesiredState, Forwarding, Plan, RELAYING_HOSTS, VIPS4, VIPS6, accept,
    direct::LOCAL,
    fields::{DESTINATION_OPTIONS, IP, IP4_FIRST, IP6, IP6_NEXT},
    goto, hooked, rule,
    tracking::RAW,
};
use crate::model::*;

/// Sets of the source addresses of received probes. They exist in both tables.
pub(crate) const PROBE_SETS: [&str; 2] = ["probed4", "probed6"];
/// How long an address stays in these sets. This is longer than a host's probe interval in a
/// cluster of any size.
pub(crate) const PROBE_RETENTION: Duration = Duration::from_secs(60);
/// Set of the MAC addresses from which probes are accepted.
pub(crate) const HOSTS: &str = "hosts";
/// Capacity of the host set, which exceeds the number of hosts in any configuration.
const HOSTS_MAX: usize = 1024;
/// The first byte of a probe's IPv4 header: version 4, 6 words.
const IP4_WITH_OPTION: u8 = 0x46;
/// Maximum number of probes accepted per second. This is far more than all hosts send, yet cheap
/// for the receiver to process.
const PER_SECOND: u32 = 100;

/// Describes the delivery probes to accept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Probes {
    /// Destination UDP port of the probes.
    pub port: u16,
    /// The other hosts' own MAC addresses.
    pub hosts: BTreeSet<MacAddr>,
    /// The MAC addresses of the hosts that relay misdirected packets, including this one. Empty if
    /// none do.
    pub relaying: BTreeSet<MacAddr>,
    /// Whether the kernel records probes that reach the input rules. This adds a chain to the path
    /// of every packet on the host.
    pub traced: bool,
}

fn elements(hosts: &BTreeSet<MacAddr>) -> Vec<Element> {
    let element = |mac: &MacAddr| Element {
        key: Key::Mac(*mac),
        timeout: None,
        data: None,
    };
    hosts.iter().take(HOSTS_MAX).map(element).collect()
}

/// Returns the edits that update the sets of hosts.
pub(super) fn edits(from: &DesiredState, to: &DesiredState) -> Vec<Edit> {
    let Some((from, to)) = from.probes.as_ref().zip(to.probes.as_ref()) else {
        return Vec::new();
    };
    let edit = |set: &str, from: &BTreeSet<MacAddr>, to: &BTreeSet<MacAddr>| {
        let (out, into) = (elements(&(from - to)), elements(&(to - from)));
        Edit {
            set: set.into(),
            key: KeyType::Mac,
            flush: false,
            out,
            into,
        }
    };
    vec![
        edit(HOSTS, &from.hosts, &to.hosts),
        edit(RELAYING_HOSTS, &from.relaying, &to.relaying),
    ]
}

impl Plan<'_> {
    /// Returns the rules for probes at the start of the slow path. `from` is the source address
    /// field, which selects the IP version.
    pub(super) fn probe_rules(&self, from: Field) -> Vec<Rule> {
        self.relay_test_rules(from)
            .into_iter()
            .chain(self.accept_probes_rule(from))
            .collect()
    }

    fn accept_probes_rule(&self, from: Field) -> Option<Rule> {
        let port = self.wanted.probes.as_ref()?.port;
        let (protocol, set) = if from == Field::IpSaddr {
            (IP, PROBE_SETS[0])
        } else {
            (IP6, PROBE_SETS[1])
        };
        // Probes must not be forwarded to the real servers of a service that covers their port.
        let to = if self.forwards(Forwarding::Direct).next().is_some() {
            LOCAL
        } else {
            DELIVERED
        };
        Some(rule(
            "Accept delivery probes from other hosts in any slice. They test whether VIP traffic \
             reaches this host.",
            "delivery probes of other hosts",
            vec![
                Statement::Compare(Expr::Protocol, Op::Eq, protocol),
                Statement::Compare(Expr::Field(Field::UdpDport), Op::Eq, Value::Number2(port)),
                Statement::In(Expr::Field(Field::EtherSaddr), HOSTS.into()),
                Statement::Limit(PER_SECOND),
                Statement::Update(set.into(), Expr::Field(from)),
                goto(to),
            ],
        ))
    }

    /// Builds the sets of the hosts' MAC addresses.
    pub(super) fn host_sets(&self) -> Vec<Set> {
        let Some(probes) = &self.wanted.probes else {
            return Vec::new();
        };
        let set = |name: &str, hosts, comment: &str, why: &str| Set {
            name: name.into(),
            key: KeyType::Mac,
            size: Some(HOSTS_MAX as u32),
            timeout: Timeout::Never,
            data: None,
            filled: ElementSource::ByCommits,
            comment: comment.into(),
            why: why.into(),
            elements: elements(hosts),
        };
        vec![
            set(
                HOSTS,
                &probes.hosts,
                "the other hosts' own MAC addresses; the agent keeps it",
                "The MAC addresses of the other hosts, from which delivery probes are accepted.",
            ),
            set(
                RELAYING_HOSTS,
                &probes.relaying,
                "hosts that relay misdirected packets",
                "The MAC addresses of the hosts that relay misdirected packets, including this \
                 one.",
            ),
        ]
    }

    /// Builds the sets of the addresses whose probes reached `place`.
    pub(super) fn probe_sets(&self, place: &str) -> Vec<Set> {
        let [v4, v6] = [
            (PROBE_SETS[0], KeyType::Ipv4),
            (PROBE_SETS[1], KeyType::Ipv6),
        ];
        let there = [(!self.vips4.is_empty(), v4), (!self.vips6.is_empty(), v6)];
        let set = |(name, key): (&str, KeyType)| Set {
            name: name.into(),
            key,
            size: Some(HOSTS_MAX as u32),
            timeout: Timeout::All(PROBE_RETENTION),
            data: None,
            filled: ElementSource::ByPackets,
            comment: format!("whose delivery probes came {place}"),
            why: format!("Hosts whose delivery probes recently came {place}."),
            elements: Vec::new(),
        };
        let wanted = there
            .into_iter()
            .filter(|(there, _)| *there && self.wanted.probes.is_some());
        wanted.map(|(_, of)| set(of)).collect()
    }

    /// Returns the rules that keep probes local if the catch-all service is forwarded by a method
    /// that `forwards` selects. No other service lists the probe port.
    pub(super) fn keep_probes_local(&self, forwards: impl Fn(Forwarding) -> bool) -> Vec<Rule> {
        let Some(Probes { port, .. }) = self.wanted.probes else {
            return Vec::new();
        };
        match self
            .wanted
            .forward_of(&self.rest)
            .is_some_and(|forward| forwards(forward.method))
        {
            true => self.for_probes(
                port,
                "Delivery probes are for this host itself.",
                [accept(), accept()],
            ),
            false => Vec::new(),
        }
    }

    /// Builds a rule that matches probes for each IP version. The match that excludes nearly all
    /// other packets comes first: one word of IPv4 options, or an IPv6 destination options header.
    fn for_probes(&self, port: u16, why: &str, [then4, then6]: [Statement; 2]) -> Vec<Rule> {
        let probes = |(field, is): (RawField, u8), daddr, vips: &str, then| {
            let statements = vec![
                Statement::Compare(Expr::Raw(field), Op::Eq, Value::Raw(vec![is])),
                Statement::Compare(Expr::Field(Field::UdpDport), Op::Eq, Value::Number2(port)),
                Statement::In(Expr::Field(daddr), vips.into()),
                then,
            ];
            rule(why, "", statements)
        };
        let mut rules = Vec::new();
        if !self.vips4.is_empty() {
            rules.push(probes(
                (IP4_FIRST, IP4_WITH_OPTION),
                Field::IpDaddr,
                VIPS4,
                then4,
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(probes(
                (IP6_NEXT, DESTINATION_OPTIONS),
                Field::Ip6Daddr,
                VIPS6,
                then6,
            ));
        }
        rules
    }

    /// Builds the chain that records probes before the input rules of any firewall.
    pub(super) fn probe_trace_chain(&self) -> Option<Chain> {
        let port = self
            .wanted
            .probes
            .as_ref()
            .filter(|probes| probes.traced)?
            .port;
        let keep = [
            (Field::IpSaddr, PROBE_SETS[0]),
            (Field::Ip6Saddr, PROBE_SETS[1]),
        ]
        .map(|(saddr, set)| Statement::Update(set.into(), Expr::Field(saddr)));
        let rules = self.for_probes(port, "Record that a delivery probe got this far.", keep);
        Some(hooked(
            "probes",
            Hook {
                place: HookPoint::Input,
                priority: RAW,
            },
            "delivery probes that come to the input rules",
            "Before the input rules of any firewall, which may drop probes but accept clients.",
            rules,
        ))
    }
}
