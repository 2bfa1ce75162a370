//! Fences the addresses that only the active host of a service has.
//!
//! They are ordinary addresses of the active host, so the kernel would go on serving them if the
//! agent hung. These rules make them depend on the lease. A standby has a lease too, so maps that
//! change together with the slices say which of the addresses belong to this host.
//!
//! Those on the service interface are called *floating*. Their packets are counted like a VIP's.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;

use super::ND_ADVERT;
use super::egress::EGRESS_PRIORITY;
use super::priority_tags::drop_stacked_tags_first;
use super::slices::lookup::INGRESS_PRIORITY;
use super::slices::ports::verdicts;
use super::terms::fields::{ARP, ND_TARGET};
use super::{
    DesiredState, FENCE, ND_SOLICIT, Plan, Service, accept, chain, goto, hooked, is, jump, rule,
};
use crate::model::*;

const ACTIVE4: &str = "active4";
const ACTIVE6: &str = "active6";
const ACTIVE_TARGETS6: &str = "active_targets6";
const ARP_CHAIN: &str = "addresses_arp";

/// An address that only the active host of a service may use.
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

impl ServiceAddress {
    /// Name prefix of the chains that count the packets for a service's floating addresses.
    pub(crate) const COUNTING_CHAIN: &str = "floating";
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

    fn counting_chain(&self) -> String {
        self.object_name(ServiceAddress::COUNTING_CHAIN)
    }
}

impl DesiredState {
    /// Whether this host may use the address for as long as its lease is valid.
    pub fn is_active_for(&self, address: &ServiceAddress) -> bool {
        self.services
            .iter()
            .any(|service| service.name == address.service && service.has_its_addresses())
    }

    /// Whether the address is on the service interface.
    pub fn is_floating(&self, address: &ServiceAddress) -> bool {
        address.interface == self.interface
    }

    /// Returns the services' addresses on the service interface.
    pub fn floating_addresses(&self) -> Vec<IpAddr> {
        let floating = self.addresses.iter().filter(|it| self.is_floating(it));
        floating.map(|entry| entry.address).collect()
    }

    /// Returns the addresses that clients use on the service interface: the VIPs, followed by the
    /// floating addresses.
    pub fn client_addresses(&self) -> Vec<IpAddr> {
        [self.vips.clone(), self.floating_addresses()].concat()
    }

    /// Changes the name of the service interface, also for the floating addresses.
    pub fn rename_interface(&mut self, name: &str) {
        for entry in &mut self.addresses {
            if entry.interface == self.interface {
                entry.interface = name.into();
            }
        }
        self.interface = name.into();
    }

    /// Returns an address's element in the maps, given the state of its service. The active host
    /// checks its lease, and the others drop the packet.
    fn address_verdict(&self, entry: &ServiceAddress, service: Option<&Service>) -> Verdict {
        match service.filter(|service| service.has_its_addresses()) {
            Some(service) if self.is_floating(entry) => Verdict::Jump(service.counting_chain()),
            Some(_) => Verdict::Jump(FENCE.into()),
            None => Verdict::Drop,
        }
    }
}

/// Returns the edits to the maps that go with a change of one service's slices.
pub(super) fn edits(wanted: &DesiredState, from: &Service, to: &Service) -> Vec<Edit> {
    if from.has_its_addresses() == to.has_its_addresses() {
        return Vec::new();
    }

    let old_maps = maps_of_service(wanted, from);
    let new_maps = maps_of_service(wanted, to);
    let edits = old_maps.into_iter().zip(new_maps).map(|(old, new)| Edit {
        set: new.name,
        key: new.key,
        flush: false,
        out: old.elements,
        into: new.elements,
    });
    edits.collect()
}

/// Builds the maps with the addresses of only one service.
fn maps_of_service(wanted: &DesiredState, service: &Service) -> Vec<Set> {
    let own = wanted
        .addresses
        .iter()
        .filter(|entry| entry.service == service.name);
    maps(own.map(|entry| (entry.address, wanted.address_verdict(entry, Some(service)))))
}

/// Builds the maps from these addresses to their verdicts. Empty maps are left out.
fn maps(addresses: impl Iterator<Item = (IpAddr, Verdict)>) -> Vec<Set> {
    let mut v4 = Vec::new();
    let mut v6 = Vec::new();
    let mut targets = Vec::new();
    for (address, verdict) in addresses {
        match address {
            IpAddr::V4(address) => v4.push((Key::Ipv4(address), verdict)),
            IpAddr::V6(address) => {
                v6.push((Key::Ipv6(address), verdict.clone()));
                targets.push((Key::Raw(address.octets().to_vec()), verdict));
            }
        }
    }

    let maps = [
        map(ACTIVE4, KeyType::Ipv4, v4, "The services' IPv4 addresses."),
        map(ACTIVE6, KeyType::Ipv6, v6, "The services' IPv6 addresses."),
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

fn map(name: &str, key: KeyType, entries: Vec<(Key, Verdict)>, why: &str) -> Set {
    let comment = "addresses of services: the active host checks its lease, a standby drops";
    verdicts(name, key, (comment, why), entries)
}

impl Plan<'_> {
    pub(super) fn service_address_maps(&self) -> Vec<Set> {
        let wanted = self.wanted;
        maps(wanted.addresses.iter().map(|entry| {
            let service = wanted.services.iter().find(|it| it.name == entry.service);
            (entry.address, wanted.address_verdict(entry, service))
        }))
    }

    /// Builds a chain for each service that has floating addresses.
    fn counting_chains(&self) -> Vec<Chain> {
        let wanted = self.wanted;
        let has_floating = |service: &&Service| {
            let mut entries = wanted.addresses.iter();
            entries.any(|entry| entry.service == service.name && wanted.is_floating(entry))
        };

        let services = wanted.services.iter().filter(has_floating);
        services.map(counting_chain).collect()
    }

    /// Builds the ingress and egress chains of the service interface and of each existing interface
    /// with such an address, and an ARP chain for IPv4. Linux accepts a local address on any
    /// interface, so each interface gets the rules for all addresses.
    pub(super) fn service_address_chains(&self) -> Vec<Chain> {
        let addresses = &self.wanted.addresses;
        if addresses.is_empty() {
            return Vec::new();
        }

        let mut chains = self.counting_chains();
        let mut incoming = vec![drop_stacked_tags_first()];
        let mut requests = Vec::new();
        let mut outgoing = Vec::new();
        if addresses.iter().any(|entry| entry.address.is_ipv4()) {
            chains.push(self.service_address_arp_chain());
            let [packets, arp] = ipv4_ingress_rules();
            incoming.push(packets);
            requests.push(arp);
            outgoing.push(ipv4_egress_rule());
        }
        if addresses.iter().any(|entry| entry.address.is_ipv6()) {
            let [packets, solicitations] = ipv6_ingress_rules();
            incoming.push(packets);
            requests.push(solicitations);
            outgoing.extend(ipv6_egress_rules());
        }

        let existing = addresses
            .iter()
            .filter(|entry| entry.index.is_some())
            .map(|entry| &entry.interface);
        let interfaces: BTreeSet<_> = existing.chain([&self.wanted.interface]).collect();
        let has_floating = !self.wanted.floating_addresses().is_empty();
        for interface in interfaces {
            // A standby's agent learns of its neighbours from their requests for a floating address.
            // The egress chain drops any reply.
            let mut incoming = incoming.clone();
            if !has_floating || *interface != self.wanted.interface {
                incoming.extend(requests.clone());
            }

            chains.push(hooked(
                &chain_name("in", interface),
                HookPoint::Ingress(interface.clone()).with_priority(INGRESS_PRIORITY - 1),
                "only the active host accepts a service's addresses",
                "Incoming frames for the services' addresses.",
                incoming,
            ));
            chains.push(hooked(
                &chain_name("out", interface),
                HookPoint::Egress(interface.clone()).with_priority(EGRESS_PRIORITY + 1),
                "only the active host advertises a service's addresses",
                "Neighbours learn from requests too, so a former active host could draw the \
                 traffic back.",
                outgoing.clone(),
            ));
        }
        chains
    }

    fn service_address_arp_chain(&self) -> Chain {
        let mut rules = Vec::new();
        for entry in &self.wanted.addresses {
            let IpAddr::V4(address) = entry.address else {
                continue;
            };
            let why =
                "Gratuitous ARP gets no reply, and tells a standby where the address has moved.";
            let statements = vec![
                is(Field::ArpSaddrIp, Value::Ipv4(address)),
                is(Field::ArpDaddrIp, Value::Ipv4(address)),
                accept(),
            ];
            rules.push(rule(why, "", statements));
        }
        rules.push(rule(
            "ARP for an address.",
            "",
            vec![look_up(Field::ArpDaddrIp, ACTIVE4)],
        ));

        chain(
            ARP_CHAIN,
            "only the active host answers ARP for a service's addresses",
            "Incoming ARP.",
            rules,
        )
    }
}

/// Builds the chain that checks the lease between two counters, which
/// [`Netfilter::packet_counts`](crate::netlink::Netfilter::packet_counts) reads.
fn counting_chain(service: &Service) -> Chain {
    let address_resolution = [
        is(Expr::Protocol, ARP),
        is(Field::Icmpv6Type, ND_SOLICIT),
        is(Field::Icmpv6Type, ND_ADVERT),
    ];

    let mut rules = Vec::new();
    for matching in address_resolution {
        let why = "Address resolution is not client traffic.";
        rules.push(rule(why, "", vec![matching, goto(FENCE)]));
    }
    rules.extend([
        rule("All packets.", "", vec![Statement::Counter, jump(FENCE)]),
        rule("The accepted ones.", "", vec![Statement::Counter]),
    ]);

    chain(
        &service.counting_chain(),
        "counts the packets for a service's addresses, and checks the lease",
        "Frames for the addresses that this host has on the service interface.",
        rules,
    )
}

fn ipv4_ingress_rules() -> [Rule; 2] {
    [
        rule(
            "IPv4 packets for an address.",
            "",
            vec![look_up(Field::IpDaddr, ACTIVE4)],
        ),
        rule(
            "ARP for any address.",
            "",
            vec![is(Expr::Protocol, ARP), goto(ARP_CHAIN)],
        ),
    ]
}

fn ipv4_egress_rule() -> Rule {
    rule(
        "ARP from an address.",
        "",
        vec![look_up(Field::ArpSaddrIp, ACTIVE4)],
    )
}

fn ipv6_ingress_rules() -> [Rule; 2] {
    [
        rule(
            "IPv6 packets for an address.",
            "",
            vec![look_up(Field::Ip6Daddr, ACTIVE6)],
        ),
        rule(
            "Neighbour solicitations for an address.",
            "",
            vec![
                is(Field::Icmpv6Type, ND_SOLICIT),
                look_up(ND_TARGET, ACTIVE_TARGETS6),
            ],
        ),
    ]
}

fn ipv6_egress_rules() -> [Rule; 2] {
    [
        rule(
            "Neighbour solicitations from an address.",
            "",
            vec![
                is(Field::Icmpv6Type, ND_SOLICIT),
                look_up(Field::Ip6Saddr, ACTIVE6),
            ],
        ),
        rule(
            "Neighbour advertisements for an address.",
            "",
            vec![
                is(Field::Icmpv6Type, ND_ADVERT),
                look_up(ND_TARGET, ACTIVE_TARGETS6),
            ],
        ),
    ]
}

fn look_up(address: impl Into<Expr>, map: &str) -> Statement {
    Statement::Vmap(address.into(), map.into())
}

/// An interface name may have characters that nft does not accept in a chain name, but it never has
/// a slash.
fn chain_name(direction: &str, interface: &str) -> String {
    let mut name = format!("addresses_{direction}_");
    for c in interface.chars() {
        if c.is_ascii_alphanumeric() || "._-".contains(c) {
            name.push(c);
        } else {
            name += &format!("/{:02x}", u32::from(c));
        }
    }
    name
}
