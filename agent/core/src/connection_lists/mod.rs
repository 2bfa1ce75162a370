//! Connection lists, which let the owner of a slice reset the connections that no host has.
//!
//! After a failure, or if connections may stay on other hosts indefinitely, the owner asks those
//! hosts for theirs ([`crate::node::Action::RequestConnections`]). This module stores the requests
//! and lists received from other hosts. The caller chooses the connection type: an address and port
//! in production, or a number in a simulator.

mod pages;

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use self::pages::IncompleteLists;
pub use self::pages::{ListId, PAGE_LEN, Page};
use crate::node::{Input, Node};
use crate::report::{Claims, Stamp};
use crate::slice_states::SliceStates;
use crate::slices::SliceSet;
use crate::time::Time;

/// Pending requests for this host's connection lists, and the lists received from other hosts.
#[derive(Clone, Debug)]
pub struct ConnectionLists<C> {
    /// Pending requests, keyed by the requesting host.
    requests: BTreeMap<String, (Stamp, Claims)>,
    /// Connections handled by other hosts, keyed by host, service and slice.
    known: BTreeMap<(String, String, u32), Vec<C>>,
    /// Maximum number of connections in `known`.
    capacity: usize,
    incomplete: IncompleteLists<C>,
}

/// Creates an empty store with no size limit.
impl<C> Default for ConnectionLists<C> {
    fn default() -> Self {
        ConnectionLists {
            requests: BTreeMap::new(),
            known: BTreeMap::new(),
            capacity: usize::MAX,
            incomplete: IncompleteLists::new(usize::MAX),
        }
    }
}

/// All connections that one host has in a set of slices.
#[derive(Clone, Debug)]
pub struct List<C> {
    /// Identifies the request that this list responds to.
    pub round: Stamp,
    /// The service that the connections belong to.
    pub service: String,
    /// The slices that the list covers.
    pub slices: SliceSet,
    /// The connections, grouped by slice.
    pub connections: BTreeMap<u32, Vec<C>>,
}

/// Result of [`ConnectionLists::handle_list`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StoreOutcome {
    /// The list was stored. Pass the contained input to the node.
    Stored(Input),
    /// The list responds to an earlier request and is stale, because its sender has released slices
    /// since then.
    Late,
    /// Storing the list would exceed the size limit.
    Full,
}

impl<C: Clone> ConnectionLists<C> {
    /// Creates an empty store that holds at most `capacity` connections.
    pub fn new(capacity: usize) -> Self {
        ConnectionLists {
            requests: BTreeMap::new(),
            known: BTreeMap::new(),
            capacity,
            incomplete: IncompleteLists::new(capacity),
        }
    }

    /// Returns whether any peer is waiting for a list from this host.
    pub fn has_pending_requests(&self) -> bool {
        !self.requests.is_empty()
    }

    /// Records a peer's request for this host's connections in the given slices.
    ///
    /// Returns whether a list can be produced, in which case the reply is built from the next
    /// conntrack scan. A peer that gets no reply repeats its request.
    pub fn request(
        &mut self,
        node: &Node,
        now: Time,
        from: String,
        round: Stamp,
        slices: Claims,
    ) -> bool {
        let listable = !node.listable_slices(&slices, now).is_empty();
        if listable {
            self.requests.insert(from, (round, slices));
        }
        listable
    }

    /// Takes all pending requests so that they can be answered from a scan that started at
    /// `scanned`.
    ///
    /// Returns each requesting host with the stamp of its request and the slices to list.
    pub fn take_requests(&mut self, node: &Node, scanned: Time) -> Vec<(String, Stamp, Claims)> {
        let requested = core::mem::take(&mut self.requests).into_iter();
        requested
            .map(|(host, (round, wanted))| (host, round, node.listable_slices(&wanted, scanned)))
            .collect()
    }

    /// Handles a connection list received from another host.
    pub fn handle_list(&mut self, node: &Node, from: String, list: List<C>) -> StoreOutcome {
        if node.is_stale_round(list.round) {
            return StoreOutcome::Late;
        }

        self.known
            .retain(|(host, service, slice), _| node.needs_list(host, service, *slice));
        if !self.keep(&from, &list) {
            return StoreOutcome::Full;
        }

        let slices = [(list.service, list.slices)].into();
        StoreOutcome::Stored(Input::ConnectionsListed {
            host: from,
            round: list.round,
            slices,
        })
    }

    /// Stores a page from another host. Once its list is complete, returns that for
    /// [`Self::handle_list`].
    pub fn add_page(&mut self, from: &str, page: Page<C>) -> Option<List<C>> {
        self.incomplete.add(from, page)
    }

    /// Returns the connections that a host has listed for a slice.
    fn list(&self, host: &str, service: &str, slice: u32) -> Option<&[C]> {
        let key = (host.into(), service.into(), slice);
        self.known.get(&key).map(Vec::as_slice)
    }

    /// Returns the connections that other hosts have in each successor slice, by service and slice.
    ///
    /// A slice is left out if one of its lists has been dropped since the node chose these states.
    /// The kernel must then treat it as shared.
    pub fn for_successors(&self, states: &SliceStates) -> BTreeMap<(String, u32), Vec<C>> {
        let mut by_slice = BTreeMap::new();
        for (service, held) in states {
            for slice in held.successor.iter() {
                let hosts = held.listed.iter().filter(|(_, it)| it.contains(slice));
                let lists = hosts.map(|(host, _)| self.list(host, service, slice));

                if let Some(lists) = lists.collect::<Option<Vec<_>>>() {
                    by_slice.insert((service.clone(), slice), lists.concat());
                }
            }
        }
        by_slice
    }

    /// Stores a host's list if it fits within the size limit, and returns whether it did. Otherwise
    /// the existing lists are left unchanged.
    fn keep(&mut self, host: &str, list: &List<C>) -> bool {
        let key = |slice: u32| (host.into(), list.service.clone(), slice);

        let replaced: usize = list
            .slices
            .iter()
            .filter_map(|slice| self.known.get(&key(slice)).map(Vec::len))
            .sum();
        let stored: usize = self.known.values().map(Vec::len).sum();
        let added: usize = list.connections.values().map(Vec::len).sum();
        if stored - replaced + added > self.capacity {
            return false;
        }

        for slice in list.slices.iter() {
            let connections = list.connections.get(&slice).cloned().unwrap_or_default();
            self.known.insert(key(slice), connections);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slice_states::ServiceSlices;

    /// Builds a list with the given number of connections in each slice.
    fn list(of: &[(u32, usize)]) -> List<usize> {
        let connections = of
            .iter()
            .map(|&(slice, many)| (slice, (0..many).collect()))
            .collect();
        let slices = of.iter().map(|&(slice, _)| slice).collect();
        List {
            round: Stamp::default(),
            service: "dns".into(),
            slices,
            connections,
        }
    }

    /// Returns the number of connections that a successor knows about from the lists sent by
    /// `host`.
    fn known(lists: &ConnectionLists<usize>, host: &str, slices: &[u32]) -> usize {
        let listed = [(host.into(), slices.iter().copied().collect())].into();
        let successor = [(
            "dns".into(),
            ServiceSlices {
                successor: slices.iter().copied().collect(),
                listed,
                ..ServiceSlices::default()
            },
        )]
        .into();
        lists.for_successors(&successor).values().flatten().count()
    }

    #[test]
    fn successor_needs_the_list_of_every_host() {
        let mut lists = ConnectionLists::new(100);
        assert!(lists.keep("b", &list(&[(1, 2), (2, 2)])));
        assert!(lists.keep("c", &list(&[(1, 1)])));

        let both = SliceSet::from_iter([1, 2]);
        let held = ServiceSlices {
            successor: SliceSet::from_iter([1, 2, 3]),
            listed: [("b".into(), both.clone()), ("c".into(), both)].into(),
            ..ServiceSlices::default()
        };

        let found = lists.for_successors(&[("dns".into(), held)].into());
        let lengths = found.iter().map(|((_, slice), list)| (*slice, list.len()));
        assert_eq!(Vec::from_iter(lengths), [(1, 3), (3, 0)]);
    }

    #[test]
    fn newer_list_replaces_older_list() {
        let mut lists = ConnectionLists::new(100);
        for (host, many) in [("b", 5), ("b", 2), ("c", 0)] {
            assert!(lists.keep(host, &list(&[(1, many), (2, 1)])));
        }
        for (host, many) in [("b", 2), ("c", 0), ("d", 0)] {
            assert_eq!(known(&lists, host, &[1, 3]), many, "{host}");
        }
    }

    /// The core relies on stored lists not being evicted: a successor resets all connections in a
    /// slice whose list is missing.
    #[test]
    fn oversized_list_does_not_evict_stored_lists() {
        let mut lists = ConnectionLists::new(10);
        assert!(lists.keep("b", &list(&[(1, 7)])) && lists.keep("b", &list(&[(2, 3)])));
        // The second request covers one additional slice.
        assert!(!lists.keep("b", &list(&[(2, 3), (3, 1)])));
        assert_eq!(
            (known(&lists, "b", &[2]), known(&lists, "b", &[1, 2, 3])),
            (3, 10)
        );
        assert!(lists.keep("b", &list(&[(1, 6), (3, 1)])));
    }
}
