//! Generates a host's rules from its desired state.
//!
//! This is the only module that knows why each rule exists. It is a pure function: the same
//! [`DesiredState`] always yields the same [`Ruleset`], and nothing is read from the machine.
//!
//! docs/internals/ruleset.md explains the result. Read its constraints before you change a rule or
//! rename a set: they concern the cost per packet, validation by Linux 6.1, saved rulesets, and
//! upgrades, which update the tables of another release in place.

mod comparison;
mod director;
mod dns_notify;
mod egress;
mod forwarding_guard;
mod host_firewall;
pub(crate) mod lease;
pub(crate) mod local;
mod mask_mark;
mod multicast;
mod nameservers;
mod other_interfaces;
mod own_traffic;
mod priority_tags;
mod probes;
mod ranges;
mod relay;
pub(crate) mod reset_guard;
mod reverse_path;
mod routed;
mod service_addresses;
mod slices;
mod subnet_arp;
mod terms;
mod tracking;
mod unlisted_datagrams;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

pub use self::comparison::{ComparedPort, SIGHTING_RETENTION};
pub(crate) use self::comparison::{SERVED, SIGHTING_CAPACITY, TRIED, port_and_slice};
pub use self::director::direct::ForwardedConnection;
pub(crate) use self::director::direct::{
    CLOSING, CONNECTIONS, connection, connection_key, timeout_of,
};
pub use self::director::forward::{
    FORWARD_SLOTS, Forward, Forwarding, RealServer, ServerLocation, ServerTraffic,
};
use self::director::gateway;
pub use self::director::gateway::{Gateway, gateway_mac};
pub use self::director::peer_directors::director_source_mac;
pub use self::director::persistent::Persistence;
pub use self::dns_notify::{NOTIFY_BURST, NOTIFY_RATE};
pub use self::forwarding_guard::{ForwardingGuard, GuardedInterface};
pub use self::host_firewall::{Filtering, HostFirewall};
pub use self::lease::{Lease, Token};
pub use self::local::clients::{CHECKS_GROUP, LOCAL_PRIORITY};
pub use self::local::guests::placeholder_network;
pub use self::local::single_writer::ALIVE_PORT;
pub use self::mask_mark::WILL_BE_MASKED;
pub use self::multicast::{joined_group, macvlan_mac};
pub use self::other_interfaces::MAX_INTERNAL_INTERFACES;
pub use self::probes::Probes;
pub(crate) use self::probes::{HOSTS, PROBE_RETENTION, PROBE_SETS};
pub(crate) use self::relay::chains::FOREIGN;
pub(crate) use self::relay::maps::HOLDERS;
pub use self::relay::maps::Route;
pub(crate) use self::relay::misdirected::{MISDIRECTED, MISDIRECTED_RETENTION, RELAYING_HOSTS};
pub use self::relay::probe::{TEST_CLIENT4, TEST_CLIENT6};
pub(crate) use self::reverse_path::REVERSE_PATH;
pub(crate) use self::routed::TRANSIT;
pub use self::service_addresses::ServiceAddress;
pub use self::slices::early::EarlyTakeover;
pub(crate) use self::slices::early::PASS_ON;
pub(crate) use self::slices::lookup::INGRESS_PRIORITY;
pub(crate) use self::slices::lookup_rules::FAST;
use self::slices::lookup_rules::{FastLookup, SlowLookup, Source, drop_unmapped_slice};
pub(crate) use self::slices::maps::{CHAINS, SETTLED, STATES};
use self::slices::remote_connections;
pub use self::slices::remote_connections::MAX_REMOTE_CONNECTIONS;
pub(crate) use self::slices::remote_connections::{REMOTE_CONNECTIONS4, REMOTE_CONNECTIONS6};
use self::slices::service;
pub use self::slices::service::{Affinity, Service, SliceState};
pub(crate) use self::slices::service::{RELAYS, kind_and_service};
pub(crate) use self::terms::ip::{
    CONNECTIONS4, CONNECTIONS6, INHERITED4, INHERITED6, MORE_CONNECTIONS4, MORE_CONNECTIONS6,
    former_name,
};
pub use self::terms::sets::RELAYED_RETENTION;
use crate::model::*;

/// Set of the times at which packets are accepted.
pub const LEASE: &str = "lease";
/// Chain that accepts packets while the lease is valid.
pub const LEASED: &str = "leased";
/// Chain that every outgoing frame traverses.
pub(crate) const EGRESS: &str = "egress";

/// Chain that returns while the lease is valid, and otherwise drops the packet.
const FENCE: &str = "fence";
/// Chain that delivers accepted packets to the host.
pub(crate) const DELIVERED: &str = "delivered";
/// Chains for slices in the other slice states.
const SHARED: &str = "shared";
const SUCCESSOR: &str = "heir";
const TAKING: &str = "taking";
const MOVING: &str = "moving";
const RELAYING: &str = "relaying";
const INCOMING: &str = "incoming";

const VIPS4: &str = "vips4";
const VIPS4_RAW: &str = "vips4_raw";
const VIPS6: &str = "vips6";
const TARGETS6: &str = "targets6";
const ICMP_ERRORS: &str = "icmp_errors";
const ND_ANNOUNCING: &str = "nd_announcing";
const PORTS: &str = "ports";
const WITH_PORTS: &str = "with_ports";
const ARRIVED_EARLY: &str = "came_early";
const ARRIVED_FLOODED: &str = "came_flooded";
const ARRIVED_RELAYED: &str = "came_relayed";

/// Packet type of frames sent to the interface's own MAC address (linux/if_packet.h).
const PACKET_HOST: Value = Value::Named(0, "host");
/// Packet type of frames sent to another unicast address, such as the cluster MAC.
const PACKET_OTHER: Value = Value::Named(3, "other");
const IPPROTO_ICMPV6: Value = Value::Named(58, "ipv6-icmp");
const ND_SOLICIT: Value = Value::Named(135, "nd-neighbor-solicit");
const ND_ADVERT: Value = Value::Named(136, "nd-neighbor-advert");
/// ICMPv6 types below 128 are errors, and the rest are informational (RFC 4443, 2.1). Type 128 is
/// the echo request.
const FIRST_ICMPV6_INFORMATIONAL: Value = Value::Named(128, "echo-request");

/// Desired state of a host's kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredState {
    /// Name of the tables. This is [`TABLE`], except that each additional agent on a host has its
    /// own name.
    pub table: &'static str,
    /// The service interface, on which frames for the VIPs arrive.
    pub interface: String,
    /// The service interface's own MAC address, used as the source of outgoing frames.
    pub interface_mac: MacAddr,
    /// Indexes of the interfaces to which rules send frames.
    pub indexes: Indexes,
    /// The macvlan interface that holds the VIPs.
    pub macvlan: String,
    /// Whether the macvlan interface also gets a source MAC masking chain. If so, it must exist,
    /// like the service interface. Otherwise its frames get the mark [`WILL_BE_MASKED`].
    pub second_mask: bool,
    /// The MAC address that neighbours send to. If it is a multicast address, the macvlan interface
    /// has a different one ([`macvlan_mac`]).
    pub cluster_mac: MacAddr,
    /// The VIPs. Order and duplicates do not matter.
    pub vips: Vec<IpAddr>,
    /// Prefix lengths of the VIPs whose subnets get a route through the service interface.
    pub prefixes: BTreeMap<IpAddr, u8>,
    /// Whether clients use the VIPs as their router. If so, packets for other destinations are also
    /// assigned to a slice by client.
    pub router: bool,
    /// Number of slices of the client hash space.
    pub slices: u32,
    /// Seed of the hash.
    pub seed: u32,
    /// The services and the states of their slices.
    pub services: Vec<Service>,
    /// The VIPs and UDP ports whose DNS NOTIFY messages every host accepts, in any slice. Only their
    /// queries are subject to [`Service::early`].
    pub nameservers: BTreeSet<SocketAddr>,
    /// The addresses that only a service's active host has.
    pub addresses: Vec<ServiceAddress>,
    /// Services that are forwarded to real servers. All others are served locally.
    pub forwards: Vec<Forward>,
    /// Number of TCP connections per IP version whose real server can be stored, for direct routing
    /// ([`Forwarding::Direct`]).
    pub connections: u32,
    /// Whether the connection maps have the names of release 0.11.0. They keep those, and with them
    /// their connections, until the tables are removed.
    pub has_former_maps: bool,
    /// The interfaces from which only the cluster's own flows are forwarded.
    pub forwarding_guard: ForwardingGuard,
    /// Gateway for replies from real servers that see the client's address.
    pub gateway: Option<Gateway>,
    /// Whether other hosts use this host as a real server for the clients in their slices
    /// ([`ServerLocation::Director`]). Ignored unless a service uses [`Forwarding::Direct`].
    pub serves_directors: bool,
    /// Addresses of the fake clients that the agent uses to probe real servers. Replies to them are
    /// dropped on this host.
    pub test_clients: BTreeSet<IpAddr>,
    /// Addresses and TCP ports of clients whose connections are on other hosts, so that
    /// [`SliceState::Successor`] does not reset them. There must be at most
    /// [`MAX_REMOTE_CONNECTIONS`] per IP version, or the kernel rejects the whole transaction.
    /// Entries are ignored if their IP version has no VIP, or if no service is tracked.
    pub remote_connections: BTreeSet<(IpAddr, u16)>,
    /// Whether slices were moving a moment ago. The chain after conntrack normally exists only
    /// while slices are moving, and this keeps it in place for packets that are still on their way
    /// to it.
    pub just_moved: bool,
    /// Names of internal interfaces, which lead only to this host's own containers and similar.
    /// Clients on them are served like this host's own programs.
    pub internal_interfaces: BTreeSet<String>,
    /// Whether other software has DNAT chains, as a container runtime does
    /// for published ports. The rules that deal with it would otherwise activate NAT and
    /// conntrack for every packet.
    pub has_local_dnat: bool,
    /// What the rules of other software do, which must apply to the VIPs too.
    pub host_firewall: HostFirewall,
    /// In relay mode, whether the network ignores MAC addresses, and would return a relayed packet
    /// to this host.
    pub is_network_routed: bool,
    /// Whether to count the packets for an IPv4 VIP whose source is routed through another
    /// interface. That costs a route lookup for each packet.
    pub counts_reverse_path_failures: bool,
    /// This host's gossip address and port, which are exempt from connection tracking.
    pub gossip: Option<SocketAddr>,
    /// The delivery probes from other hosts to let through, or `None` if there are no probes.
    pub probes: Option<Probes>,
    /// The ports for which the rules record the slices in which a client was served.
    pub compared: Vec<ComparedPort>,
    /// Those of them for which they also record the slices in which a client has tried.
    pub watched: BTreeSet<ComparedPort>,
    /// Time for which packets are accepted or relayed. `None` means that none are.
    pub lease: Option<Lease>,
    /// Maximum lease duration. The kernel keeps each renewal for this long, and leases are divided
    /// into quanta of at most a sixteenth of it.
    pub longest_lease: Duration,
    /// Secret that identifies a frame from this host as a lease renewal.
    pub token: Token,
}

/// Interface indexes, which are known only on the host itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Indexes {
    /// The service interface.
    pub interface: u32,
    /// The macvlan interface that holds the VIPs, if the service interface is a bridge or a VLAN on
    /// one.
    pub macvlan_on_bridge: Option<u32>,
    /// The macvlan interface that holds the VIPs.
    pub macvlan: u32,
}

impl DesiredState {
    /// Whether any slice of a service with connection tracking is moving.
    pub fn moves_connections(&self) -> bool {
        let tracked = self.services.iter().filter(|service| service.tracked);
        let mut states = tracked.flat_map(|service| service.slices.values());
        states.any(|state| !matches!(state, SliceState::Own | SliceState::Foreign))
    }

    fn service_with_same_rules(&self, other: &Service) -> Option<&Service> {
        self.services
            .iter()
            .find(|service| service.has_same_rules(other))
    }
}

/// Generates the rules for a desired state.
pub fn ruleset(wanted: &DesiredState) -> Ruleset {
    let plan = Plan::new(wanted);
    let mut tables = vec![Table {
        family: Family::Netdev,
        name: wanted.table.into(),
        comment: "onemac: slice lookup, lease and cluster MAC; see docs/internals/ruleset.md"
            .into(),
        sets: plan.sets(),
        chains: plan.chains(),
    }];
    tables.push(plan.with_reset_tags(plan.inet_table()));
    tables.extend(plan.arp_table());
    tables.extend(plan.admission_tables());

    for table in &mut tables {
        ranges::intervals::convert(table);
    }
    Ruleset { tables }
}

/// Returns the set edits needed to get from `from` to `to`. The first group updates the connections
/// on other hosts, the probing hosts, and the lease if `to` has one. Each further group updates the
/// slices of one service.
///
/// If a service exists in only one of the states, its name is returned as the error, because
/// different services need different tables.
pub(crate) fn edits(from: &DesiredState, to: &DesiredState) -> Result<Vec<Vec<Edit>>, String> {
    for old in &from.services {
        if to.service_with_same_rules(old).is_none() {
            return Err(old.name.clone());
        }
    }

    let mut common: Vec<Edit> = remote_connections::edits(from, to).collect();
    common.extend(probes::edits(from, to));
    if to.lease.is_some() {
        common.push(lease::edit(to.lease, to.longest_lease));
    }

    let mut edits = vec![common];
    for new in &to.services {
        let Some(old) = from.service_with_same_rules(new) else {
            return Err(new.name.clone());
        };
        if old.slices != new.slices || old.routes != new.routes || old.early != new.early {
            let mut group = service::edits(old, new);
            group.extend(gateway::edit(to, old, new));
            group.extend(service_addresses::edits(to, old, new));
            edits.push(group);
        }
    }

    for group in &mut edits {
        group.retain(|edit| !edit.is_empty());
    }
    Ok(edits)
}

/// Returns the temporary inet chains to add or remove to get from `from` to `to`. They exist only
/// while needed, because each chain adds a cost to every packet on the host.
pub(crate) fn chain_edits(from: &DesiredState, to: &DesiredState) -> Vec<ChainEdit> {
    let old = Plan::new(from).temporary_chains();
    let new = Plan::new(to).temporary_chains();

    let mut edits = Vec::new();
    for pair in old.into_iter().zip(new) {
        match pair {
            (None, Some(new)) => edits.push(ChainEdit::Add(new)),
            (Some(old), None) => edits.push(ChainEdit::Remove(old.name)),
            _ => {}
        }
    }
    edits
}

/// Returns the edits that replace the chain for the watched ports.
pub(crate) fn watch_edits(from: &DesiredState, to: &DesiredState) -> Vec<ChainEdit> {
    let old = Plan::new(from).attempts_chain();
    let new = Plan::new(to).attempts_chain();

    let removal = old.map(|chain| ChainEdit::Remove(chain.name));
    removal.into_iter().chain(new.map(ChainEdit::Add)).collect()
}

/// A [`DesiredState`] with its VIPs split by IP version.
struct Plan<'a> {
    wanted: &'a DesiredState,
    vips4: BTreeSet<Ipv4Addr>,
    vips6: BTreeSet<Ipv6Addr>,
    /// Whether any service uses connection tracking.
    tracked: bool,
    /// The catch-all service, which handles packets that match no other service.
    catch_all: Service,
    /// Whether ranges of ports stay ranges, instead of getting an element for each port.
    has_large_ranges: bool,
}

impl<'a> Plan<'a> {
    fn new(wanted: &'a DesiredState) -> Self {
        let tracked = wanted.services.iter().any(|s| s.tracked);
        let catch_all = wanted.services.iter().find(|s| s.ports.is_none());
        // Without a catch-all service, packets that match no service are treated as foreign.
        let catch_all = catch_all
            .cloned()
            .unwrap_or_else(|| Service::catch_all("default", false));

        let mut plan = Self {
            wanted,
            vips4: BTreeSet::new(),
            vips6: BTreeSet::new(),
            tracked,
            catch_all,
            has_large_ranges: ranges::has_large_ranges(&wanted.services),
        };
        for vip in &wanted.vips {
            match vip {
                IpAddr::V4(v4) => plan.vips4.insert(*v4),
                IpAddr::V6(v6) => plan.vips6.insert(*v6),
            };
        }
        plan
    }

    fn chains(&self) -> Vec<Chain> {
        let mut chains = vec![self.ingress()];
        if !self.vips4.is_empty() {
            chains.extend(self.vip4());
            chains.extend(self.arp_request_chains());
        }
        if !self.vips6.is_empty() {
            chains.extend(self.vip6());
        }

        chains.extend(self.notify_chains());
        chains.extend(self.unreachable_chains());
        chains.extend(self.routed());
        chains.extend(self.address_chains());
        chains.extend(self.port_chains());
        chains.extend(self.services());
        chains.extend(self.relay_lookup_chains());
        chains.extend(self.early_lookup_chains());

        chains.extend(self.slice_states());
        chains.extend(self.relay_chains());
        chains.extend(self.misdirected_chains());
        chains.extend(self.gateway_chains());
        chains.extend(self.reentered());
        chains.extend(self.hairpin_chains());

        chains.push(self.egress());
        chains.extend(self.mask());
        chains.extend(self.service_address_chains());
        chains.extend(self.attempts_chain());
        chains
    }

    fn temporary_chains(&self) -> [Option<Chain>; 3] {
        [
            self.probe_trace_chain(),
            self.connections(),
            self.reverse_path_chain(),
        ]
    }

    /// Returns all services, including the catch-all service.
    fn all(&self) -> impl Iterator<Item = &Service> {
        self.services_with_ports().chain([&self.catch_all])
    }

    /// Returns the services that are limited to specific ports.
    fn services_with_ports(&self) -> impl Iterator<Item = &Service> {
        self.wanted
            .services
            .iter()
            .filter(|service| service.ports.is_some())
    }

    /// Builds the expression that hashes a client to its slice.
    fn slice_of(&self, client: HashInput) -> Expr {
        Expr::Jhash {
            of: client,
            modulus: self.wanted.slices,
            seed: self.wanted.seed,
            offset: 0,
        }
    }
}

fn chain(name: &str, comment: &str, why: &str, rules: Vec<Rule>) -> Chain {
    Chain {
        name: name.into(),
        hook: None,
        comment: comment.into(),
        why: why.into(),
        rules,
    }
}

fn hooked(name: &str, hook: Hook, comment: &str, why: &str, rules: Vec<Rule>) -> Chain {
    Chain {
        hook: Some(hook),
        ..chain(name, comment, why, rules)
    }
}

/// Builds a rule. `why` is only printed, while `comment` is stored in the kernel unless it is
/// empty.
fn rule(why: &str, comment: &str, statements: Vec<Statement>) -> Rule {
    let comment = (!comment.is_empty()).then(|| comment.to_owned());
    Rule {
        why: why.into(),
        comment,
        statements,
    }
}

/// Puts the statements in `first`, such as an optional pre-filter, in front of those in `rest`.
fn join(
    first: impl IntoIterator<Item = Statement>,
    rest: impl IntoIterator<Item = Statement>,
) -> Vec<Statement> {
    first.into_iter().chain(rest).collect()
}

fn is(left: impl Into<Expr>, right: Value) -> Statement {
    Statement::Compare(left.into(), Op::Eq, right)
}

fn is_not(left: impl Into<Expr>, right: Value) -> Statement {
    Statement::Compare(left.into(), Op::Ne, right)
}

fn is_in(key: impl Into<Expr>, set: impl Into<String>) -> Statement {
    Statement::In(key.into(), set.into())
}

fn accept() -> Statement {
    Statement::Verdict(Verdict::Accept)
}

fn drop() -> Statement {
    Statement::Verdict(Verdict::Drop)
}

fn goto(chain: &str) -> Statement {
    Statement::Verdict(Verdict::Goto(chain.into()))
}

fn jump(chain: &str) -> Statement {
    Statement::Verdict(Verdict::Jump(chain.into()))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn wanted() -> DesiredState {
        DesiredState {
            table: TABLE,
            interface: "eth0".into(),
            interface_mac: MacAddr([2, 0, 0, 0, 0, 1]),
            indexes: Default::default(),
            prefixes: Default::default(),
            macvlan: "onemac0".into(),
            second_mask: false,
            has_former_maps: false,
            forwarding_guard: Default::default(),
            cluster_mac: MacAddr([2, 0xbf, 192, 0, 2, 53]),
            vips: vec!["192.0.2.53".parse().unwrap()],
            router: false,
            slices: 16,
            seed: 7,
            services: vec![Service::catch_all("default", true).owning([1, 2])],
            nameservers: BTreeSet::new(),
            addresses: Vec::new(),
            forwards: Vec::new(),
            connections: 0,
            gateway: None,
            serves_directors: false,
            test_clients: BTreeSet::new(),
            remote_connections: BTreeSet::new(),
            just_moved: false,
            compared: Vec::new(),
            watched: Default::default(),
            has_local_dnat: false,
            host_firewall: Default::default(),
            is_network_routed: false,
            counts_reverse_path_failures: false,
            internal_interfaces: BTreeSet::new(),
            gossip: None,
            probes: Some(Probes {
                port: 7946,
                hosts: [MacAddr([2, 0, 0, 0, 0, 2])].into(),
                traced: true,
                ..Probes::default()
            }),
            lease: None,
            longest_lease: Duration::from_millis(800),
            token: Token::default(),
        }
    }

    #[test]
    fn ignores_vip_order_and_duplicates() {
        let vips = |text: &str| text.split(' ').map(|a| a.parse().unwrap()).collect();
        let one = DesiredState {
            vips: vips("192.0.2.2 2001:db8::1 192.0.2.1"),
            ..wanted()
        };
        let other = DesiredState {
            vips: vips("192.0.2.1 192.0.2.2 192.0.2.1 2001:db8::1"),
            ..wanted()
        };
        assert_eq!(ruleset(&one), ruleset(&other));
    }

    #[test]
    fn comments_fit_nft_length_limit() {
        let vips = vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let rules = ruleset(&DesiredState { vips, ..wanted() });
        for table in &rules.tables {
            let comments = std::iter::once(&table.comment)
                .chain(table.sets.iter().map(|s| &s.comment))
                .chain(table.chains.iter().map(|c| &c.comment))
                .chain(
                    table
                        .chains
                        .iter()
                        .flat_map(|c| &c.rules)
                        .filter_map(|r| r.comment.as_ref()),
                );
            for comment in comments {
                assert!(comment.len() < 128 && !comment.contains('"'), "{comment}");
            }
        }
    }

    #[test]
    fn all_referenced_sets_and_chains_exist() {
        for vips in ["", "192.0.2.1", "2001:db8::1", "192.0.2.1 2001:db8::1"] {
            for tracked in [true, false] {
                for routes in [None, Some(BTreeMap::new())] {
                    let vips = vips
                        .split_whitespace()
                        .map(|a| a.parse().unwrap())
                        .collect();
                    let services = vec![Service {
                        routes,
                        ..Service::catch_all("default", tracked)
                    }];
                    let rules = ruleset(&DesiredState {
                        vips,
                        services,
                        ..wanted()
                    });
                    rules.tables.iter().for_each(names_exist);
                }
            }
        }
    }

    fn names_exist(table: &Table) {
        let verdicts = table
            .sets
            .iter()
            .flat_map(|s| &s.elements)
            .filter_map(|e| match &e.data {
                Some(Data::Verdict(verdict)) => Some(Statement::Verdict(verdict.clone())),
                _ => None,
            });
        let rules = table
            .chains
            .iter()
            .flat_map(|c| &c.rules)
            .flat_map(|r| r.statements.clone());
        for statement in verdicts.chain(rules) {
            assert!(
                statement.set().is_none_or(|set| table.set(set).is_some()),
                "no set for {statement:?}"
            );
            if let Statement::Verdict(verdict) = &statement {
                let there = verdict
                    .chain()
                    .is_none_or(|chain| table.chain(chain).is_some());
                assert!(there, "no chain for {verdict:?}");
            }
        }
    }

    /// Probes must not make it more expensive to reject a client's packet.
    #[test]
    fn delivery_probes_do_not_change_the_fast_path() {
        let vips: Vec<IpAddr> = vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()];
        let ingress = |probes| {
            let rules = ruleset(&DesiredState {
                probes,
                vips: vips.clone(),
                ..wanted()
            });
            rules.tables[0].chain("ingress").unwrap().rules.clone()
        };
        assert_eq!(ingress(None), ingress(wanted().probes));
    }

    /// The kernel loads conntrack as soon as any rule uses it.
    #[test]
    fn untracked_services_do_not_use_conntrack() {
        let services = vec![Service::catch_all("default", false)];
        let rules = ruleset(&DesiredState {
            services,
            ..wanted()
        });
        let families: Vec<Family> = rules.tables.iter().map(|t| t.family).collect();
        assert_eq!(families, [Family::Netdev, Family::Inet, Family::Arp]);
        let chains = rules.tables.iter().flat_map(|t| &t.chains);
        let statements: Vec<&Statement> = chains
            .flat_map(|c| &c.rules)
            .flat_map(|r| &r.statements)
            .collect();
        let uses_conntrack =
            |s: &&Statement| matches!(s, Statement::CtEstablished | Statement::Assured);
        assert!(!statements.iter().any(uses_conntrack), "{statements:#?}");
        // The only frames exempted from the host's own connection tracking are those that another
        // bridge forwards.
        assert_eq!(
            statements
                .iter()
                .filter(|s| ***s == Statement::NoTrack)
                .count(),
            1
        );
    }
}
