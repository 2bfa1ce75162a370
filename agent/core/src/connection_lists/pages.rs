//! Divides the list of one slice into pages, and joins them again.
//!
//! The owner resets every connection that a list lacks, so it uses nothing until it has all pages
//! of one scan. Pages may be lost, duplicated or reordered. They are not acknowledged: the owner
//! repeats its request, which leads to another scan.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::string::String;
use alloc::vec::Vec;

use serde::{Deserialize, Serialize};

use super::List;
use crate::report::Stamp;

/// Maximum number of connections in a page. At up to 20 bytes each, it needs only a few frames.
pub const PAGE_LEN: usize = 500;

/// Identifies the list that a page belongs to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListId {
    /// The request that the list responds to.
    pub round: Stamp,
    /// The service that the connections belong to.
    pub service: String,
    /// The slice that the connections belong to.
    pub slice: u32,
    /// A hash of all the connections, in the order of the pages. Unlike a counter, it lets a scan
    /// with the same result supply the pages that were lost before.
    pub hash: [u8; 8],
}

/// A part of the connections that one host has in one slice.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Page<C> {
    /// The list that this page belongs to.
    pub list: ListId,
    /// The position of this page in the list, starting at 0.
    pub index: u32,
    /// The number of pages in the list.
    pub count: u32,
    /// The connections. There is at least one.
    pub connections: Vec<C>,
}

impl<C: Clone> Page<C> {
    /// Divides a list into pages.
    pub fn split(list: &ListId, connections: &[C]) -> Vec<Self> {
        let chunks = connections.chunks(PAGE_LEN);
        let count = chunks.len() as u32;

        let pages = chunks.zip(0..).map(|(connections, index)| Page {
            list: list.clone(),
            index,
            count,
            connections: connections.to_vec(),
        });
        pages.collect()
    }
}

/// The lists of which some pages have arrived, with the most recently extended one last.
#[derive(Clone, Debug)]
pub(super) struct IncompleteLists<C> {
    lists: VecDeque<Incomplete<C>>,
    /// Maximum number of pages in `lists`.
    max_pages: usize,
}

#[derive(Clone, Debug)]
struct Incomplete<C> {
    host: String,
    id: ListId,
    count: u32,
    pages: BTreeMap<u32, Vec<C>>,
}

impl<C> IncompleteLists<C> {
    /// Leaves room for two overlapping scans of `capacity` connections each.
    pub(super) fn new(capacity: usize) -> Self {
        IncompleteLists {
            lists: VecDeque::new(),
            max_pages: 2 * capacity.div_ceil(PAGE_LEN),
        }
    }

    /// Adds a page from `host`, and returns its list if that is now complete.
    pub(super) fn add(&mut self, host: &str, page: Page<C>) -> Option<List<C>> {
        let is_valid = page.index < page.count && (1..=PAGE_LEN).contains(&page.connections.len());
        if !is_valid {
            return None;
        }

        let mut list = self.take_or_begin(host, page.list, page.count);
        list.pages.insert(page.index, page.connections);
        if list.pages.len() == list.count as usize {
            return Some(list.join());
        }

        self.lists.push_back(list);
        while self.page_count() > self.max_pages {
            self.lists.pop_front();
        }
        None
    }

    fn take_or_begin(&mut self, host: &str, id: ListId, count: u32) -> Incomplete<C> {
        let mut lists = self.lists.iter();
        let position = lists.position(|it| it.host == host && it.id == id && it.count == count);

        let known = position.and_then(|position| self.lists.remove(position));
        known.unwrap_or_else(|| Incomplete {
            host: host.into(),
            id,
            count,
            pages: BTreeMap::new(),
        })
    }

    fn page_count(&self) -> usize {
        self.lists.iter().map(|list| list.pages.len()).sum()
    }
}

impl<C> Incomplete<C> {
    fn join(self) -> List<C> {
        let connections = self.pages.into_values().flatten().collect();
        List {
            round: self.id.round,
            service: self.id.service,
            slices: [self.id.slice].into_iter().collect(),
            connections: [(self.id.slice, connections)].into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use alloc::collections::BTreeSet;
    use alloc::vec;

    use super::*;

    const SLICE: u32 = 7;
    /// The number of connections in three pages.
    const LEN: usize = 2 * PAGE_LEN + 1;

    /// Returns the connections of a scan. No two scans have any in common.
    fn found_by(scan: u8) -> Vec<usize> {
        let first = usize::from(scan) * LEN;
        (first..first + LEN).collect()
    }

    fn pages(scan: u8) -> Vec<Page<usize>> {
        let list = ListId {
            round: Stamp::default(),
            service: "web".into(),
            slice: SLICE,
            hash: [scan; 8],
        };
        Page::split(&list, &found_by(scan))
    }

    /// Tries every sequence of six arrivals from two scans, which covers any loss, duplication and
    /// order within that length.
    #[test]
    fn list_is_complete_exactly_when_all_pages_of_one_scan_have_arrived() {
        const ARRIVALS: u32 = 6;

        // One connection in each page is enough here.
        let mut all = [pages(0), pages(1)].concat();
        for page in &mut all {
            page.connections.truncate(1);
        }

        for sequence in 0..all.len().pow(ARRIVALS) {
            let mut lists = IncompleteLists::new(LEN);
            let mut arrived = [BTreeSet::new(), BTreeSet::new()];

            for position in 0..ARRIVALS {
                let page = &all[sequence / all.len().pow(position) % all.len()];
                let scan = usize::from(page.list.hash[0]);
                arrived[scan].insert(page.connections[0]);

                let is_complete = arrived[scan].len() == 3;
                let expected =
                    is_complete.then(|| Vec::from_iter(core::mem::take(&mut arrived[scan])));
                let list = lists.add("b", page.clone());
                let found = list.map(|list| list.connections[&SLICE].clone());
                assert_eq!(found, expected, "sequence {sequence}");
            }
        }
    }

    #[test]
    fn pages_of_other_lists_fill_no_gap() {
        let [first, second, last] = pages(0).try_into().unwrap();
        let mut lists = IncompleteLists::new(10 * LEN);
        assert!(lists.add("b", first).is_none());
        assert!(lists.add("b", second).is_none());

        let changes: [fn(&mut Page<usize>); 6] = [
            |page| page.list.round.seq += 1,
            |page| page.list.round.incarnation += 1,
            |page| page.list.service = "dns".into(),
            |page| page.list.slice += 1,
            |page| page.list.hash[7] += 1,
            |page| page.count += 1,
        ];
        for change in changes {
            let mut other = last.clone();
            change(&mut other);
            assert!(lists.add("b", other).is_none());
        }
        assert!(lists.add("c", last.clone()).is_none());

        let list = lists.add("b", last).unwrap();
        assert_eq!(Vec::from_iter(list.slices.iter()), [SLICE]);
        assert_eq!(list.connections[&SLICE], found_by(0));
    }

    #[test]
    fn scans_with_lost_pages_do_not_accumulate() {
        let mut lists = IncompleteLists::new(LEN);
        for page in (0..100).flat_map(|scan| pages(scan).split_off(1)) {
            assert!(lists.add("b", page).is_none());
        }
        assert_eq!(lists.page_count(), 6);

        let complete = pages(100).into_iter().find_map(|it| lists.add("b", it));
        assert_eq!(complete.unwrap().connections[&SLICE], found_by(100));
    }

    #[test]
    fn invalid_pages_are_ignored() {
        let mut lists = IncompleteLists::new(LEN);
        for (index, count, len) in [(0, 0, 1), (1, 1, 1), (0, 1, 0), (0, 1, PAGE_LEN + 1)] {
            let page = Page {
                index,
                count,
                connections: vec![0; len],
                ..pages(0).remove(0)
            };
            assert!(lists.add("b", page).is_none());
        }
        assert!(lists.lists.is_empty());
    }
}
