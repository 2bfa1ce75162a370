//! Plans how the lists of connections on other hosts enter and leave the kernel.
//!
//! The kernel is not preempted during a transaction, and a single one with all entries can take
//! most of a lease. The entries are therefore added and removed in steps:
//!
//! - A slice is a successor only while its whole list is in the kernel. Until then it is shared, and
//!   so resets nothing.
//! - An entry stays while any list has it, and then until the next renewal of the lease, for packets
//!   that the kernel is already processing in the successor state.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_rules::{MAX_REMOTE_CONNECTIONS, Service, SliceState};

use crate::kernel::netfilter::SuccessorLists;

/// Maximum number of entries that one transaction adds or removes. They take up to about 10 ms.
pub(super) const STEP_LEN: usize = 1024;

/// Clients' addresses and ports.
pub(super) type Entries = BTreeSet<(IpAddr, u16)>;

/// What one transaction changes.
#[derive(Debug, Default)]
pub(super) struct Step {
    pub(super) added: Entries,
    pub(super) removed: Entries,
}

/// The wanted lists, and what the kernel has of them. A step counts as done once it is taken, so a
/// failed one must be followed by [`Self::forget_installed`].
#[derive(Debug, Default)]
pub(super) struct ListSteps {
    lists: SuccessorLists,
    /// The entries in the kernel, or `None` until they have been read.
    installed: Option<Entries>,
    /// The entries that the kernel may lack, for each list that has any.
    missing: SuccessorLists,
    /// The installed entries that are in no list, and wait for a renewal.
    unused: Entries,
    /// Those that have seen a renewal.
    removable: Entries,
}

impl ListSteps {
    /// Replaces the wanted lists.
    pub(super) fn set_lists(&mut self, lists: SuccessorLists) {
        if lists != self.lists {
            self.lists = lists;
            self.plan();
        }
    }

    /// Records the entries that were read from the kernel.
    pub(super) fn set_installed(&mut self, installed: Entries) {
        self.installed = Some(installed);
        self.plan();
    }

    /// Returns the entries in the kernel, if they are known.
    pub(super) fn installed(&self) -> Option<&Entries> {
        self.installed.as_ref()
    }

    /// Drops the lists whose use a new configuration has ended.
    pub(super) fn retain_lists_of(&mut self, services: &[Service]) {
        let count = self.lists.len();
        self.lists.retain(|(name, slice), _| {
            let service = services.iter().find(|service| service.name == *name);
            let state = service.map(|service| service.state(*slice));
            matches!(state, Some(SliceState::Shared | SliceState::Successor))
        });

        if self.lists.len() != count {
            self.plan();
        }
    }

    /// Stops relying on any entry until [`Self::set_installed`] is called.
    pub(super) fn forget_installed(&mut self) {
        self.installed = None;
        self.plan();
    }

    /// Whether anything has to be done after the next renewal.
    pub(super) fn awaits_renewal(&self) -> bool {
        self.installed.is_none() || !self.unused.is_empty()
    }

    pub(super) fn handle_renewal(&mut self) {
        self.removable.append(&mut self.unused);
    }

    pub(super) fn has_step(&self) -> bool {
        self.can_add() || !self.removable.is_empty()
    }

    /// Returns the next step. Additions come first, because clients may be waiting for them.
    pub(super) fn take_step(&mut self) -> Step {
        if self.can_add() {
            self.take_additions()
        } else {
            self.take_removals()
        }
    }

    /// Returns a step that only adds entries, if any. It completes one list after the other.
    pub(super) fn take_additions(&mut self) -> Step {
        let mut step = Step::default();
        let Some(installed) = &mut self.installed else {
            return step;
        };

        while step.added.len() < STEP_LEN
            && installed.len() < MAX_REMOTE_CONNECTIONS
            && let Some(mut list) = self.missing.first_entry()
        {
            // Several lists can have the same entry.
            if let Some(entry) = list.get_mut().pop()
                && installed.insert(entry)
            {
                step.added.insert(entry);
            }
            if list.get().is_empty() {
                list.remove();
            }
        }
        step
    }

    /// Makes exactly those shared slices successors whose whole list is in the kernel.
    pub(super) fn set_successors(&self, services: &mut [Service]) {
        for service in services {
            for (&slice, state) in &mut service.slices {
                if !matches!(state, SliceState::Shared | SliceState::Successor) {
                    continue;
                }

                let key = (service.name.clone(), slice);
                let is_installed =
                    self.lists.contains_key(&key) && !self.missing.contains_key(&key);
                *state = if is_installed {
                    SliceState::Successor
                } else {
                    SliceState::Shared
                };
            }
        }
    }

    fn can_add(&self) -> bool {
        let has_room = |installed: &Entries| installed.len() < MAX_REMOTE_CONNECTIONS;
        !self.missing.is_empty() && self.installed().is_some_and(has_room)
    }

    fn take_removals(&mut self) -> Step {
        let mut step = Step::default();
        while step.removed.len() < STEP_LEN
            && let Some(installed) = &mut self.installed
            && let Some(entry) = self.removable.pop_first()
        {
            installed.remove(&entry);
            step.removed.insert(entry);
        }
        step
    }

    /// Compares the lists with the entries in the kernel.
    fn plan(&mut self) {
        let none = Entries::new();
        let installed = self.installed.as_ref().unwrap_or(&none);

        self.missing = BTreeMap::new();
        for (slice, list) in &self.lists {
            let mut missing = list.clone();
            missing.retain(|entry| !installed.contains(entry));
            if !missing.is_empty() {
                self.missing.insert(slice.clone(), missing);
            }
        }

        let listed: Entries = self.lists.values().flatten().copied().collect();
        let unlisted = installed.difference(&listed).copied();
        (self.removable, self.unused) = unlisted.partition(|entry| self.removable.contains(entry));
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::ops::Range;

    use super::*;

    const STEP: u32 = STEP_LEN as u32;
    const MAX: u32 = MAX_REMOTE_CONNECTIONS as u32;

    pub(in crate::kernel::netfilter) fn entries(numbers: Range<u32>) -> Entries {
        let entry = |number: u32| (IpAddr::from((0x0a00_0000 + number).to_be_bytes()), 4000);
        numbers.map(entry).collect()
    }

    /// Returns lists for the first slices of the service `default`.
    pub(in crate::kernel::netfilter) fn lists<const N: usize>(
        numbers: [Range<u32>; N],
    ) -> SuccessorLists {
        let list = |(slice, numbers): (u32, Range<u32>)| {
            let key = ("default".to_owned(), slice);
            (key, Vec::from_iter(entries(numbers)))
        };
        (0..).zip(numbers).map(list).collect()
    }

    /// Returns the service `default`, for whose first four slices the core has all lists.
    pub(in crate::kernel::netfilter) fn services() -> Vec<Service> {
        vec![Service {
            slices: (0..4).map(|slice| (slice, SliceState::Successor)).collect(),
            ..Service::catch_all("default", true)
        }]
    }

    /// A kernel that checks each step.
    struct Kernel {
        steps: ListSteps,
        entries: Entries,
    }

    impl Kernel {
        fn with(entries: Entries) -> Self {
            let mut steps = ListSteps::default();
            steps.set_installed(entries.clone());
            Kernel { steps, entries }
        }

        fn step(&mut self) {
            let Step { added, removed } = self.steps.take_step();
            assert!(added.len() + removed.len() <= STEP_LEN);

            assert!(removed.iter().all(|entry| self.entries.remove(entry)));
            assert!(added.iter().all(|entry| self.entries.insert(*entry)));
            assert!(self.entries.len() <= MAX_REMOTE_CONNECTIONS);

            for slice in self.successors() {
                let list = &self.steps.lists[&("default".to_owned(), slice)];
                assert!(list.iter().all(|entry| self.entries.contains(entry)));
            }
        }

        /// Takes all steps that are possible without a renewal, and returns their number.
        fn settle(&mut self) -> u32 {
            let mut count = 0;
            while self.steps.has_step() {
                self.step();
                count += 1;
            }
            count
        }

        fn successors(&self) -> Vec<u32> {
            let mut services = services();
            self.steps.set_successors(&mut services);

            let mut slices = services.remove(0).slices;
            slices.retain(|_, state| *state == SliceState::Successor);
            slices.into_keys().collect()
        }
    }

    #[test]
    fn slice_is_shared_until_its_whole_list_is_installed() {
        let mut kernel = Kernel::with(Entries::new());
        kernel
            .steps
            .set_lists(lists([0..10, 10..2 * STEP + 1, 0..0]));
        assert_eq!(kernel.successors(), [2]);

        for expected in [&[0, 2][..], &[0, 2], &[0, 1, 2]] {
            kernel.step();
            assert_eq!(kernel.successors(), expected);
        }
        assert!(!kernel.steps.has_step());
    }

    #[test]
    fn entry_stays_while_any_list_has_it_and_until_the_next_renewal() {
        let mut kernel = Kernel::with(Entries::new());
        kernel.steps.set_lists(lists([0..20, 10..3 * STEP]));
        kernel.settle();

        kernel.steps.set_lists(lists([0..20, 0..0]));
        assert_eq!(kernel.settle(), 0);
        assert!(kernel.steps.awaits_renewal());

        kernel.steps.handle_renewal();
        assert_eq!(kernel.settle(), 3);
        assert_eq!(kernel.entries, entries(0..20));
        assert!(!kernel.steps.awaits_renewal());
    }

    #[test]
    fn list_that_returns_stops_the_removal_of_its_entries() {
        let mut kernel = Kernel::with(entries(0..3 * STEP));
        kernel.steps.handle_renewal();
        kernel.step();

        kernel.steps.set_lists(lists([0..3 * STEP, 0..0]));
        assert_eq!(kernel.successors(), [1]);
        assert_eq!(kernel.settle(), 1);
        assert_eq!(kernel.successors(), [0, 1]);

        // The earlier renewal does not count for the packets that have used the list since.
        kernel.steps.set_lists(SuccessorLists::new());
        assert_eq!(kernel.settle(), 0);
    }

    #[test]
    fn full_set_is_replaced_within_its_size() {
        let mut kernel = Kernel::with(entries(0..MAX));
        kernel.steps.set_lists(lists([MAX..2 * MAX, 0..0]));
        assert_eq!(kernel.settle(), 0);

        kernel.steps.handle_renewal();
        assert_eq!(kernel.settle(), 2 * MAX / STEP);
        assert_eq!(kernel.successors(), [0, 1]);
    }

    #[test]
    fn no_entry_is_relied_on_after_an_installation() {
        let mut kernel = Kernel::with(entries(0..30));
        kernel.steps.set_lists(lists([0..10, 10..20, 0..0]));
        assert_eq!(kernel.successors(), [0, 1, 2]);

        kernel.steps.forget_installed();
        kernel.steps.handle_renewal();
        assert_eq!(kernel.settle(), 0);
        assert_eq!(kernel.successors(), [2]);

        kernel.steps.set_installed(entries(0..15));
        assert_eq!(kernel.successors(), [0, 2]);
    }

    #[test]
    fn lists_do_not_outlast_their_service() {
        let mut kernel = Kernel::with(Entries::new());
        kernel.steps.set_lists(lists([0..0, 0..0]));
        kernel.steps.retain_lists_of(&[]);
        assert_eq!(kernel.successors(), [0_u32; 0]);
    }
}
