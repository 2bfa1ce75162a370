//! Relay mode: the maps that say to which hosts a slice's packets are sent.

use crate::desired::{DesiredState, Plan, Service, SliceState};
use crate::model::*;

/// Name prefixes of the maps from a slice to other hosts that may have connections in it.
pub(crate) const HOLDERS: [&str; 4] = ["holder1", "holder2", "holder3", "holder4"];
pub(crate) const BROADCAST: MacAddr = MacAddr([0xff; 6]);

/// The other hosts that need the packets of one slice.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Route {
    /// The host that decides about new flows.
    pub owner: Option<MacAddr>,
    /// The hosts that may have connections in the slice. This may include the owner.
    pub holders: Vec<MacAddr>,
}

impl DesiredState {
    /// Whether hosts relay packets to each other (`link: relay`) instead of relying on the switch
    /// to flood them.
    pub fn is_relay_mode(&self) -> bool {
        self.services.iter().any(|service| service.routes.is_some())
    }

    /// Returns the MAC address that ARP and neighbour discovery may associate with a VIP.
    pub fn advertised_mac(&self) -> MacAddr {
        if self.is_relay_mode() {
            self.interface_mac
        } else {
            self.cluster_mac
        }
    }
}

impl Service {
    fn route(&self, slice: u32) -> Option<&Route> {
        self.routes.as_ref()?.get(&slice)
    }

    /// Returns the host to which this one sends the new flows of a slice that it does not accept.
    pub(crate) fn relay_target(&self, slice: u32) -> Option<MacAddr> {
        match self.state(slice) {
            SliceState::Relaying(to) => Some(to),
            _ => self.route(slice)?.owner,
        }
    }

    /// Returns the hosts that get a copy of packets that may belong to an existing connection. If
    /// there are more of them than maps, the copy is broadcast, because leaving one out would break
    /// its connections.
    pub(crate) fn copy_targets(&self, slice: u32) -> Vec<MacAddr> {
        let route = match self.route(slice) {
            Some(route) if self.tracked => route,
            _ => return Vec::new(),
        };

        let mut others = route.holders.clone();
        if !self.state(slice).accepts()
            && let Some(gets_original) = self.relay_target(slice)
        {
            others.retain(|holder| *holder != gets_original);
        }

        if others.len() > HOLDERS.len() {
            vec![BROADCAST]
        } else {
            others
        }
    }

    /// Returns the names of the service's holder maps. There are none unless it relays and tracks
    /// connections.
    pub(crate) fn holder_maps(&self) -> impl Iterator<Item = String> {
        let has_maps = self.tracked && self.routes.is_some();
        let kinds: &[&str] = if has_maps { &HOLDERS } else { &[] };
        kinds.iter().map(|kind| self.object_name(kind))
    }

    /// Returns a slice's element in the holder map with this index.
    pub(crate) fn holder_element(&self, map: usize, slice: u32) -> Option<Element> {
        let to = *self.copy_targets(slice).get(map)?;
        Some(Element::with_data(Key::Slice(slice), Data::Mac(to)))
    }
}

impl Plan<'_> {
    pub(crate) fn holder_sets(&self, service: &Service) -> Vec<Set> {
        let mut sets = Vec::new();
        for (index, name) in service.holder_maps().enumerate() {
            sets.push(self.slice_map(
                name,
                DataType::Mac,
                "previous owners that may still have connections",
                "For each slice, the MAC address of another host that may still have connections \
                 in it.",
                |slice| service.holder_element(index, slice),
            ));
        }
        sets
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mac(last: u8) -> MacAddr {
        MacAddr([2, 0, 0, 0, 0, last])
    }

    fn copies(state: SliceState, holders: &[u8]) -> Vec<MacAddr> {
        let route = Route {
            owner: Some(mac(1)),
            holders: holders.iter().copied().map(mac).collect(),
        };
        let (slices, routes) = ([(0, state)].into(), Some([(0, route)].into()));
        Service {
            slices,
            routes,
            ..Service::catch_all("default", true)
        }
        .copy_targets(0)
    }

    #[test]
    fn every_holder_gets_a_packet_exactly_once() {
        assert_eq!(copies(SliceState::Foreign, &[1, 2]), [mac(2)]);
        assert_eq!(copies(SliceState::Relaying(mac(2)), &[1, 2]), [mac(1)]);
        assert_eq!(copies(SliceState::Taking, &[1, 2]), [mac(1), mac(2)]);
    }

    #[test]
    fn copies_are_broadcast_when_holders_exceed_the_maps() {
        assert_eq!(copies(SliceState::Foreign, &[1, 2, 3, 4, 5]).len(), 4);
        assert_eq!(
            copies(SliceState::Foreign, &[1, 2, 3, 4, 5, 6]),
            [BROADCAST]
        );
    }
}
