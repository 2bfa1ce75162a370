//! Distinguishes this process's nf_tables transactions from those of other processes.
//!
//! The kernel increments a generation number for every transaction that changes something in a
//! network namespace. Several connections in this process may commit, each from its own thread.
//! Their transactions are counted together here, so that no connection mistakes another's commit
//! for an external change.
//!
//! A transaction that changes nothing must not be counted. It would look like an external change,
//! or hide one.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use super::{Error, Socket, read};

/// A transaction counter shared by all connections of this process.
#[derive(Clone, Default)]
pub struct Commits(Arc<Mutex<Count>>);

#[derive(Default)]
pub(super) struct Count {
    /// Number of generations that this process has caused.
    ours: u32,
    /// The expected kernel generation after our last transaction, or `None` if there may be
    /// external changes that we have not seen.
    expected: Option<u32>,
}

/// A snapshot of the kernel's generation number and our own transaction count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Snapshot {
    pub generation: u32,
    ours: u32,
}

/// What a successful transaction has done to the ruleset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Effect {
    NewGeneration,
    NoChange,
}

impl Commits {
    /// Runs `commit` while holding the counter's lock, and counts it if it changes the ruleset.
    pub(super) fn commit(
        &self,
        commit: impl FnOnce() -> Result<Effect, Error>,
    ) -> Result<(), Error> {
        let mut count = self.lock();
        if commit()? == Effect::NoChange {
            return Ok(());
        }

        count.ours = count.ours.wrapping_add(1);
        count.expected = count
            .expected
            .map(|expected| advance_generation(expected, 1));
        Ok(())
    }

    /// Takes a snapshot of the kernel's current generation and our own count.
    pub(super) fn now(&self, socket: &mut Socket) -> Result<Snapshot, Error> {
        let count = self.lock();
        Ok(Snapshot {
            generation: read::generation(socket)?,
            ours: count.ours,
        })
    }

    /// Records that the kernel's state was known as of the given snapshot. `None` marks the state
    /// as unknown.
    pub(crate) fn mark_known(&self, at: Option<Snapshot>) {
        let mut count = self.lock();
        count.expected =
            at.map(|at| advance_generation(at.generation, count.ours.wrapping_sub(at.ours)));
    }

    /// Whether another process has committed since the state was last known.
    pub(super) fn has_external_changes(&self, socket: &mut Socket) -> Result<bool, Error> {
        let count = self.lock();
        Ok(count.expected != Some(read::generation(socket)?))
    }

    fn lock(&self) -> MutexGuard<'_, Count> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Advances a generation number, skipping zero as the kernel does.
fn advance_generation(generation: u32, by: u32) -> u32 {
    generation
        .checked_add(by)
        .unwrap_or_else(|| generation.wrapping_add(by) + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_commits_during_verification_are_not_external_changes() {
        let commits = Commits::default();
        let begun = Snapshot {
            generation: 10,
            ours: commits.lock().ours,
        };
        // Another of our connections commits while the first one is reading.
        commits.commit(|| Ok(Effect::NewGeneration)).unwrap();
        commits.mark_known(Some(begun));
        assert_eq!(commits.lock().expected, Some(11));
        commits
            .commit(|| Err(Error::NoReply { what: "it".into() }))
            .unwrap_err();
        assert_eq!(
            commits.lock().expected,
            Some(11),
            "what failed is no transaction"
        );
        commits.mark_known(None);
        commits.commit(|| Ok(Effect::NewGeneration)).unwrap();
        assert_eq!(commits.lock().expected, None, "still unknown");
        assert_eq!(advance_generation(u32::MAX, 1), 1);
    }
}
