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
use serde::{Deserialize, Serialize};

use super::{Event, Kind, Level, MAX_EVENTS, append_bounded};
use crate::util::error::Result;
use crate::util::files;
use crate::util::panics::restart_on_panic;
use crate::util::runtime::thread;

/// The last kind that release 0.6.0 knows. It discards a file that has any later one.
const LAST_COMPATIBLE_KIND: Kind = Kind::WarningResolved;

/// Reads the saved events, oldest first. Entries that cannot be read are skipped.
pub fn load(run_dir: &Path) -> Vec<Event> {
    let entries: Vec<serde_json::Value> = files::read(&path(run_dir)).unwrap_or_default();
    entries
        .into_iter()
        .filter_map(|entry| serde_json::from_value(entry).ok())
        .map(SavedEvent::restore)
        .collect()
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
    let saved: Vec<SavedEvent> = events.iter().map(|event| SavedEvent::of(event)).collect();
    files::write(file, &saved)
}

fn path(run_dir: &Path) -> PathBuf {
    run_dir.join("events.json")
}

#[derive(Serialize, Deserialize)]
struct SavedEvent {
    /// The event, with a kind that release 0.6.0 knows.
    #[serde(flatten)]
    event: Event,
    /// The event's own kind, if it had to be replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    actual_kind: Option<String>,
}

impl SavedEvent {
    fn of(event: &Event) -> Self {
        let mut event = event.clone();
        let mut actual_kind = None;

        if event.kind > LAST_COMPATIBLE_KIND {
            actual_kind = Some(event.kind.name());
            event.kind = match event.level {
                Level::Warning => Kind::Warning,
                Level::Info => Kind::Operator,
            };
        }
        SavedEvent { event, actual_kind }
    }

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

    const KINDS_OF_0_6: &str = "started restarted host_alive host_gone host_leaving host_left \
        host_stays operator slices_moved service_ill service_well service_active service_standby \
        server_ill server_well unreached reached holds_back lease_lapsed stalled rejoins repaired \
        kernel_refused definition warning warning_over";

    fn save_every_kind(run_dir: &Path) -> Vec<Event> {
        let events = Events::open(run_dir, "c", "a").unwrap();
        for kind in Kind::value_variants() {
            events.record(NewEvent::warning(*kind, "text"));
        }
        events.flush(Duration::from_secs(60));
        events.after(0)
    }

    #[test]
    fn every_kind_is_restored_and_readable_by_the_last_release() {
        let dir = tempfile::tempdir().unwrap();
        let events = save_every_kind(dir.path());
        assert_eq!(load(dir.path()), events);

        let entries: Vec<Value> = files::read(&path(dir.path())).unwrap();
        for entry in entries {
            let is_known = KINDS_OF_0_6.split(' ').any(|kind| entry["kind"] == kind);
            assert!(is_known, "{entry}");
        }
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
