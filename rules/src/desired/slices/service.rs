//! Services and the states of their slices, and the map edits that change those states.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::early::{EarlyTakeover, closed_ports_edit};
use super::maps::Handling;
use crate::HostFirewall;
use crate::desired::Route;
use crate::desired::terms::ip::IpTerms;
use crate::model::*;

/// State of a slice on this host, which determines what happens to its packets.
/// docs/internals/protocol.md shows how a slice moves between hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SliceState {
    /// The slice belongs to another host, and its packets are dropped.
    #[default]
    Foreign,
    /// Packets are accepted, and the TCP stack resets unknown connections.
    Own,
    /// Packets are accepted, except TCP segments that neither open a connection nor belong to a
    /// local one. Those are dropped silently, because their connection may be on the slice's
    /// previous owner.
    Shared,
    /// Like `Own`, for a slice in which other hosts still have connections and have listed
    /// them. Non-SYN segments from the clients in
    /// [`DesiredState::remote_connections`](crate::desired::DesiredState::remote_connections) are treated as
    /// in `Shared`. Other unknown connections, such as those of a failed host, get a reset.
    Successor,
    /// Like `Shared`, but packets relayed by the previous owner are also accepted. If a packet
    /// arrives both directly and relayed, the second copy is dropped.
    Taking,
    /// Only packets of local TCP connections are accepted.
    Moving,
    /// Like `Moving`, but packets that may start a new flow are relayed to the host with this MAC
    /// address. ARP requests and neighbour solicitations are still answered locally.
    Relaying(MacAddr),
    /// Only packets of local TCP connections, and packets that another host relays to this host's
    /// own MAC address, are accepted.
    Incoming,
}

impl SliceState {
    /// Whether new flows are accepted without having been relayed by the slice's owner.
    pub(crate) fn accepts(self) -> bool {
        matches!(
            self,
            Self::Own | Self::Shared | Self::Successor | Self::Taking
        )
    }
}

/// Which properties of a client determine its slice.
///
/// Packets that have no client port, or do not have it in every fragment, are hashed by address
/// alone. This applies to ARP, neighbour discovery, echo requests, fragments, and protocols other
/// than TCP and UDP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Affinity {
    /// The client's full address.
    #[default]
    Client,
    /// The client's subnet: the first 24 bits of an IPv4 address, or the first 64 bits of an IPv6
    /// address.
    Network,
    /// The client's full address and its TCP or UDP port.
    ClientPort,
}

/// A subset of the VIP traffic that has its own slices.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Name of the service, consisting of letters, digits and hyphens.
    pub name: String,
    /// Whether the service's TCP connections are tracked, so that they survive when slices move. If
    /// not, the rules do not use conntrack, [`SliceState::Shared`] and [`SliceState::Successor`]
    /// behave like `Own`, and [`SliceState::Moving`] behaves like `Foreign`.
    pub tracked: bool,
    /// Whether the service's TCP connections pass through conntrack but are not preserved. They end
    /// when slices move, and [`SliceState::Relaying`] behaves like `Foreign`.
    pub cut: bool,
    /// Whether the service's datagrams pass through conntrack, which NAT on the VIPs requires. If
    /// not, the rules exempt them from conntrack when any service is tracked, and otherwise do not
    /// use conntrack at all.
    pub datagrams_tracked: bool,
    /// Whether the datagrams also pass through conntrack if the host's firewall uses it.
    pub tracks_for_firewall: bool,
    /// The same for the TCP segments of a service that is not `tracked` because IPVS forwards it.
    pub tracks_ipvs_for_firewall: bool,
    /// Whether datagrams are treated like segments of a connection, so that sessions survive when
    /// slices move. Requires both `datagrams_tracked` and `tracked`.
    pub sessions: bool,
    /// Whether another program, such as kube-proxy, forwards the service. Local clients and guests
    /// are then left to that program, even while this host is not serving.
    pub forwarded: bool,
    /// The ports that the service covers, each only once. If two services list the same port on the
    /// same VIP, the first one wins.
    ///
    /// `None` marks the catch-all service, of which a host has exactly one. It gets everything that
    /// no other service matches, including packets without a port (ARP, neighbour discovery, ICMP
    /// and fragments).
    ///
    /// An empty list matches all traffic for [`vips`](Self::vips). It cannot be combined with
    /// [`Affinity::ClientPort`] or with forwarding.
    pub ports: Option<Vec<(Protocol, PortRange)>>,
    /// Protocols without ports that the service also covers, as IP protocol number and name.
    /// Requires `ports`.
    pub portless: Vec<(u8, &'static str)>,
    /// The VIPs on which the service's ports apply, or empty for all VIPs. Requires `ports`.
    pub vips: Vec<IpAddr>,
    /// Which properties of a client determine its slice.
    pub affinity: Affinity,
    /// State of each slice. Slices that are not listed are foreign.
    pub slices: BTreeMap<u32, SliceState>,
    /// In relay mode, the other hosts that need each slice's packets. `None` in the link modes that
    /// flood. Relay mode applies to all services or to none, and requires
    /// [`DesiredState::probes`](crate::desired::DesiredState::probes).
    pub routes: Option<BTreeMap<u32, Route>>,
    /// The state of early takeover, or `None` if the service has none.
    pub early: Option<EarlyTakeover>,
}

impl Service {
    /// Creates a catch-all service in which all slices are foreign.
    pub fn catch_all(name: &str, tracked: bool) -> Self {
        Self {
            name: name.into(),
            tracked,
            cut: false,
            datagrams_tracked: false,
            tracks_for_firewall: false,
            tracks_ipvs_for_firewall: false,
            sessions: false,
            forwarded: false,
            ports: None,
            portless: Vec::new(),
            vips: Vec::new(),
            affinity: Affinity::default(),
            slices: BTreeMap::new(),
            routes: None,
            early: None,
        }
    }

    /// Returns the state of a slice.
    pub fn state(&self, slice: u32) -> SliceState {
        self.slices.get(&slice).copied().unwrap_or_default()
    }

    /// Returns a copy of the service in which these slices are owned and all others are foreign.
    pub fn owning(&self, slices: impl IntoIterator<Item = u32>) -> Self {
        let slices = slices.into_iter().map(|n| (n, SliceState::Own)).collect();
        Self {
            slices,
            ..self.clone()
        }
    }

    /// Whether the service's datagrams pass through conntrack on a host with this firewall.
    pub fn tracks_datagrams(&self, firewall: HostFirewall) -> bool {
        self.datagrams_tracked || (self.tracks_for_firewall && firewall.uses_conntrack)
    }

    /// Whether the service's TCP segments pass through conntrack on a host with this firewall.
    pub fn tracks_segments(&self, firewall: HostFirewall) -> bool {
        self.tracked || self.cut || (self.tracks_ipvs_for_firewall && firewall.uses_conntrack)
    }

    /// Whether any slice accepts new flows.
    pub fn accepts(&self) -> bool {
        self.slices.values().any(|state| state.accepts())
    }

    /// Whether the rules drop all packets of this slice unconditionally.
    pub fn rejects(&self, slice: u32) -> bool {
        self.handling(slice) == Handling::Drop && !self.is_early(slice)
    }

    /// Whether both services produce the same maps and chains.
    pub(crate) fn has_same_rules(&self, other: &Self) -> bool {
        self.name == other.name
            && self.routes.is_some() == other.routes.is_some()
            && self.early.is_some() == other.early.is_some()
            && self.tracked == other.tracked
            && self.cut == other.cut
            && self.datagrams_tracked == other.datagrams_tracked
            && self.tracks_for_firewall == other.tracks_for_firewall
            && self.tracks_ipvs_for_firewall == other.tracks_ipvs_for_firewall
            && self.sessions == other.sessions
            && self.forwarded == other.forwarded
            && self.affinity == other.affinity
            && self.ports == other.ports
            && self.portless == other.portless
            && self.vips == other.vips
    }

    /// Returns this service's VIPs, given those of the cluster.
    pub fn vips_among<'a>(&'a self, cluster_vips: &'a [IpAddr]) -> &'a [IpAddr] {
        if self.vips.is_empty() {
            cluster_vips
        } else {
            &self.vips
        }
    }

    /// Returns whether this service is configured for one of the cluster's VIPs.
    pub fn uses_vip(&self, vip: IpAddr) -> bool {
        self.vips.is_empty() || self.vips.contains(&vip)
    }

    /// Whether the two services have a VIP in common.
    pub(crate) fn shares_address(&self, other: &Self) -> bool {
        let all = self.vips.is_empty() || other.vips.is_empty();
        all || self.vips.iter().any(|vip| other.vips.contains(vip))
    }

    /// Returns the ports that the service lists. The catch-all service lists none.
    pub fn listed_ports(&self) -> impl Iterator<Item = (Protocol, PortRange)> {
        self.ports.iter().flatten().copied()
    }

    /// Returns the name of the set of the service's IPv4 or IPv6 VIPs, used if it does not cover
    /// all VIPs.
    pub(crate) fn vips_set(&self, version: &IpTerms) -> String {
        self.object_name(version.pick(["addresses4", "addresses6"]))
    }

    /// Name of the map from relayed slices to the MAC addresses of their new owners.
    pub(crate) fn relays_map(&self) -> String {
        self.object_name(RELAYS)
    }

    /// Whether the client's port is hashed, so that packets with and without ports fall into
    /// different slices.
    pub(crate) fn hashes_port(&self) -> bool {
        self.affinity == Affinity::ClientPort
    }

    /// Name of the slow-path chain, which finds the slice of packets to the service's ports that
    /// have options or extension headers.
    pub(crate) fn chain(&self) -> String {
        self.object_name("service")
    }

    /// Name of the chain that finds the slice of ICMP errors about the service's packets.
    pub(crate) fn errors_chain(&self) -> String {
        self.object_name("errors")
    }

    /// Returns the name of this service's object of the given kind, such as the chain for a slice
    /// state.
    pub(crate) fn object_name(&self, kind: &str) -> String {
        if self.name == DEFAULT {
            kind.into()
        } else {
            format!("{kind}_{}", self.name)
        }
    }

    /// Returns a slice's element in the relay map, or `None` if the slice is not being relayed.
    pub(crate) fn relay_element(&self, slice: u32) -> Option<Element> {
        let to = self.relay_target(slice)?;
        Some(Element::with_data(Key::Slice(slice), Data::Mac(to)))
    }
}

/// The service whose objects have no name suffix.
const DEFAULT: &str = "default";
/// Name prefix of the map from relayed slices to their new owners.
pub(crate) const RELAYS: &str = "relays";

/// Splits the name of a per-service object into its kind and the service name.
pub(crate) fn kind_and_service(object: &str) -> (&str, &str) {
    object.split_once('_').unwrap_or((object, DEFAULT))
}

/// Returns the edits to all of a service's maps that are needed to get from `from` to `to`.
pub(crate) fn edits(from: &Service, to: &Service) -> Vec<Edit> {
    let change = ServiceChange::new(from, to);

    let mut edits = vec![
        change.edit(to.settled_map(), Service::settled_element),
        change.edit(to.states_map(), |service, slice| {
            Some(service.state_element(slice))
        }),
        change.edit(to.relays_map(), Service::relay_element),
    ];
    for (index, map) in to.holder_maps().enumerate() {
        edits.push(change.edit(map, |service, slice| service.holder_element(index, slice)));
    }

    if to.early.is_some() {
        edits.push(change.edit(to.early_set(), Service::early_element));
        edits.push(change.edit(to.covered_set(), Service::covered_element));
    }
    if let Some(map) = to.pass_on_map() {
        edits.push(change.edit(map, Service::pass_on_element));
    }
    edits.extend(closed_ports_edit(from, to));
    edits
}

/// The old and the new state of a service.
struct ServiceChange<'a> {
    from: &'a Service,
    to: &'a Service,
    /// The slices that have a state, a route or an early takeover in either. No others can differ.
    slices: BTreeSet<u32>,
}

impl<'a> ServiceChange<'a> {
    fn new(from: &'a Service, to: &'a Service) -> Self {
        let routed = [from, to]
            .into_iter()
            .flat_map(|service| &service.routes)
            .flat_map(BTreeMap::keys);
        let early = [from, to]
            .into_iter()
            .flat_map(|service| &service.early)
            .flat_map(EarlyTakeover::affected_slices);
        let with_state = from.slices.keys().chain(to.slices.keys());

        let slices = with_state.chain(routed).chain(early).copied().collect();
        Self { from, to, slices }
    }

    /// Returns the edit to one map, in which `element` gives the element of a slice.
    fn edit(&self, set: String, element: impl Fn(&Service, u32) -> Option<Element>) -> Edit {
        // The number of slices is part of the map's declaration, so elements do not need it.
        let key = KeyType::Slice { of: 0 };
        let mut edit = Edit {
            set,
            key,
            flush: false,
            out: Vec::new(),
            into: Vec::new(),
        };

        for &slice in &self.slices {
            let old = element(self.from, slice);
            let new = element(self.to, slice);
            if old != new {
                edit.out.extend(old);
                edit.into.extend(new);
            }
        }
        edit
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::desired::slices::maps::Handling;

    const B: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xb]);
    const C: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xc]);

    fn service(tracked: bool, slices: &[(u32, SliceState)]) -> Service {
        Service {
            slices: slices.iter().copied().collect(),
            ..Service::catch_all("default", tracked)
        }
    }

    #[test]
    fn edits_contain_only_differences() {
        use SliceState::*;
        let from = service(
            true,
            &[
                (1, Own),
                (2, Own),
                (3, Relaying(B)),
                (4, Relaying(B)),
                (5, Foreign),
            ],
        );
        let to = service(
            true,
            &[(1, Own), (2, Relaying(B)), (3, Relaying(C)), (4, Moving)],
        );
        let keys =
            |elements: &[Element]| elements.iter().map(|e| e.key.to_nft()).collect::<Vec<_>>();
        let [settled, states, relays] = edits(&from, &to).try_into().unwrap();
        assert_eq!(
            (keys(&settled.out), keys(&settled.into)),
            (vec!["2".into()], vec![])
        );
        assert_eq!(
            (keys(&states.out), keys(&states.into)),
            (vec!["2".into(), "4".into()], vec!["2".into(), "4".into()])
        );
        assert_eq!(
            (keys(&relays.out), keys(&relays.into)),
            (vec!["3".into(), "4".into()], vec!["2".into(), "3".into()])
        );
        assert!(edits(&to, &to).iter().all(Edit::is_empty));
    }

    #[test]
    fn untracked_services_skip_connection_chains() {
        use SliceState::*;
        let service = service(
            false,
            &[(1, Shared), (2, Moving), (3, Taking), (4, Successor)],
        );
        assert_eq!(
            [1, 2, 3, 4].map(|slice| service.handling(slice)),
            [
                Handling::Own,
                Handling::Drop,
                Handling::Taking,
                Handling::Own
            ]
        );
    }

    #[test]
    fn object_names_round_trip_to_service() {
        for name in ["default", "dns", "a-b", "states"] {
            assert_eq!(
                kind_and_service(&Service::catch_all(name, true).states_map()),
                ("states", name)
            );
        }
    }
}
