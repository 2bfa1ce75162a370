//! Keeps ranges of ports as ranges, in every set and map that is keyed by port.
//!
//! A hash with an element for each port is the fastest lookup, and is used while the ranges are
//! small. But the kernel allocates and announces each element, and Linux 6.1 validates the rules
//! behind a map once for each element, whenever any program adds a rule.
//!
//! The other modules therefore take their keys from [`Plan::port_keys`] and [`Plan::port_entries`],
//! and write their rules as for a hash. [`intervals`] then replaces the sets whose keys are ranges.
//!
//! This concerns only nftables. The XDP program has an entry for every port, and IPVS has no
//! ranges.

pub(super) mod intervals;

use std::collections::BTreeMap;

use super::director::server_replies::endpoint_key;
use super::terms::fields::QuotedPort;
use super::{Plan, Service};
use crate::model::*;

/// Maximum number of elements that all ranges together may add to a hash, beyond two for each range.
/// Linux 6.1 needs up to two million instructions to validate each.
const MAX_EXPANDED_PORTS: usize = 16;

/// Whether the services' ranges are too large for an element per port. Adjacent ports count as a
/// range, however they are listed.
pub(super) fn has_large_ranges(services: &[Service]) -> bool {
    let mut added_elements = 0;
    for service in services {
        let listed = service.listed_ports();
        let ports = union(listed.map(|(_, ports)| (PortScope::Any, ports)));
        for (_, range) in ports {
            // Pairs such as 20 and 21 are common, and a range would save little.
            added_elements += range.count().saturating_sub(2);
        }
    }
    added_elements > MAX_EXPANDED_PORTS
}

impl Plan<'_> {
    /// Returns the keys of a set of ports. The ranges of one scope must not overlap.
    pub(crate) fn port_keys<S: Into<PortScope>>(
        &self,
        key_type: KeyType,
        ports: impl IntoIterator<Item = (S, PortRange)>,
    ) -> Vec<Key> {
        let entries = ports.into_iter().map(|(scope, ports)| (scope, ports, ()));
        let entries = self.port_entries(key_type, entries);
        entries.into_iter().map(|(key, ())| key).collect()
    }

    /// Returns the keys and values of a map of ports. The ranges of one scope must not overlap.
    pub(crate) fn port_entries<S: Into<PortScope>, V: Clone + PartialEq>(
        &self,
        key_type: KeyType,
        entries: impl IntoIterator<Item = (S, PortRange, V)>,
    ) -> Vec<(Key, V)> {
        let entries: Vec<(PortScope, PortRange, V)> = entries
            .into_iter()
            .map(|(scope, ports, value)| (scope.into(), ports, value))
            .collect();

        if self.has_large_ranges {
            let merged = merge_adjacent(entries.clone());
            if merged.iter().any(|(_, ports, _)| ports.count() > 1) {
                return merged
                    .into_iter()
                    .map(|(scope, ports, value)| (range_key(key_type, scope, ports), value))
                    .collect();
            }
        }

        let mut expanded = Vec::new();
        for (scope, ports, value) in entries {
            for port in ports.ports() {
                expanded.push((single_port_key(key_type, scope, port), value.clone()));
            }
        }
        expanded
    }

    /// Returns the keys of a set of a service's protocols and ports.
    pub(crate) fn service_port_keys(&self, service: &Service) -> Vec<Key> {
        self.port_keys(KeyType::ProtocolPort, service.listed_ports())
    }
}

/// A real server's single port stays in the hash. Servers often have ports of their own, and each
/// would otherwise need a rule.
fn range_key(key_type: KeyType, scope: PortScope, ports: PortRange) -> Key {
    match scope {
        PortScope::Address(_) if ports.count() == 1 => {
            single_port_key(key_type, scope, ports.first)
        }
        _ => Key::Ports(scope, ports),
    }
}

fn single_port_key(key_type: KeyType, scope: PortScope, port: u16) -> Key {
    match (scope, key_type) {
        // The key is the pair of ports, with the source masked out.
        (PortScope::Any, _) => Key::Raw(u32::from(port).to_be_bytes().to_vec()),
        (PortScope::Protocol(protocol), KeyType::RawPair(..)) => QuotedPort::key(protocol, port),
        (PortScope::Protocol(protocol), _) => Key::ProtocolPort(protocol, port),
        (PortScope::Address(address), _) => endpoint_key(address, port),
    }
}

/// Cuts ranges that may overlap into pieces that do not, sorted by scope and port. Each piece has
/// the values of all ranges that cover it, in their original order.
pub(crate) fn overlay<S: Copy + Ord, V: Clone>(
    entries: impl IntoIterator<Item = (S, PortRange, V)>,
) -> Vec<(S, PortRange, Vec<V>)> {
    let entries: Vec<_> = entries.into_iter().collect();

    // The values from each port at which a range begins, or before which one ends.
    let mut boundaries: BTreeMap<(S, u32), Vec<V>> = BTreeMap::new();
    for &(scope, ports, _) in &entries {
        boundaries.insert((scope, u32::from(ports.first)), Vec::new());
        boundaries.insert((scope, u32::from(ports.last) + 1), Vec::new());
    }
    for (scope, ports, value) in entries {
        let covered = (scope, u32::from(ports.first))..=(scope, u32::from(ports.last));
        for (_, values) in boundaries.range_mut(covered) {
            values.push(value.clone());
        }
    }

    // The last boundary of a scope has no values, so no piece reaches into the next scope.
    let ends: Vec<u32> = boundaries.keys().skip(1).map(|(_, port)| *port).collect();
    let mut pieces = Vec::new();
    for (((scope, first), values), end) in boundaries.into_iter().zip(ends) {
        if !values.is_empty() {
            let ports = PortRange {
                first: first as u16,
                last: (end - 1) as u16,
            };
            pieces.push((scope, ports, values));
        }
    }
    pieces
}

/// Returns the fewest ranges that cover the same ports, sorted by scope and port.
pub(crate) fn union<S: Copy + Ord>(
    ranges: impl IntoIterator<Item = (S, PortRange)>,
) -> Vec<(S, PortRange)> {
    let pieces = overlay(ranges.into_iter().map(|(scope, ports)| (scope, ports, ())));
    let pieces = pieces
        .into_iter()
        .map(|(scope, ports, _)| (scope, ports, ()));

    merge_adjacent(pieces.collect())
        .into_iter()
        .map(|(scope, ports, ())| (scope, ports))
        .collect()
}

/// Sorts ranges that do not overlap, and joins adjacent ones that have the same scope and value.
fn merge_adjacent<S: Copy + Ord, V: PartialEq>(
    mut entries: Vec<(S, PortRange, V)>,
) -> Vec<(S, PortRange, V)> {
    entries.sort_by_key(|(scope, ports, _)| (*scope, *ports));

    let mut merged: Vec<(S, PortRange, V)> = Vec::new();
    for (scope, ports, value) in entries {
        match merged.last_mut() {
            Some((last_scope, last_ports, last_value))
                if *last_scope == scope
                    && *last_value == value
                    && last_ports.is_followed_by(ports) =>
            {
                last_ports.last = ports.last;
            }
            _ => merged.push((scope, ports, value)),
        }
    }
    merged
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(first: u16, last: u16) -> PortRange {
        PortRange { first, last }
    }

    #[test]
    fn overlay_cuts_where_any_range_begins_or_ends() {
        let pieces = overlay([
            (Protocol::Udp, range(1, u16::MAX), "a"),
            (Protocol::Tcp, range(80, 80), "b"),
            (Protocol::Tcp, range(90, u16::MAX), "b"),
            (Protocol::Udp, range(53, 54), "c"),
        ]);
        assert_eq!(
            pieces,
            [
                (Protocol::Tcp, range(80, 80), vec!["b"]),
                (Protocol::Tcp, range(90, u16::MAX), vec!["b"]),
                (Protocol::Udp, range(1, 52), vec!["a"]),
                (Protocol::Udp, range(53, 54), vec!["a", "c"]),
                (Protocol::Udp, range(55, u16::MAX), vec!["a"]),
            ]
        );
    }

    #[test]
    fn union_joins_overlapping_and_adjacent_ranges() {
        let ranges = [range(21, 30), range(10, 20), range(15, 25), range(32, 32)];
        assert_eq!(
            union(ranges.map(|ports| ((), ports))),
            [((), range(10, 30)), ((), range(32, 32))]
        );
    }
}
