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

use super::director::direct::LOCAL;
use super::terms::fields::{DESTINATION_OPTIONS, IP4_FIRST, IP6_NEXT};
use super::terms::ip::IpTerms;
use super::tracking::RAW;
use super::{
    DELIVERED, DesiredState, Forwarding, Plan, RELAYING_HOSTS, accept, goto, hooked, is, is_in,
    rule,
};
use crate::model::*;

/// Sets of the source addresses of received probes. They exist in both tables.
pub(crate) const PROBE_SETS: [&str; 2] = ["probed4", "probed6"];
/// How long an address stays in these sets. This is longer than a host's probe interval in a
/// cluster of any size.
pub(crate) const PROBE_RETENTION: Duration = Duration::from_mins(1);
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
    let keys = hosts.iter().take(HOSTS_MAX).copied().map(Key::Mac);
    keys.map(Element::plain).collect()
}

fn host_set(name: &str, hosts: &BTreeSet<MacAddr>, comment: &str, why: &str) -> Set {
    Set {
        name: name.into(),
        key: KeyType::Mac,
        size: Some(HOSTS_MAX as u32),
        timeout: Timeout::Never,
        data: None,
        filled: ElementSource::ByCommits,
        comment: comment.into(),
        why: why.into(),
        elements: elements(hosts),
    }
}

/// Returns the edits that update the sets of hosts.
pub(super) fn edits(from: &DesiredState, to: &DesiredState) -> Vec<Edit> {
    let Some((from, to)) = from.probes.as_ref().zip(to.probes.as_ref()) else {
        return Vec::new();
    };
    vec![
        edit(HOSTS, &from.hosts, &to.hosts),
        edit(RELAYING_HOSTS, &from.relaying, &to.relaying),
    ]
}

fn edit(set: &str, from: &BTreeSet<MacAddr>, to: &BTreeSet<MacAddr>) -> Edit {
    Edit {
        set: set.into(),
        key: KeyType::Mac,
        flush: false,
        out: elements(&(from - to)),
        into: elements(&(to - from)),
    }
}

impl Plan<'_> {
    /// Returns the rules for probes at the start of the slow path.
    pub(super) fn probe_rules(&self, version: &IpTerms) -> Vec<Rule> {
        let mut rules = self.relay_test_rules(version);
        rules.extend(self.accept_probes_rule(version));
        rules
    }

    fn accept_probes_rule(&self, version: &IpTerms) -> Option<Rule> {
        let port = self.wanted.probes.as_ref()?.port;
        // Probes must not be forwarded to the real servers of a service that covers their port.
        let delivery_chain = if self.uses(Forwarding::Direct) {
            LOCAL
        } else {
            DELIVERED
        };

        Some(rule(
            "Accept delivery probes from other hosts in any slice. They test whether VIP traffic \
             reaches this host.",
            "delivery probes of other hosts",
            vec![
                version.match_protocol(),
                is(Field::UdpDport, Value::Number2(port)),
                is_in(Field::EtherSaddr, HOSTS),
                Statement::limit(PER_SECOND),
                record_sender(version),
                goto(delivery_chain),
            ],
        ))
    }

    /// Builds the sets of the hosts' MAC addresses.
    pub(super) fn host_sets(&self) -> Vec<Set> {
        let Some(probes) = &self.wanted.probes else {
            return Vec::new();
        };

        vec![
            host_set(
                HOSTS,
                &probes.hosts,
                "MAC addresses of the other hosts",
                "The MAC addresses of the other hosts, from which delivery probes are accepted.",
            ),
            host_set(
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
        if self.wanted.probes.is_none() {
            return Vec::new();
        }

        let sets = self.versions().map(|version| Set {
            name: version.pick(PROBE_SETS).into(),
            key: version.address_key,
            size: Some(HOSTS_MAX as u32),
            timeout: Timeout::All(PROBE_RETENTION),
            data: None,
            filled: ElementSource::ByPackets,
            comment: format!("hosts whose delivery probes have reached {place}"),
            why: format!("Hosts whose delivery probes have recently reached {place}."),
            elements: Vec::new(),
        });
        sets.collect()
    }

    /// Returns the rules that keep probes local if the catch-all service is forwarded by a method
    /// that `forwards` selects. No other service lists the probe port.
    pub(super) fn keep_probes_local(&self, forwards: impl Fn(Forwarding) -> bool) -> Vec<Rule> {
        let Some(Probes { port, .. }) = self.wanted.probes else {
            return Vec::new();
        };
        let catch_all = self.wanted.forward_of(&self.catch_all);
        if !catch_all.is_some_and(|forward| forwards(forward.method)) {
            return Vec::new();
        }

        let why = "Delivery probes are for this host itself.";
        self.for_probes(port, why, |_| accept())
    }

    /// Builds a rule that matches probes for each IP version. The match that excludes nearly all
    /// other packets comes first: one word of IPv4 options, or an IPv6 destination options header.
    pub(super) fn for_probes(
        &self,
        port: u16,
        why: &str,
        action: fn(&IpTerms) -> Statement,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for version in self.versions() {
            let has_option = if version.is_v4 {
                is(IP4_FIRST, Value::Raw(vec![IP4_WITH_OPTION]))
            } else {
                is(IP6_NEXT, Value::Raw(vec![DESTINATION_OPTIONS]))
            };
            let statements = vec![
                has_option,
                is(Field::UdpDport, Value::Number2(port)),
                version.match_vip(),
                action(&version),
            ];
            rules.push(rule(why, "", statements));
        }
        rules
    }

    /// Builds the chain that records probes before the input rules of any firewall.
    pub(super) fn probe_trace_chain(&self) -> Option<Chain> {
        let probes = self.wanted.probes.as_ref()?;
        if !probes.traced {
            return None;
        }

        let why = "Record that a delivery probe got this far.";
        let rules = self.for_probes(probes.port, why, record_sender);
        Some(hooked(
            "probes",
            HookPoint::Input.with_priority(RAW),
            "records the delivery probes that reach the input rules",
            "Before the input rules of any firewall, which may drop probes but accept clients.",
            rules,
        ))
    }
}

fn record_sender(version: &IpTerms) -> Statement {
    Statement::Update(version.pick(PROBE_SETS).into(), Expr::Field(version.saddr))
}
