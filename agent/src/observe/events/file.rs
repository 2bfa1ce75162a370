//! The copy of the events in the run directory, which outlives the agent until the next reboot.
//!
//! A thread writes it from a list of its own, so reporting an event never waits for the file.

use std::collections::VecDeque;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, SyncSender};
use std::time::Duration;

use clap::ValueEnum;
use serde::Deserialize;

use super::{Event, Kind, MAX_EVENTS, append_bounded};
use crate::observe::command_output;
use crate::util::error::Result;
use crate::util::files;
use crate::util::panics::restart_on_panic;
use crate::util::runtime::thread;

/// Reads the saved events, oldest first. Entries that cannot be read are skipped.
pub fn load(run_dir: &Path) -> Vec<Event> {
    let entries: Vec<serde_json::Value> = files::read(&path(run_dir)).unwrap_or_default();
    entries
        .into_iter()
        .filter_map(|entry| serde_json::from_value(entry).ok())
        .map(SavedEvent::restore)
        .map(without_output)
        .collect()
}

/// Releases up to 0.11.0 quoted the output of failed commands.
fn without_output(mut event: Event) -> Event {
    event.text = command_output::leave_out(&event.text);
    event
}

/// The handle of the thread that writes the file.
#[derive(Debug)]
pub(super) struct Writer(SyncSender<Request>);

enum Request {
    Append(Arc<Event>),
    Flush(SyncSender<()>),
}

impl Writer {
    pub fn start(run_dir: &Path, mut saved: VecDeque<Arc<Event>>) -> Result<Self> {
        let (sender, requests) = mpsc::sync_channel(MAX_EVENTS);
        let file = path(run_dir);
        thread("events", move || {
            restart_on_panic(|| serve(&file, &mut saved, &requests));
        })?;
        Ok(Writer(sender))
    }

    /// Queues an event. It is not saved if the queue is full.
    pub fn append(&self, event: Arc<Event>) {
        let _ = self.0.try_send(Request::Append(event));
    }

    /// Waits until the queued events have been written, but no longer than `timeout`.
    pub fn flush(&self, timeout: Duration) {
        let (sender, written) = mpsc::sync_channel(1);
        if self.0.try_send(Request::Flush(sender)).is_ok() {
            let _ = written.recv_timeout(timeout);
        }
    }
}

fn serve(file: &Path, events: &mut VecDeque<Arc<Event>>, requests: &Receiver<Request>) {
    let mut has_failed = false;

    while let Ok(first) = requests.recv() {
        let mut needs_write = has_failed;
        let mut waiting = Vec::new();
        for request in std::iter::once(first).chain(requests.try_iter()) {
            match request {
                Request::Append(event) => {
                    append_bounded(events, event);
                    needs_write = true;
                }
                Request::Flush(reply_to) => waiting.push(reply_to),
            }
        }

        if needs_write {
            let result = write(file, events);
            if !has_failed && let Err(error) = &result {
                tracing::warn!(
                    "cannot write {}: {error}; after a restart, new events will be only in the log",
                    file.display()
                );
            }
            has_failed = result.is_err();
        }

        for reply_to in waiting {
            let _ = reply_to.send(());
        }
    }
}

fn write(file: &Path, events: &VecDeque<Arc<Event>>) -> io::Result<()> {
    let saved: Vec<&Event> = events.iter().map(Arc::as_ref).collect();
    files::write(file, &saved)
}

fn path(run_dir: &Path) -> PathBuf {
    run_dir.join("events.json")
}

#[derive(Deserialize)]
struct SavedEvent {
    #[serde(flatten)]
    event: Event,
    /// Files up to release 0.11.0 have some kinds here, and a stand-in in `event`.
    actual_kind: Option<String>,
}

impl SavedEvent {
    fn restore(mut self) -> Event {
        if let Some(name) = &self.actual_kind
            && let Ok(kind) = Kind::from_str(name, false)
        {
            self.event.kind = kind;
        }
        self.event
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::super::{Events, NewEvent};
    use super::*;

    fn save_every_kind(run_dir: &Path) -> Vec<Event> {
        let events = Events::open(run_dir, "c", "a").unwrap();
        for kind in Kind::value_variants() {
            events.record(NewEvent::warning(*kind, "text"));
        }
        events.flush(Duration::from_mins(1));
        events.after(0)
    }

    #[test]
    fn every_kind_is_saved_under_its_name_and_restored() {
        let dir = tempfile::tempdir().unwrap();
        let events = save_every_kind(dir.path());
        assert_eq!(load(dir.path()), events);

        let entries: Vec<Event> = files::read(&path(dir.path())).unwrap();
        assert_eq!(entries, events);
    }

    #[test]
    fn actual_kind_replaces_its_stand_in() {
        let dir = tempfile::tempdir().unwrap();
        let events = save_every_kind(dir.path());

        let mut entries: Vec<Value> = files::read(&path(dir.path())).unwrap();
        for entry in &mut entries {
            entry["actual_kind"] = entry["kind"].take();
            entry["kind"] = "warning".into();
        }
        files::write(&path(dir.path()), &entries).unwrap();
        assert_eq!(load(dir.path()), events);
    }

    #[test]
    fn unknown_kind_costs_only_its_own_entry() {
        let dir = tempfile::tempdir().unwrap();
        let events = save_every_kind(dir.path());

        let mut entries: Vec<Value> = files::read(&path(dir.path())).unwrap();
        entries[0]["kind"] = "from_the_future".into();
        entries[1]["actual_kind"] = "from_the_future".into();
        files::write(&path(dir.path()), &entries).unwrap();
        assert_eq!(load(dir.path()), events[1..]);
    }

    #[test]
    fn blocked_file_does_not_block_events() {
        let dir = tempfile::tempdir().unwrap();
        let temporary = path(dir.path()).with_extension("new");
        nix::unistd::mkfifo(&temporary, nix::sys::stat::Mode::S_IRWXU).unwrap();

        let events = Events::open(dir.path(), "c", "a").unwrap();
        for number in 0..3 * MAX_EVENTS {
            events.record(NewEvent::warning(Kind::Warning, number.to_string()));
        }
        events.flush(Duration::from_millis(10));
        assert_eq!(events.after(0).len(), MAX_EVENTS);
    }
}
