//! The named sets and maps of the netdev table.

use std::time::Duration;

use super::fields::{IP4_DADDR, ND_TARGET};
use crate::desired::{
    ARRIVED_EARLY, ARRIVED_FLOODED, ARRIVED_RELAYED, ICMP_ERRORS, ND_ANNOUNCING, Plan, TARGETS6,
    VIPS4, VIPS4_RAW, VIPS6,
};
use crate::model::*;

/// Maximum number of packet fingerprints stored at a time during a handover.
const COPIES: u32 = 65_536;
/// How long packets that arrived directly are remembered. The relayed copy follows within
/// microseconds, or milliseconds if its sender is busy.
const FLOODED_RETENTION: Duration = Duration::from_secs(1);
/// How long relayed packets are remembered. The relayed copy rarely arrives first. A different
/// packet with the same fingerprint is mistaken for a duplicate, which is harmless as long as that
/// packet is also relayed.
///
/// The previous owner should therefore keep relaying for this long after the new owner has started
/// accepting the slice.
pub const RELAYED_RETENTION: Duration = Duration::from_millis(100);

impl Plan<'_> {
    pub(crate) fn sets(&self) -> Vec<Set> {
        let mut sets = Vec::new();
        if !self.vips4.is_empty() {
            sets.extend(self.ipv4_sets());
        }
        if !self.vips6.is_empty() {
            sets.extend(self.ipv6_sets());
        }

        sets.extend(self.service_vip_sets());
        sets.extend(self.nameserver_sets());
        sets.extend(self.port_maps());
        for service in self.all() {
            sets.extend(self.service_maps(service));
            sets.extend(self.holder_sets(service));
            sets.extend(self.early_sets(service));
        }
        sets.extend(fingerprint_sets());

        sets.extend(self.host_sets());
        sets.extend(self.probe_sets("the service interface"));
        sets.push(self.misdirected_set());
        sets.push(self.hairpin_set());
        sets.extend(self.vip_source_sets());
        sets.extend(self.transit_sets());
        sets.extend(self.direct_sets());
        sets.extend(self.gateway_sets());
        sets.extend(self.remote_connection_sets());
        sets.extend(self.service_address_maps());
        sets.extend(self.tried_set());
        sets.push(self.lease());
        sets
    }

    /// Builds the sets of IPv4 VIPs and of ICMP error types.
    fn ipv4_sets(&self) -> Vec<Set> {
        let vips = self.vips4.iter().map(|a| Key::Ipv4(*a)).collect();
        let mut sets = vec![fixed(
            VIPS4,
            KeyType::Ipv4,
            vips,
            "IPv4 VIPs",
            "The IPv4 VIPs.",
        )];

        // The fast path compares a single VIP directly, and needs no set for it.
        if self.only_vip(&self.vips4).is_none() {
            let raw = self
                .vips4
                .iter()
                .map(|a| Key::Raw(a.octets().to_vec()))
                .collect();
            let why = "The same as raw bytes, for the fast path.";
            sets.push(fixed(
                VIPS4_RAW,
                KeyType::Raw(IP4_DADDR),
                raw,
                "vips4 as raw bytes",
                why,
            ));
        }

        let errors = vec![
            Key::Named(3, "destination-unreachable"),
            Key::Named(11, "time-exceeded"),
            Key::Named(12, "parameter-problem"),
        ];
        let why = "ICMP messages that quote the packet they are about.";
        sets.push(fixed(
            ICMP_ERRORS,
            KeyType::IcmpType,
            errors,
            "ICMP error types",
            why,
        ));
        sets
    }

    fn ipv6_sets(&self) -> Vec<Set> {
        let vips = self.vips6.iter().map(|a| Key::Ipv6(*a)).collect();
        let mut sets = vec![fixed(
            VIPS6,
            KeyType::Ipv6,
            vips,
            "IPv6 VIPs",
            "The IPv6 VIPs.",
        )];

        let targets = self
            .vips6
            .iter()
            .map(|a| Key::Raw(a.octets().to_vec()))
            .collect();
        let why = "The same as raw bytes: nft 1.0.6 has no name for the target of a solicitation.";
        sets.push(fixed(
            TARGETS6,
            KeyType::Raw(ND_TARGET),
            targets,
            "vips6 as raw bytes",
            why,
        ));

        let announcing = vec![
            Key::Named(135, "nd-neighbor-solicit"),
            Key::Named(136, "nd-neighbor-advert"),
        ];
        let why = "Neighbour discovery messages that carry a link-layer address.";
        sets.push(fixed(
            ND_ANNOUNCING,
            KeyType::Icmpv6Type,
            announcing,
            "neighbour discovery types that carry a MAC address",
            why,
        ));
        sets
    }

    /// Builds a map that is keyed by slice. `element` returns a slice's element, if it has one.
    pub(crate) fn slice_map(
        &self,
        name: String,
        data: DataType,
        comment: &str,
        why: &str,
        element: impl Fn(u32) -> Option<Element>,
    ) -> Set {
        Set {
            data: Some(data),
            ..self.slice_set(name, comment, why, element)
        }
    }

    /// Like [`Self::slice_map`], for a set without data.
    pub(crate) fn slice_set(
        &self,
        name: String,
        comment: &str,
        why: &str,
        element: impl Fn(u32) -> Option<Element>,
    ) -> Set {
        Set {
            name,
            key: KeyType::Slice {
                of: self.wanted.slices,
            },
            size: Some(self.wanted.slices),
            timeout: Timeout::Never,
            data: None,
            filled: ElementSource::ByCommits,
            comment: comment.into(),
            why: why.into(),
            elements: (0..self.wanted.slices).filter_map(element).collect(),
        }
    }
}

/// Builds the sets that detect duplicate packets during a handover.
fn fingerprint_sets() -> [Set; 3] {
    [
        fingerprint_set(
            ARRIVED_EARLY,
            RELAYED_RETENTION,
            "flooded packets that arrived before this host took their slice",
            "Fingerprints of packets that arrived directly, before this host took their slice.",
        ),
        fingerprint_set(
            ARRIVED_FLOODED,
            FLOODED_RETENTION,
            "packets that the switch has flooded",
            "Fingerprints of packets that arrived directly, while this host was taking their \
             slice.",
        ),
        fingerprint_set(
            ARRIVED_RELAYED,
            RELAYED_RETENTION,
            "packets that another host has relayed",
            "Fingerprints of packets that another host has relayed.",
        ),
    ]
}

fn fingerprint_set(name: &str, retention: Duration, comment: &str, why: &str) -> Set {
    Set {
        name: name.into(),
        key: KeyType::Mark,
        size: Some(COPIES),
        timeout: Timeout::All(retention),
        data: None,
        filled: ElementSource::ByPackets,
        comment: comment.into(),
        why: why.into(),
        elements: Vec::new(),
    }
}

/// Builds a static set.
pub(crate) fn fixed(name: &str, key: KeyType, keys: Vec<Key>, comment: &str, why: &str) -> Set {
    Set {
        name: name.into(),
        key,
        size: Some(capacity_for(keys.len())),
        timeout: Timeout::Never,
        data: None,
        filled: ElementSource::ByCommits,
        comment: comment.into(),
        why: why.into(),
        elements: keys.into_iter().map(Element::plain).collect(),
    }
}

/// Returns a set size with spare capacity. The kernel allocates hash buckets from the declared
/// size, and fuller buckets make lookups slower.
pub(crate) fn capacity_for(elements: usize) -> u32 {
    (2 * elements).next_power_of_two().max(64) as u32
}
