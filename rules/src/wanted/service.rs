//! States of slices, and their elements in the map of slices.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use super::{HEIR, INCOMING, LEASED, MOVING, RELAYING, SHARED, TAKING};
use crate::model::*;

/// State of a slice on this host, which decides about its packets. docs/internals/handover.md shows a slice's way from host to host.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SliceState {
    /// Another host's: dropped.
    #[default]
    Foreign,
    /// Accepted; the stack resets unknown connections.
    Own,
    /// Accepted, but TCP that neither opens a connection nor belongs to one here is dropped in silence: it
    /// may live on the host that had the slice before.
    Shared,
    /// As own, for a slice whose owner has died while another host still has connections of it: TCP segments of the
    /// clients in [`Wanted::elsewhere`](super::Wanted::elsewhere) that open nothing are treated as in shared. All
    /// other clients of the dead host get a reset.
    Heir,
    /// As shared; besides, packets that the former owner relays are accepted, and of each packet that comes
    /// both by itself and relayed the second is dropped.
    Taking,
    /// Only packets of a TCP connection here are accepted.
    Moving,
    /// As moving; packets that may be new are relayed to the host with this MAC address. Questions for the address
    /// (ARP, neighbour solicitations) are answered here.
    Relaying(MacAddr),
    /// Only packets to this host's own MAC address, which another host relays, and packets of a TCP connection here are
    /// accepted.
    Incoming,
}

/// Properties of a client that decide about its slice. Packets without a client's port, or without it in every
/// fragment, go by the address alone: ARP, neighbour discovery, echo requests, fragments, protocols other than TCP and
/// UDP.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Affinity {
    /// Its whole address.
    #[default]
    Client,
    /// Its network: the first 24 bits of an IPv4 address, the first 64 of an IPv6 address.
    Network,
    /// Its whole address and its TCP or UDP port.
    ClientPort,
}

/// A part of the traffic for the shared addresses, with slices of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its name; letters, digits and hyphens.
    pub name: String,
    /// Whether its TCP connections are followed, so that they survive when slices move. Without that the rules do not
    /// use conntrack, and [`SliceState::Shared`] and [`SliceState::Heir`] are as own, [`SliceState::Moving`] as
    /// foreign.
    pub tracked: bool,
    /// Whether conntrack sees its TCP connections although they are not followed: they end when slices move,
    /// and [`SliceState::Relaying`] is as foreign.
    pub cut: bool,
    /// Whether conntrack sees its datagrams, for NAT on the shared addresses. Without that the rules exclude them from
    /// conntrack where connections of any service are followed, and else do not mention conntrack.
    pub datagrams_tracked: bool,
    /// Whether its datagrams are treated as segments of connections, so that sessions survive when slices move. They must be
    /// tracked, and the service too.
    pub sessions: bool,
    /// The ports that it takes; `None` is everything that no other service takes, and with it packets without a port:
    /// ARP, neighbour discovery, ICMP, fragments. Exactly one service of a host has `None`. A port that two services
    /// name for one address is the first one's. `Some` without a port is everything for [`vips`](Self::vips); not with
    /// [`Affinity::ClientPort`], nor forwarded.
    pub ports: Option<Vec<(Protocol, u16)>>,
    /// Protocols without ports that it takes too, as numbers in IP headers and by name. Only with ports.
    pub portless: Vec<(u8, &'static str)>,
    /// Shared addresses on which it takes its ports; empty: all. Only with ports.
    pub vips: Vec<IpAddr>,
    /// Properties of a client that decide about its slice.
    pub affinity: Affinity,
    /// State of each slice; a missing one is foreign.
    pub slices: BTreeMap<u32, SliceState>,
}

impl Service {
    /// A service that takes all packets for the shared addresses, with all slices foreign.
    pub fn everything(name: &str, tracked: bool) -> Self {
        let (affinity, slices) = (Affinity::default(), BTreeMap::new());
        let (ports, portless, vips) = (None, Vec::new(), Vec::new());
        let (datagrams_tracked, sessions) = (false, false);
        Self {
            name: name.into(),
            tracked,
            cut: false,
            datagrams_tracked,
            sessions,
            ports,
            portless,
            vips,
            affinity,
            slices,
        }
    }

    /// State of a slice.
    pub fn state(&self, slice: u32) -> SliceState {
        self.slices.get(&slice).copied().unwrap_or_default()
    }

    /// The same service with these slices as own and all others foreign.
    pub fn owning(&self, slices: impl IntoIterator<Item = u32>) -> Self {
        let slices = slices.into_iter().map(|n| (n, SliceState::Own)).collect();
        Self { slices, ..self.clone() }
    }

    /// Whether new packets of any slice are accepted.
    pub fn accepts(&self) -> bool {
        use SliceState::*;
        self.slices.values().any(|state| matches!(state, Own | Shared | Heir | Taking))
    }

    /// Whether the rules drop all packets of this slice, without another test.
    pub fn rejects(&self, slice: u32) -> bool {
        self.slice_element(slice).data == Some(Data::Verdict(Verdict::Drop))
    }

    /// Whether both have the same maps and chains.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let rules = |service: &Self| {
            (service.tracked, service.cut, service.datagrams_tracked, service.sessions, service.affinity)
        };
        let takes = |service: &Self| (service.ports.clone(), service.portless.clone(), service.vips.clone());
        self.name == other.name && rules(self) == rules(other) && takes(self) == takes(other)
    }

    /// Whether there is a shared address that both are for.
    pub(super) fn shares_address(&self, other: &Self) -> bool {
        let all = self.vips.is_empty() || other.vips.is_empty();
        all || self.vips.iter().any(|vip| other.vips.contains(vip))
    }

    /// Its ports, as elements of a set.
    pub(super) fn port_keys(&self) -> impl Iterator<Item = Key> {
        self.ports.iter().flatten().map(|(protocol, port)| Key::ProtocolPort(*protocol, *port))
    }

    /// Name of the set of its IPv4 or IPv6 addresses, if it is not for all.
    pub(super) fn vips_set(&self, is_ip4: bool) -> String {
        self.own(if is_ip4 { "addresses4" } else { "addresses6" })
    }

    /// Name of the map from every slice to the verdict on its packets.
    pub(crate) fn slices_map(&self) -> String {
        self.own(SLICES)
    }

    /// Name of the map from relayed slices to the MAC addresses of their new owners.
    pub(crate) fn relays_map(&self) -> String {
        self.own(RELAYS)
    }

    /// Whether packets with ports have other slices than those without.
    pub(crate) fn goes_by_port(&self) -> bool {
        self.affinity == Affinity::ClientPort
    }

    /// Name of the chain that finds the slice of packets that have a port of the service and are not plain.
    pub(crate) fn chain(&self) -> String {
        self.own("service")
    }

    /// The same for errors about packets from there.
    pub(crate) fn errors_chain(&self) -> String {
        self.own("errors")
    }

    /// The service's own object of that kind, such as the chain of a slice state.
    pub(super) fn own(&self, what: &str) -> String {
        if self.name == DEFAULT { what.into() } else { format!("{what}_{}", self.name) }
    }

    /// The element of the map of slices for one slice.
    pub(crate) fn slice_element(&self, slice: u32) -> Element {
        let goto = |chain: &str| Verdict::Goto(self.own(chain));
        let verdict = match (self.state(slice), self.tracked) {
            (SliceState::Foreign, _) | (SliceState::Moving, false) => Verdict::Drop,
            (SliceState::Relaying(_), _) if self.cut => Verdict::Drop,
            (SliceState::Own, _) | (SliceState::Shared | SliceState::Heir, false) => goto(LEASED),
            (SliceState::Shared, true) => goto(SHARED),
            (SliceState::Heir, true) => goto(HEIR),
            (SliceState::Taking, _) => goto(TAKING),
            (SliceState::Moving, true) => goto(MOVING),
            (SliceState::Relaying(_), _) => goto(RELAYING),
            (SliceState::Incoming, _) => goto(INCOMING),
        };
        Element { key: Key::Slice(slice), timeout: None, data: Some(Data::Verdict(verdict)) }
    }

    /// The element of the map of relays for one slice, if it is relayed.
    pub(crate) fn relay_element(&self, slice: u32) -> Option<Element> {
        match self.state(slice) {
            SliceState::Relaying(to) => {
                Some(Element { key: Key::Slice(slice), timeout: None, data: Some(Data::Mac(to)) })
            }
            _ => None,
        }
    }

    /// The slice state that a verdict of the map of slices stands for; the chain is empty if it is no chain.
    pub(crate) fn state_of(chain: &str, relay: Option<MacAddr>) -> SliceState {
        match kind_and_service(chain).0 {
            LEASED => SliceState::Own,
            SHARED => SliceState::Shared,
            HEIR => SliceState::Heir,
            TAKING => SliceState::Taking,
            MOVING => SliceState::Moving,
            INCOMING => SliceState::Incoming,
            RELAYING => relay.map_or(SliceState::Foreign, SliceState::Relaying),
            _ => SliceState::Foreign,
        }
    }
}

/// The service whose objects have the plain names.
const DEFAULT: &str = "default";
/// Kind of the map from every slice to the verdict on its packets.
pub(crate) const SLICES: &str = "slices";
/// Kind of the map from relayed slices to their new owners.
pub(crate) const RELAYS: &str = "relays";

/// Splits the name of an object that each service has into its kind and the service.
pub(crate) fn kind_and_service(object: &str) -> (&str, &str) {
    object.split_once('_').unwrap_or((object, DEFAULT))
}

/// Changes of a service's maps of slices and of relays, from one state to another.
pub(super) fn edits(from: &Service, to: &Service) -> [Edit; 2] {
    let slices: BTreeSet<u32> = from.slices.keys().chain(to.slices.keys()).copied().collect();
    let edit = |set, element: &dyn Fn(&Service, u32) -> Option<Element>| {
        // The number of slices was declared with the map, not with each element.
        let key = KeyType::Slice { of: 0 };
        let mut edit = Edit { set, key, flush: false, out: Vec::new(), into: Vec::new() };
        for n in &slices {
            let (old, new) = (element(from, *n), element(to, *n));
            if old != new {
                edit.out.extend(old);
                edit.into.extend(new);
            }
        }
        edit
    };
    [
        edit(to.slices_map(), &|service, n| Some(service.slice_element(n))),
        edit(to.relays_map(), &Service::relay_element),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xb]);
    const C: MacAddr = MacAddr([2, 0, 0, 0, 0, 0xc]);

    fn service(tracked: bool, slices: &[(u32, SliceState)]) -> Service {
        Service { slices: slices.iter().copied().collect(), ..Service::everything("default", tracked) }
    }

    #[test]
    fn only_what_differs_is_changed() {
        use SliceState::*;
        let from = service(true, &[(1, Own), (2, Own), (3, Relaying(B)), (4, Relaying(B)), (5, Foreign)]);
        let to = service(true, &[(1, Own), (2, Relaying(B)), (3, Relaying(C)), (4, Moving)]);
        let keys = |elements: &[Element]| elements.iter().map(|e| e.key.to_nft()).collect::<Vec<_>>();
        let [slices, relays] = edits(&from, &to);
        assert_eq!(
            (keys(&slices.out), keys(&slices.into)),
            (vec!["2".into(), "4".into()], vec!["2".into(), "4".into()])
        );
        assert_eq!(
            (keys(&relays.out), keys(&relays.into)),
            (vec!["3".into(), "4".into()], vec!["2".into(), "3".into()])
        );
        assert!(edits(&to, &to).iter().all(Edit::is_empty));
    }

    #[test]
    fn untracked_services_know_no_connections() {
        use SliceState::*;
        let service = service(false, &[(1, Shared), (2, Moving), (3, Taking), (4, Heir)]);
        let verdicts: Vec<String> = (1..5).map(|n| service.slice_element(n).to_nft()).collect();
        assert_eq!(verdicts, ["1 : goto leased", "2 : drop", "3 : goto taking", "4 : goto leased"]);
    }

    #[test]
    fn names_lead_back_to_the_service() {
        for name in ["default", "dns", "a-b", "slices"] {
            assert_eq!(kind_and_service(&Service::everything(name, true).slices_map()), (SLICES, name));
        }
    }
}
