//! Fences the addresses that a service has on other interfaces.
//!
//! They are ordinary addresses of the active host, so the kernel would go on serving them if the
//! agent hung. These rules make them depend on the lease. A standby has a lease too, so maps that
//! change together with the slices say which of the addresses belong to this host.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use super::egress::EGRESS_PRIORITY;
use super::fields::{ARP, ND_TARGET};
use super::lookup::INGRESS_PRIORITY;
use super::sets::capacity_for;
use super::{
    DesiredState, FENCE, ND_SOLICIT, Plan, Service, accept, chain, goto, hooked,
    other_interfaces::ND_ADVERT, rule,
};
use crate::model::*;

const ACTIVE4: &str = "active4";
const ACTIVE6: &str = "active6";
const ACTIVE_TARGETS6: &str = "active_targets6";
const ARP_CHAIN: &str = "addresses_arp";

/// An address on another interface than the service interface, which only the active host of a
/// service may use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceAddress {
    /// Name of the service.
    pub service: String,
    /// The address, which no other entry has.
    pub address: IpAddr,
    /// The prefix length of its subnet.
    pub prefix_length: u8,
    /// Name of the interface.
    pub interface: String,
    /// Index of the interface, or `None` if it does not exist and therefore cannot have chains.
    pub index: Option<u32>,
}

impl fmt::Display for ServiceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}/{} on {}",
            self.address, self.prefix_length, self.interface
        )
    }
}

impl Service {
    /// One slice decides, because several hosts still own slices when a reload has just changed the
    /// service's mode.
    fn has_its_addresses(&self) -> bool {
        self.state(0).accepts()
    }
}

impl DesiredState {
    /// Whether this host may use the address for as long as its lease is valid.
    pub fn is_active_for(&self, address: &ServiceAddress) -> bool {
        self.services
            .iter()
            .any(|service| service.name == address.service && service.has_its_addresses())
    }
}

/// Returns the edits to the maps that go with a change of one service's slices.
pub(super) fn edits(wanted: &DesiredState, from: &Service, to: &Service) -> Vec<Edit> {
    if from.has_its_addresses() == to.has_its_addresses() {
        return Vec::new();
    }
    let [old, new] = [from, to].map(|service| {
        let own = wanted
            .addresses
            .iter()
            .filter(|it| it.service == service.name);
        maps(own.map(|it| (it.address, service.has_its_addresses())))
    });
    let edit = |(old, new): (Set, Set)| Edit {
        set: new.name,
        key: new.key,
        flush: false,
        out: old.elements,
        into: new.elements,
    };
    old.into_iter().zip(new).map(edit).collect()
}

/// Builds the maps for these addresses, each of which comes with whether this host is active for
/// it.
fn maps(addresses: impl Iterator<Item = (IpAddr, bool)>) -> Vec<Set> {
    let (mut v4, mut v6, mut targets) = (Vec::new(), Vec::new(), Vec::new());
    for (address, is_active) in addresses {
        let verdict = if is_active {
            Verdict::Jump(FENCE.into())
        } else {
            Verdict::Drop
        };
        let element = |key| Element {
            key,
            timeout: None,
            data: Some(Data::Verdict(verdict.clone())),
        };
        match address {
            IpAddr::V4(address) => v4.push(element(Key::Ipv4(address))),
            IpAddr::V6(address) => {
                v6.push(element(Key::Ipv6(address)));
                targets.push(element(Key::Raw(address.octets().to_vec())));
            }
        }
    }
    let map = |name: &str, key, elements: Vec<Element>, why: &str| Set {
        name: name.into(),
        key,
        size: Some(capacity_for(elements.len())),
        timeout: Timeout::Never,
        data: Some(DataType::Verdict),
        filled: ElementSource::ByCommits,
        comment: "addresses on other interfaces: the active host checks its lease, a standby drops"
            .into(),
        why: why.into(),
        elements,
    };
    let maps = [
        map(
            ACTIVE4,
            KeyType::Ipv4,
            v4,
            "The services' IPv4 addresses on other interfaces.",
        ),
        map(
            ACTIVE6,
            KeyType::Ipv6,
            v6,
            "The services' IPv6 addresses on other interfaces.",
        ),
        map(
            ACTIVE_TARGETS6,
            KeyType::Raw(ND_TARGET),
            targets,
            "The same as raw bytes, for neighbour discovery.",
        ),
    ];
    maps.into_iter()
        .filter(|map| !map.elements.is_empty())
        .collect()
}

impl Plan<'_> {
    pub(super) fn service_address_maps(&self) -> Vec<Set> {
        maps(
            self.wanted
                .addresses
                .iter()
                .map(|it| (it.address, self.wanted.is_active_for(it))),
        )
    }

    /// Linux accepts a local address on any interface, so each interface gets the rules for all
    /// addresses.
    pub(super) fn service_address_chains(&self) -> Vec<Chain> {
        let addresses = &self.wanted.addresses;
        if addresses.is_empty() {
            return Vec::new();
        }
        let (mut chains, mut incoming, mut outgoing) = (Vec::new(), Vec::new(), Vec::new());
        let look_up = |field, map: &str| Statement::Vmap(Expr::Field(field), map.into());
        if addresses.iter().any(|it| it.address.is_ipv4()) {
            chains.push(self.service_address_arp_chain());
            incoming.extend([
                rule(
                    "IPv4 packets for an address.",
                    "",
                    vec![look_up(Field::IpDaddr, ACTIVE4)],
                ),
                rule(
                    "ARP for any address.",
                    "",
                    vec![
                        Statement::Compare(Expr::Protocol, Op::Eq, ARP),
                        goto(ARP_CHAIN),
                    ],
                ),
            ]);
            outgoing.push(rule(
                "ARP from an address.",
                "",
                vec![look_up(Field::ArpSaddrIp, ACTIVE4)],
            ));
        }
        if addresses.iter().any(|it| it.address.is_ipv6()) {
            let is = |kind| Statement::Compare(Expr::Field(Field::Icmpv6Type), Op::Eq, kind);
            let target = || Statement::Vmap(Expr::Raw(ND_TARGET), ACTIVE_TARGETS6.into());
            incoming.extend([
                rule(
                    "IPv6 packets for an address.",
                    "",
                    vec![look_up(Field::Ip6Daddr, ACTIVE6)],
                ),
                rule(
                    "Neighbour solicitations for an address.",
                    "",
                    vec![is(ND_SOLICIT), target()],
                ),
            ]);
            outgoing.extend([
                rule(
                    "Neighbour solicitations from an address.",
                    "",
                    vec![is(ND_SOLICIT), look_up(Field::Ip6Saddr, ACTIVE6)],
                ),
                rule(
                    "Neighbour advertisements for an address.",
                    "",
                    vec![is(ND_ADVERT), target()],
                ),
            ]);
        }
        let existing = addresses
            .iter()
            .filter(|it| it.index.is_some())
            .map(|it| &it.interface);
        for interface in existing
            .chain([&self.wanted.interface])
            .collect::<BTreeSet<_>>()
        {
            chains.push(hooked(
                &chain_name("in", interface),
                Hook {
                    place: HookPoint::Ingress(interface.clone()),
                    priority: INGRESS_PRIORITY - 1,
                },
                "only the active host accepts a service's addresses",
                "Incoming frames for the services' addresses on other interfaces.",
                incoming.clone(),
            ));
            chains.push(hooked(
                &chain_name("out", interface),
                Hook {
                    place: HookPoint::Egress(interface.clone()),
                    priority: EGRESS_PRIORITY + 1,
                },
                "only the active host advertises a service's addresses",
                "Neighbours learn from requests too, so a former active host could draw the \
                 traffic back.",
                outgoing.clone(),
            ));
        }
        chains
    }

    fn service_address_arp_chain(&self) -> Chain {
        let announcement = |entry: &ServiceAddress| {
            let IpAddr::V4(address) = entry.address else {
                return None;
            };
            let is = |field| Statement::Compare(Expr::Field(field), Op::Eq, Value::Ipv4(address));
            let why =
                "Gratuitous ARP gets no reply, and tells a standby where the address has moved.";
            Some(rule(
                why,
                "",
                vec![is(Field::ArpSaddrIp), is(Field::ArpDaddrIp), accept()],
            ))
        };
        let mut rules: Vec<Rule> = self
            .wanted
            .addresses
            .iter()
            .filter_map(announcement)
            .collect();
        rules.push(rule(
            "ARP for an address.",
            "",
            vec![Statement::Vmap(
                Expr::Field(Field::ArpDaddrIp),
                ACTIVE4.into(),
            )],
        ));
        chain(
            ARP_CHAIN,
            "only the active host answers ARP for a service's addresses",
            "Incoming ARP.",
            rules,
        )
    }
}

/// An interface name may have characters that nft does not accept in a chain name, but it never has
/// a slash.
fn chain_name(direction: &str, interface: &str) -> String {
    let escape = |c: char| {
        if c.is_ascii_alphanumeric() || "._-".contains(c) {
            c.to_string()
        } else {
            format!("/{:02x}", u32::from(c))
        }
    };
    format!(
        "addresses_{direction}_{}",
        interface.chars().map(escape).collect::<String>()
    )
}
