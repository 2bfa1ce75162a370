//! Carries out the [steps](super::list_steps) for the lists of connections on other hosts.
//!
//! No other work on the rules reads or writes those entries, so
//! [`DesiredState::remote_connections`] is empty in the thread's desired state.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use onemac_rules::DesiredState;
use onemac_rules::netlink::Error;

use super::State;
use super::list_steps::{Entries, STEP_LEN, Step};
use crate::kernel::netfilter::Request;
use crate::util::clock;

/// The pause after a step, in which heartbeats, renewals and the servers get the CPU.
const STEP_PAUSE: Duration = Duration::from_millis(10);
/// The pause after reading as many entries as a step has, which takes far less time.
const READ_PAUSE: Duration = Duration::from_millis(1);

impl State {
    /// Waits for a request, and takes the steps that become due meanwhile. Returns `None` if the
    /// channel is closed.
    pub(super) fn next_request(&mut self, inbox: &mpsc::Receiver<Request>) -> Option<Request> {
        while self.lists.has_step() {
            match inbox.recv_timeout(self.next_step_at.since(clock::now())) {
                Ok(request) => return Some(request),
                Err(RecvTimeoutError::Timeout) => self.take_step(),
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
        inbox.recv().ok()
    }

    pub(super) fn take_step(&mut self) {
        let step = self.lists.take_step();
        self.write_with_step(self.wanted.clone(), step);
    }

    /// Like [`Self::write`], but includes a step in the transaction, together with the slices whose
    /// lists it completes.
    pub(super) fn write_with_step(&mut self, mut from: DesiredState, step: Step) -> bool {
        self.lists.set_successors(&mut self.wanted.services);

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
            return;
        }

        match self.read_entries() {
            Ok(entries) => {
                self.lists.set_installed(entries);
                self.take_step();
            }
            Err(error) => {
                self.repair(&error);
            }
        }
    }

    /// Whether another program has added or removed entries.
    pub(super) fn have_entries_changed(&mut self) -> Result<bool, Error> {
        let Some(mut expected) = self.lists.installed().cloned() else {
            return Ok(false);
        };

        // An IP version without a VIP has no set.
        let versions: BTreeSet<_> = self.wanted.vips.iter().map(IpAddr::is_ipv4).collect();
        expected.retain(|(client, _)| versions.contains(&client.is_ipv4()));

        Ok(self.read_entries()? != expected)
    }

    pub(super) fn read_entries(&mut self) -> Result<Entries, Error> {
        let mut entries = Entries::new();
        self.rules.visit_remote_connections(&mut |entry| {
            entries.insert(entry);
            if entries.len().is_multiple_of(STEP_LEN) {
                std::thread::sleep(READ_PAUSE);
            }
        })?;
        Ok(entries)
    }
}
