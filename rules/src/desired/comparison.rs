//! Rules that record in which slices clients are served, and in which they try, for the comparison
//! of hosts. They decide nothing about a packet.
//!
//! The key of a record is the slice plus an offset for the port, so no client address is stored.
//! `add` only reads an element that exists, so CPUs write to a set once per slice and retention,
//! however many packets there are.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use super::local::guests::is_internal;
use super::local::hairpin::LOOPBACK;
use super::slices::lookup::INGRESS_PRIORITY;
use super::slices::ports::{BOTH_PORTS, DESTINATION, IP4_FRAGMENT, has, verdicts};
use super::terms::fields::*;
use super::terms::ip::{IpTerms, TCP, UDP, V4, V6};
use super::terms::quick::{has_syn_or_rst, is_syn, value};
use super::{Plan, Service, accept, chain, hooked, is, is_in, is_not, join, rule};
use crate::Affinity;
use crate::model::*;

/// Set in table inet of the slices in which a client was served.
pub(crate) const SERVED: &str = "served";
/// Set in table netdev of the slices in which a client has tried.
pub(crate) const TRIED: &str = "tried";
const REPLY_PORTS: &str = "reply_ports";

/// How long a slice stays in these sets.
pub const SIGHTING_RETENTION: Duration = Duration::from_secs(6);
/// The size is fixed, because a set that packets fill can only be resized with its table.
pub(crate) const SIGHTING_CAPACITY: u32 = 65_536;
/// The lowest bits of a key are the slice, and the others the index of the port.
const SLICE_BITS: u32 = 16;

/// After source NAT (100), which gives the replies of containers and real servers the VIP.
const AFTER_SNAT: i32 = 200;
/// So many UDP ports get a rule ahead of the map, whose lookup would add half to their cost.
const FAST_UDP_PORTS: usize = 4;
const SOURCE_PORT: Expr = Expr::Masked32(BOTH_PORTS, 0xffff_0000);

/// A port of a service, for one protocol and one IP version.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ComparedPort {
    /// The name of one of [`DesiredState::services`](super::DesiredState::services).
    pub service: String,
    /// TCP requires a service that is [tracked](Service::tracked).
    pub protocol: Protocol,
    /// The port number.
    pub number: u16,
    /// Whether its clients use IPv6, as opposed to IPv4.
    pub is_ipv6: bool,
}

/// Splits a key into the index of a compared port and a slice.
pub(crate) fn port_and_slice(key: u32) -> (usize, u32) {
    ((key >> SLICE_BITS) as usize, key % (1 << SLICE_BITS))
}

/// A compared port, with what its rules need to know.
struct Target<'a> {
    port: &'a ComparedPort,
    service: &'a Service,
    version: IpTerms,
    key_offset: u32,
}

impl Plan<'_> {
    pub(super) fn served_sets(&self) -> Vec<Set> {
        if self.wanted.compared.is_empty() {
            return Vec::new();
        }

        let entries = self.targets_by_number().into_keys().map(|number| {
            let key = Key::Raw((u32::from(number) << 16).to_be_bytes().to_vec());
            (key, Verdict::Goto(served_chain_name(number)))
        });
        let about = (
            "source ports of compared replies, in hexadecimal",
            "The chain for the replies from each port on which hosts are compared.",
        );

        vec![
            sighting_set(SERVED, "slices in which a client was recently served"),
            verdicts(
                REPLY_PORTS,
                KeyType::Raw(BOTH_PORTS),
                about,
                entries.collect(),
            ),
        ]
    }

    pub(super) fn tried_set(&self) -> Option<Set> {
        let is_needed = !self.wanted.compared.is_empty();
        is_needed.then(|| sighting_set(TRIED, "slices in which a client has recently tried"))
    }

    /// Builds the chain that sees all outgoing packets, and one chain for each port number.
    pub(super) fn served_chains(&self) -> Vec<Chain> {
        if self.wanted.compared.is_empty() {
            return Vec::new();
        }

        let mut rules = self.skip_replies_to_guests();
        for target in self.fast_targets() {
            let is_port = is(Field::ThSport, Value::Number2(target.port.number));
            let matching = join(self.prefilter_from_vip(&target.version), [is_port]);
            rules.push(self.udp_reply_rule(&target, matching));
        }
        rules.extend(self.skip_counted_connections());
        for version in self.versions() {
            let by_port = Statement::Vmap(SOURCE_PORT, REPLY_PORTS.into());
            let statements = join(self.prefilter_from_vip(&version), [by_port]);
            rules.push(rule("Find the chain for the source port.", "", statements));
        }

        let mut chains = vec![hooked(
            "served",
            HookPoint::Postrouting.with_priority(AFTER_SNAT),
            "records the slices in which clients are served",
            "Replies that are about to leave. The hosts compare what this records.",
            rules,
        )];

        for (number, targets) in self.targets_by_number() {
            chains.push(chain(
                &served_chain_name(number),
                "records the slices of one port's replies",
                "Replies from this port.",
                self.served_rules(&targets),
            ));
        }
        chains
    }

    /// Like a health check, a container that polls a VIP would be served in ever new slices if the
    /// client's port is hashed, and always by its own host.
    fn skip_replies_to_guests(&self) -> Vec<Rule> {
        let hashes_ports = self
            .targets()
            .any(|target| target.service.affinity == Affinity::ClientPort);
        if !hashes_ports || self.wanted.internal_interfaces.is_empty() {
            return Vec::new();
        }

        let rules = self.versions().map(|version| {
            let to_guest = [is_internal(Expr::OutputName), accept()];
            rule(
                "A guest of this host is no evidence that clients reach it.",
                "",
                join(self.prefilter_from_vip(&version), to_guest),
            )
        });
        rules.collect()
    }

    /// Returns no rules without a TCP port, because they would turn on conntrack.
    fn skip_counted_connections(&self) -> Vec<Rule> {
        if self
            .targets()
            .all(|target| target.port.protocol == Protocol::Udp)
        {
            return Vec::new();
        }

        let rules = self.versions().map(|version| {
            let is_counted = Statement::HasLabel(Label::Counted);
            rule(
                "A connection counts only once, or old ones would hide that new ones fail.",
                "",
                join(self.prefilter_from_vip(&version), [is_counted, accept()]),
            )
        });
        rules.collect()
    }

    fn served_rules(&self, targets: &[Target<'_>]) -> Vec<Rule> {
        let (udp, tcp): (Vec<_>, Vec<_>) = targets
            .iter()
            .partition(|target| target.port.protocol == Protocol::Udp);

        let udp = udp.into_iter();
        let mut rules: Vec<Rule> = udp.map(|it| self.udp_reply_rule(it, Vec::new())).collect();
        for target in tcp {
            let (matching, client) = self.match_reply(target);
            rules.push(rule(
                "The handshake is not complete.",
                "",
                join(matching.clone(), [has_syn_or_rst(), accept()]),
            ));

            let actions = [
                Statement::SetLabel(Label::Counted),
                self.record(SERVED, target, client),
            ];
            let why = "The first segment after the handshake.";
            rules.push(rule(why, "", join(matching, actions)));
        }
        rules
    }

    fn udp_reply_rule(&self, target: &Target<'_>, mut statements: Vec<Statement>) -> Rule {
        let (mut matching, client) = self.match_reply(target);
        // The pre-filter for a single IPv4 VIP compares all of it.
        matching.retain(|statement| !statements.contains(statement));

        statements.extend(matching);
        statements.extend([self.record(SERVED, target, client), accept()]);
        rule("A UDP reply.", "", statements)
    }

    /// Returns the matches for a target's replies, and the fields that hold their client.
    fn match_reply(&self, target: &Target<'_>) -> (Vec<Statement>, Client) {
        let (mut matching, client) = self.match_source(target);

        // Health checks would be served in ever new slices. With other affinities they fill one or
        // two, which is not worth a match for every reply.
        if target.service.affinity == Affinity::ClientPort {
            matching.push(is_not(Expr::OutputName, Value::Name(LOOPBACK.into())));
        }
        (matching, client)
    }

    fn match_source(&self, target: &Target<'_>) -> (Vec<Statement>, Client) {
        let Target {
            port,
            service,
            version,
            ..
        } = target;
        let vips = Vec::from_iter(self.vips_of(service, version));
        let number = port.protocol.number();

        let is_from_vip = match vips[..] {
            // These forms are the fastest. They leave out the IP version, because a packet of the
            // other one would have to have the VIP in the same place.
            [IpAddr::V4(vip)] => {
                let matching = vec![has(IP4_SADDR, &vip.octets()), has(IP4_PROTOCOL, &[number])];
                return (matching, RAW_DESTINATION4);
            }
            [IpAddr::V6(vip)] => {
                let matching = vec![has(IP6_NEXT, &[number]), has(IP6_SADDR, &vip.octets())];
                return (matching, RAW_DESTINATION6);
            }
            _ if service.vips.is_empty() => version.match_from_vip(),
            _ => is_in(version.saddr, service.vips_set(version)),
        };

        let protocol = match port.protocol {
            Protocol::Tcp => TCP,
            Protocol::Udp => UDP,
        };
        let matching = vec![is_from_vip, is(Expr::L4Proto, protocol)];
        (matching, version.destination)
    }

    /// Builds the chain that records attempts. It exists only while ports are watched, because it
    /// adds to the cost of dropping other hosts' packets.
    ///
    /// Its rules have no verdict, lookup or `meta` expression. Adding any of those makes Linux 6.1
    /// validate all rules, and clients could then cause a stall.
    pub(super) fn attempts_chain(&self) -> Option<Chain> {
        let mut rules = Vec::new();
        for target in self.targets() {
            if self.wanted.watched.contains(target.port) {
                let vips = self.vips_of(target.service, &target.version);
                rules.extend(vips.into_iter().map(|vip| self.attempt_rule(&target, vip)));
            }
        }
        if rules.is_empty() {
            return None;
        }

        let hook = HookPoint::Ingress(self.wanted.interface.clone());
        Some(hooked(
            "attempts",
            hook.with_priority(INGRESS_PRIORITY - 1),
            "records the slices in which clients try, while a host serves few",
            "Before the slice lookup, to see the attempts in other hosts' slices too.",
            rules,
        ))
    }

    fn attempt_rule(&self, target: &Target<'_>, vip: IpAddr) -> Rule {
        let ComparedPort {
            protocol, number, ..
        } = *target.port;

        let mut statements = vec![is(DESTINATION, value(number.into()))];
        let client = match vip {
            IpAddr::V4(vip) => {
                statements.extend([
                    has(IP4_FIRST, &[IP4_PLAIN]),
                    has(IP4_PROTOCOL, &[protocol.number()]),
                    has(IP4_DADDR, &vip.octets()),
                    is(IP4_FRAGMENT, Value::Zero4),
                ]);
                PLAIN4
            }
            IpAddr::V6(vip) => {
                statements.extend([
                    V6.match_header(),
                    has(IP6_NEXT, &[protocol.number()]),
                    has(IP6_DADDR, &vip.octets()),
                ]);
                RAW_SOURCE6
            }
        };
        if protocol == Protocol::Tcp {
            statements.push(is_syn());
        }

        statements.push(self.record(TRIED, target, client));
        rule("A SYN or a datagram for a watched port.", "", statements)
    }

    fn record(&self, set: &str, target: &Target<'_>, client: Client) -> Statement {
        let key = Expr::Jhash {
            of: client.with_port(target.service.affinity),
            modulus: self.wanted.slices,
            seed: self.wanted.seed,
            offset: target.key_offset,
        };
        Statement::Add(set.into(), key)
    }

    /// Returns the compared ports, except for those that have no service or no VIP.
    fn targets(&self) -> impl Iterator<Item = Target<'_>> {
        let indexed = (0..).zip(&self.wanted.compared);
        let targets = indexed.filter_map(|(index, port): (u32, _)| {
            let mut services = self.services_with_ports();
            Some(Target {
                port,
                service: services.find(|service| service.name == port.service)?,
                version: if port.is_ipv6 { V6 } else { V4 },
                key_offset: index << SLICE_BITS,
            })
        });
        targets.filter(|target| !self.vips_of(target.service, &target.version).is_empty())
    }

    fn fast_targets(&self) -> impl Iterator<Item = Target<'_>> {
        let udp = self
            .targets()
            .filter(|target| target.port.protocol == Protocol::Udp);
        udp.take(FAST_UDP_PORTS)
    }

    /// Returns the other targets.
    fn targets_by_number(&self) -> BTreeMap<u16, Vec<Target<'_>>> {
        let fast: Vec<_> = self.fast_targets().map(|target| target.port).collect();

        let mut by_number: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for target in self.targets().filter(|target| !fast.contains(&target.port)) {
            by_number
                .entry(target.port.number)
                .or_default()
                .push(target);
        }
        by_number
    }
}

fn served_chain_name(port: u16) -> String {
    format!("served-{port}")
}

fn sighting_set(name: &str, comment: &str) -> Set {
    Set {
        name: name.into(),
        key: KeyType::Slice { of: u32::MAX },
        size: Some(SIGHTING_CAPACITY),
        timeout: Timeout::All(SIGHTING_RETENTION),
        data: None,
        filled: ElementSource::ByPackets,
        comment: comment.into(),
        why: format!("The {comment}. Each compared port adds its own offset."),
        elements: Vec::new(),
    }
}
