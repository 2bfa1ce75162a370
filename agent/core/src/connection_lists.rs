//! Lists of connections. After a host's death the heir of a slice asks the other hosts which connections of that slice
//! live with them ([`crate::node::Action::AskForConnections`]). This module keeps the other hosts' requests and their lists.
//! The caller chooses the type of a connection: an address and a port, or a number in a simulator.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use crate::node::{Input, Node};
use crate::report::{Claims, Stamp};
use crate::slice_states::SliceStates;
use crate::slices::SliceSet;
use crate::time::Time;

/// Requests for this host's lists, and the lists of other hosts.
#[derive(Clone, Debug)]
pub struct ConnectionLists<C> {
    /// Open requests, by host.
    asked: BTreeMap<String, (Stamp, Claims)>,
    /// Connections that live on other hosts, by host, service and slice.
    known: BTreeMap<(String, String, u32), Vec<C>>,
    /// Maximum number of connections in `known`.
    room: usize,
}

/// Lists without a limit.
impl<C> Default for ConnectionLists<C> {
    fn default() -> Self {
        ConnectionLists { asked: BTreeMap::new(), known: BTreeMap::new(), room: usize::MAX }
    }
}

/// All connections of some slices that live on one host.
#[derive(Clone, Debug)]
pub struct List<C> {
    /// The request that the list answers.
    pub round: Stamp,
    /// The service of the connections.
    pub service: String,
    /// The slices that the list covers.
    pub slices: SliceSet,
    /// The connections, by slice.
    pub connections: BTreeMap<u32, Vec<C>>,
}

/// Result of [`ConnectionLists::listed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kept {
    /// The list is kept; this input tells the core.
    Kept(Input),
    /// The list answers an earlier request: its host has given up slices since.
    Late,
    /// The list does not fit.
    Full,
}

impl<C: Clone> ConnectionLists<C> {
    /// Without requests and lists. At most `room` listed connections are kept.
    pub fn new(room: usize) -> Self {
        ConnectionLists { asked: BTreeMap::new(), known: BTreeMap::new(), room }
    }

    /// Whether a host waits for a list from this one.
    pub fn wanted(&self) -> bool {
        !self.asked.is_empty()
    }

    /// A host asks which connections of these slices live here. Returns whether a list can be made at all: then the next
    /// conntrack scan answers. If nothing answers, the host asks again.
    pub fn request(&mut self, node: &Node, now: Time, from: String, round: Stamp, slices: Claims) -> bool {
        let listable = !node.listable(&slices, now).is_empty();
        if listable {
            self.asked.insert(from, (round, slices));
        }
        listable
    }

    /// Answers all requests from a scan that began at `scanned`: the hosts that get a list, each with its request and the slices.
    pub fn answer(&mut self, node: &Node, scanned: Time) -> Vec<(String, Stamp, Claims)> {
        let asked = core::mem::take(&mut self.asked).into_iter();
        asked.map(|(host, (round, wanted))| (host, round, node.listable(&wanted, scanned))).collect()
    }

    /// Takes another host's list.
    pub fn listed(&mut self, node: &Node, from: String, list: List<C>) -> Kept {
        if node.is_late(list.round) {
            return Kept::Late;
        }
        self.known.retain(|(host, service, slice), _| node.needs_list(host, service, *slice));
        if !self.keep(&from, &list) {
            return Kept::Full;
        }
        let slices = [(list.service, list.slices)].into();
        Kept::Kept(Input::Listed { host: from, round: list.round, slices })
    }

    /// The connections that live on other hosts, for the kernel.
    pub fn elsewhere(&self, slices: &SliceStates) -> impl Iterator<Item = &C> {
        let wanted = |host: &String, service: &String, slice| {
            let listed = slices.get(service).and_then(|held| held.listed.get(host));
            listed.is_some_and(|slices| slices.contains(slice))
        };
        let lists =
            self.known.iter().filter(move |((host, service, slice), _)| wanted(host, service, *slice));
        lists.flat_map(|(_, connections)| connections)
    }

    /// Keeps a host's list if it fits beside the others, and returns whether it does. If not, the earlier lists stay.
    fn keep(&mut self, host: &str, list: &List<C>) -> bool {
        let key = |slice: u32| (host.into(), list.service.clone(), slice);
        let replaced: usize =
            list.slices.iter().filter_map(|slice| self.known.get(&key(slice)).map(Vec::len)).sum();
        let others = self.known.values().map(Vec::len).sum::<usize>() - replaced;
        if others + list.connections.values().map(Vec::len).sum::<usize>() > self.room {
            return false;
        }
        for slice in list.slices.iter() {
            self.known.insert(key(slice), list.connections.get(&slice).cloned().unwrap_or_default());
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::slice_states::ServiceSlices;

    /// A list with the given number of connections for each slice.
    fn list(of: &[(u32, usize)]) -> List<usize> {
        let connections = of.iter().map(|&(slice, many)| (slice, (0..many).collect())).collect();
        let slices = of.iter().map(|&(slice, _)| slice).collect();
        List { round: Stamp::default(), service: "dns".into(), slices, connections }
    }

    /// Number of connections that an heir knows from the lists of a host.
    fn known(lists: &ConnectionLists<usize>, host: &str, slices: &[u32]) -> usize {
        let listed = [(host.into(), slices.iter().copied().collect())].into();
        let heir = [("dns".into(), ServiceSlices { listed, ..ServiceSlices::default() })].into();
        lists.elsewhere(&heir).count()
    }

    #[test]
    fn a_later_list_of_a_slice_replaces_an_earlier_one() {
        let mut lists = ConnectionLists::new(100);
        for (host, many) in [("b", 5), ("b", 2), ("c", 0)] {
            assert!(lists.keep(host, &list(&[(1, many), (2, 1)])));
        }
        for (host, many) in [("b", 2), ("c", 0), ("d", 0)] {
            assert_eq!(known(&lists, host, &[1, 3]), many, "{host}");
        }
    }

    /// The core relies on kept lists: an heir resets all connections of a slice whose list is gone.
    #[test]
    fn a_list_that_does_not_fit_takes_nothing_away() {
        let mut lists = ConnectionLists::new(10);
        assert!(lists.keep("b", &list(&[(1, 7)])) && lists.keep("b", &list(&[(2, 3)])));
        // The second request asks for one slice more.
        assert!(!lists.keep("b", &list(&[(2, 3), (3, 1)])));
        assert_eq!((known(&lists, "b", &[2]), known(&lists, "b", &[1, 2, 3])), (3, 10));
        assert!(lists.keep("b", &list(&[(1, 6), (3, 1)])));
    }
}
