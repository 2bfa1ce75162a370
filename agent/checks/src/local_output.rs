//! Keeps what a failed command has printed on this host, because it may contain a password.
//!
//! The text of a [`Failure`] has only a reference to the output, so it can go anywhere. The output
//! itself is stored here, once for the whole process like the log, and the only way to get it back
//! is to ask for [`LocalOutputs`].

use std::collections::VecDeque;
use std::fmt;
use std::sync::{Arc, Mutex, OnceLock};

use crate::failure::Failure;

/// More than a config has commands and real servers that fail at the same time.
const MAX_ENTRIES: usize = 1024;

static HOST: OnceLock<String> = OnceLock::new();
static LATEST: Mutex<VecDeque<Arc<Entry>>> = Mutex::new(VecDeque::new());

/// Sets the host that failures name as the one to ask for the output.
pub fn set_host_name(name: &str) {
    let _ = HOST.set(name.into());
}

/// Returns the words that stand for the output in the text of a failure.
pub(crate) fn reference() -> String {
    let host = HOST.get().map_or("its host", String::as_str);
    format!(" (see the output on {host})")
}

/// The end of a command's output. It cannot be displayed or serialised by accident.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Output(String);

impl Output {
    pub(crate) fn new(excerpt: String) -> Self {
        Output(excerpt)
    }

    /// Puts the output in place of the reference to it.
    pub(crate) fn insert_into(&self, text: &str) -> String {
        text.replacen(&reference(), &format!(": {}", self.0), 1)
    }
}

impl fmt::Debug for Output {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Output(..)")
    }
}

/// The command that has printed something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    /// A check or a load signal.
    Job {
        /// See [`crate::Job::service`].
        service: String,
        /// See [`crate::Job::index`].
        index: usize,
    },
    /// A role hook.
    RoleHook {
        /// The name of its service.
        service: String,
        /// Its program, without `env` and arguments.
        program: String,
    },
    /// The `on_event` command.
    EventHook,
}

#[derive(Debug)]
struct Entry {
    source: Source,
    /// The text of the failure, with the reference.
    reason: String,
    output: Output,
}

/// Stores the output of a command's latest failure.
pub(crate) fn keep(source: Source, failure: &Failure) {
    let Some(output) = failure.output.clone() else {
        return;
    };
    let entry = Arc::new(Entry {
        source,
        reason: failure.to_string(),
        output,
    });

    let Ok(mut latest) = LATEST.lock() else {
        return;
    };
    latest.retain(|old| old.source != entry.source);
    latest.truncate(MAX_ENTRIES - 1);
    latest.push_front(entry);
}

/// The output of each command's latest failure. Show it only to an operator on this host.
#[derive(Debug, Default)]
pub struct LocalOutputs(Vec<Arc<Entry>>);

impl LocalOutputs {
    /// Never waits, so a thread with real-time priority may call it. In the rare case that an
    /// output is just being stored, the result is empty and the references stay.
    #[must_use]
    pub fn latest() -> Self {
        let latest = LATEST.try_lock();
        LocalOutputs(latest.map_or(Vec::new(), |latest| latest.iter().cloned().collect()))
    }

    /// Inserts the output into a text that quotes the latest failure of this command.
    pub fn reveal(&self, source: &Source, text: &mut String) {
        let entry = self.0.iter().find(|entry| entry.source == *source);
        if let Some(entry) = entry.filter(|entry| text.contains(&entry.reason)) {
            *text = entry.output.insert_into(text);
        }
    }
}
