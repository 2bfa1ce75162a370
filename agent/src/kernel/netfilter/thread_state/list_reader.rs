//! Reads the entries of the lists of connections on other hosts in the background.
//!
//! The kernel takes a large part of a lease to list tens of thousands of them. A takeover or a
//! restart must not wait for that, so they are read by another thread, with normal priority.

use std::sync::mpsc::{self, TryRecvError};

use onemac_rules::netlink::{Error, Netfilter as Rules};

use super::list_steps::Entries;
use crate::kernel::netfilter::with_kept_socket;
use crate::util::runtime;

type Outcome = Result<Entries, Error>;

/// Runs one read at a time, and repeats it if this agent has changed the entries meanwhile.
#[derive(Default)]
pub(super) struct ListReader {
    /// The thread's inbox, once the first read has started it.
    requests: Option<mpsc::Sender<mpsc::Sender<Outcome>>>,
    running: Option<Read>,
    /// Whether another read has to start.
    is_due: bool,
}

struct Read {
    outcome: mpsc::Receiver<Outcome>,
    is_outdated: bool,
}

impl ListReader {
    /// Asks for a read that starts after this call.
    pub(super) fn request(&mut self) {
        self.is_due = true;
    }

    /// Must be called whenever this agent may change the entries.
    pub(super) fn invalidate(&mut self) {
        if let Some(read) = &mut self.running {
            read.is_outdated = true;
            self.is_due = true;
        }
    }

    /// Whether [`Self::poll`] has to be called again.
    pub(super) fn is_busy(&self) -> bool {
        self.is_due || self.running.is_some()
    }

    /// Starts a read that is due, or returns the outcome of one that has ended. It never waits.
    pub(super) fn poll(&mut self) -> Option<Outcome> {
        let Some(read) = &self.running else {
            if std::mem::take(&mut self.is_due) {
                self.start();
            }
            return None;
        };

        let outcome = match read.outcome.try_recv() {
            Err(TryRecvError::Empty) => return None,
            Ok(outcome) if !read.is_outdated => Some(outcome),
            Ok(_) | Err(TryRecvError::Disconnected) => None,
        };
        self.running = None;
        outcome
    }

    /// If this fails, unknown entries are requested again after the next renewal.
    fn start(&mut self) {
        if self.requests.is_none() {
            self.requests = start_thread();
        }

        let (done, outcome) = mpsc::channel();
        if let Some(requests) = &self.requests
            && requests.send(done).is_ok()
        {
            self.running = Some(Read {
                outcome,
                is_outdated: false,
            });
        }
    }
}

fn start_thread() -> Option<mpsc::Sender<mpsc::Sender<Outcome>>> {
    let (requests, inbox) = mpsc::channel::<mpsc::Sender<Outcome>>();
    let started = runtime::thread("netfilter-lists", move || {
        for done in inbox {
            let _ = done.send(with_kept_socket(read_entries));
        }
    });

    if let Err(error) = started {
        tracing::warn!("{error}");
        return None;
    }
    Some(requests)
}

pub(super) fn read_entries(rules: &mut Rules) -> Outcome {
    let mut entries = Entries::new();
    rules.visit_remote_connections(&mut |entry| {
        entries.insert(entry);
    })?;
    Ok(entries)
}
