//! Carries out the [steps](super::list_steps) for the lists of connections on other hosts.
//!
//! No other work on the rules reads or writes those entries, so
//! [`DesiredState::remote_connections`] is empty in the thread's desired state.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use onemac_rules::DesiredState;

use super::State;
use super::list_steps::{Entries, Step};
use crate::kernel::netfilter::Request;
use crate::util::clock;

/// The pause after a step, in which heartbeats, renewals and the servers get the CPU.
const STEP_PAUSE: Duration = Duration::from_millis(10);

impl State {
    /// Waits for a request, and continues the work on the lists meanwhile. Returns `None` if the
    /// channel is closed.
    pub(super) fn next_request(&mut self, inbox: &mpsc::Receiver<Request>) -> Option<Request> {
        while self.lists.has_step() || self.list_reader.is_busy() {
            match inbox.recv_timeout(self.next_step_at.since(clock::now())) {
                Ok(request) => return Some(request),
                Err(RecvTimeoutError::Timeout) => self.continue_lists(),
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
        inbox.recv().ok()
    }

    /// Takes a step if there is one. Reading comes last, because a step would invalidate it.
    pub(super) fn continue_lists(&mut self) {
        if self.lists.has_step() {
            self.take_step();
            return;
        }

        self.next_step_at = clock::now() + STEP_PAUSE;
        match self.list_reader.poll() {
            Some(Ok(entries)) => self.handle_entries(entries),
            Some(Err(error)) => {
                self.repair(&error);
            }
            None => {}
        }
    }

    pub(super) fn take_step(&mut self) {
        let step = self.lists.take_step();
        self.write_with_step(self.wanted.clone(), step);
    }

    /// Like [`Self::write`], but includes a step in the transaction, together with the slices whose
    /// lists it completes.
    pub(super) fn write_with_step(&mut self, mut from: DesiredState, step: Step) -> bool {
        self.lists.set_successors(&mut self.wanted.services);
        if !step.added.is_empty() || !step.removed.is_empty() {
            self.list_reader.invalidate();
        }

        from.remote_connections = step.removed;
        let is_applied = self.apply(|rules, wanted| {
            let to = DesiredState {
                remote_connections: step.added,
                ..wanted.clone()
            };
            rules.change(&from, &to).map(|()| true)
        });

        self.next_step_at = clock::now() + STEP_PAUSE;
        self.request_renewal_notification();
        is_applied
    }

    /// Lets unused entries go, or finds out which ones a start or an installation has left.
    pub(super) fn continue_lists_after_renewal(&mut self) {
        if self.lists.installed().is_some() {
            self.lists.handle_renewal();
        } else if !self.list_reader.is_busy() {
            self.list_reader.request();
        }
    }

    /// Prepares for an installation that may or may not keep the entries.
    ///
    /// Every slice with a non-empty list is then shared until the entries have been read, and those
    /// that were lost have been added again, which takes about a second for the longest lists.
    /// Meanwhile it resets no unknown connection, and drops the datagrams of new UDP sessions. This
    /// follows a repair, such as that after `nft flush ruleset`, and a reload that replaces a table
    /// or changes which IP versions have a set.
    pub(super) fn forget_entries(&mut self) {
        self.lists.forget_installed();
        self.list_reader.invalidate();
    }

    /// Adopts the entries that were read if they were unknown, and otherwise compares them.
    fn handle_entries(&mut self, entries: Entries) {
        let Some(installed) = self.lists.installed() else {
            self.lists.set_installed(entries);
            self.take_step();
            return;
        };

        let versions = versions_with_set(&self.wanted);
        let has_set = |(client, _): &&(IpAddr, u16)| versions.contains(&client.is_ipv4());
        if !installed.iter().filter(has_set).eq(&entries) {
            self.restore_difference("the list of connections on other hosts");
        }
    }
}

/// Whether an update in place from one state to the other leaves the entries alone.
pub(super) fn keeps_entries(from: &DesiredState, to: &DesiredState) -> bool {
    versions_with_set(from) == versions_with_set(to)
}

/// Returns the IP versions for whose entries the rules have a set, as values of
/// [`IpAddr::is_ipv4`].
fn versions_with_set(wanted: &DesiredState) -> BTreeSet<bool> {
    if !wanted.services.iter().any(|service| service.tracked) {
        return BTreeSet::new();
    }
    wanted.vips.iter().map(IpAddr::is_ipv4).collect()
}
