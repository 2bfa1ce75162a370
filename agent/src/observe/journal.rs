//! Logs to the systemd journal using its native protocol. Each log line is sent as a datagram of
//! fields, and events have extra fields that `journalctl` can filter on (docs/reference/events.md).
//! Without the journal, the log is plain text.

use std::fmt::{Debug, Write as _};
use std::io::{self, Write};
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use nix::sys::stat::fstat;
use tracing::field::{Field, Visit};
use tracing::{Level, Subscriber};
use tracing_subscriber::layer::{Context, Layer};

use crate::observe::log::{Log, truncate_to_bytes};

/// Path of the journal's socket.
const SOCKET: &str = "/run/systemd/journal/socket";
/// Maximum message length in bytes. It matches the journal's own limit for lines written to
/// standard error.
const TEXT: usize = 48 * 1024;

/// Returns whether standard error is connected to the journal. It is compared with the socket that
/// systemd names in `JOURNAL_STREAM`, because a shell may have redirected the descriptor.
pub fn is_stderr_connected() -> bool {
    let own = fstat(io::stderr()).map(|own| format!("{}:{}", own.st_dev, own.st_ino));
    std::env::var("JOURNAL_STREAM").is_ok_and(|named| own == Ok(named))
}

/// A log destination that writes to the journal. The socket may block, so only the log thread
/// writes to it.
pub struct Journal {
    socket: UnixDatagram,
    path: PathBuf,
}

impl Journal {
    pub fn open() -> io::Result<Self> {
        Self::at(Path::new(SOCKET))
    }

    fn at(path: &Path) -> io::Result<Self> {
        Ok(Journal {
            socket: UnixDatagram::unbound()?,
            path: path.to_owned(),
        })
    }
}

impl Write for Journal {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        // Send by path each time, so that logging keeps working after the journal restarts.
        self.socket.send_to(entry, &self.path)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A `tracing` layer that converts events into journal entries.
pub struct JournalLayer(pub Log);

impl<S: Subscriber> Layer<S> for JournalLayer {
    fn on_event(&self, event: &tracing::Event<'_>, _: Context<'_, S>) {
        let mut entry = Entry::default();
        event.record(&mut entry);
        self.0.push_line(&entry.finish(*event.metadata().level()));
    }
}

#[derive(Default)]
struct Entry {
    text: String,
    fields: Vec<u8>,
}

impl Entry {
    fn finish(mut self, level: Level) -> Vec<u8> {
        let priority = match level {
            Level::ERROR => "3",
            Level::WARN => "4",
            Level::INFO => "6",
            _ => "7",
        };
        let mut text = std::mem::take(&mut self.text);
        truncate_to_bytes(&mut text, TEXT);

        self.add("MESSAGE", &text);
        self.add("PRIORITY", priority);
        self.add("SYSLOG_IDENTIFIER", "onemac");
        self.fields
    }

    /// Adds a field in the length-prefixed format, which allows newlines in the value.
    fn add(&mut self, name: &str, value: &str) {
        self.fields.extend(name.bytes().chain(*b"\n"));
        self.fields.extend((value.len() as u64).to_le_bytes());
        self.fields.extend(value.bytes().chain(*b"\n"));
    }

    fn record(&mut self, field: &Field, value: &str) {
        match field.name() {
            "message" => self.append_message(value),
            name if name.starts_with("onemac_") => self.add(&name.to_uppercase(), value),
            name => {
                let _ = write!(self.text, " {name}={value}");
            }
        }
    }

    /// Escapes control characters, which untrusted text may contain. Otherwise `journalctl` would
    /// hide the whole message.
    fn append_message(&mut self, message: &str) {
        for character in message.chars() {
            if character.is_control() && !matches!(character, '\n' | '\t') {
                self.text.extend(character.escape_default());
            } else {
                self.text.push(character);
            }
        }
    }
}

impl Visit for Entry {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.record(field, &format!("{value:?}"));
    }

    fn record_str(&mut self, field: &Field, value: &str) {
        self.record(field, value);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use std::time::Duration;

    use tracing_subscriber::layer::SubscriberExt;

    use super::*;
    use crate::observe::events::{Events, Kind, NewEvent};

    /// Receives the next entry and parses it as the journal does.
    fn entry(journal: &UnixDatagram) -> BTreeMap<String, String> {
        let mut datagram = vec![0; 1 << 18];
        let length = journal.recv(&mut datagram).unwrap();
        let (mut rest, mut fields) = (&datagram[..length], BTreeMap::new());
        while let Some(end) = rest.iter().position(|&byte| byte == b'\n') {
            let (name, value) = (&rest[..end], &rest[end + 1..]);
            let length = u64::from_le_bytes(value[..8].try_into().unwrap()) as usize;
            let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
            fields.insert(text(name), text(&value[8..8 + length]));
            assert_eq!(value[8 + length], b'\n');
            rest = &value[9 + length..];
        }
        assert!(rest.is_empty());
        fields
    }

    #[test]
    fn stalled_journal_does_not_block_logging() {
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        let journal = UnixDatagram::bind(&path).unwrap();
        let log = Log::to_writer(Journal::at(&path).unwrap()).unwrap();
        let subscriber = tracing_subscriber::registry().with(JournalLayer(log.clone()));
        // Write more lines than the socket and the queue can hold.
        tracing::subscriber::with_default(subscriber, || {
            (0..20_000).for_each(|n| tracing::info!("{n}"))
        });
        assert!(log.losses().lines > 0 && log.losses().ongoing);
        assert!(!log.finish(Duration::from_millis(50)));
        drop(journal);
    }

    #[test]
    fn journal_receives_each_event_once_with_fields() {
        // With only one subscriber, tracing disables a call site for all threads if another test
        // reaches it first.
        let _second = tracing::Dispatch::new(tracing_subscriber::registry());
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        let journal = UnixDatagram::bind(&path).unwrap();
        journal
            .set_read_timeout(Some(Duration::from_secs(30)))
            .unwrap();
        let log = Log::to_writer(Journal::at(&path).unwrap()).unwrap();
        let subscriber = tracing_subscriber::registry().with(JournalLayer(log));
        tracing::subscriber::with_default(subscriber, || {
            let events = Events::new("c", "a");
            let unhealthy = || {
                NewEvent::warning(Kind::ServiceUnhealthy, "it says \u{1b}[2J\nand more")
                    .host("b")
                    .service("dns")
            };
            events.emit(unhealthy());
            events.emit(unhealthy());
            events.record(NewEvent::warning(Kind::NotServing, "deaf"));
            tracing::info!(number = 7, "{}", "ö".repeat(TEXT));
        });
        let first = entry(&journal);
        let field = |name: &str| first.get(name).map(String::as_str);
        assert_eq!(field("MESSAGE"), Some("it says \\u{1b}[2J\nand more"));
        assert_eq!(
            (field("PRIORITY"), field("SYSLOG_IDENTIFIER")),
            (Some("4"), Some("onemac"))
        );
        assert_eq!(
            (field("ONEMAC_EVENT"), field("ONEMAC_CLUSTER")),
            (Some("service_ill"), Some("c"))
        );
        assert_eq!(
            (field("ONEMAC_HOST"), field("ONEMAC_SERVICE")),
            (Some("b"), Some("dns"))
        );
        // A duplicate is still logged, but is not recorded as an event.
        let again = entry(&journal);
        assert!(
            again["MESSAGE"].starts_with("it says") && !again.contains_key("ONEMAC_EVENT"),
            "{again:?}"
        );
        let kept = entry(&journal);
        assert_eq!(
            (kept["ONEMAC_EVENT"].as_str(), kept["ONEMAC_HOST"].as_str()),
            ("holds_back", "a")
        );
        assert!(!kept.contains_key("ONEMAC_SERVICE"));
        let long = entry(&journal);
        assert_eq!(
            (long["MESSAGE"].len(), long["PRIORITY"].as_str()),
            (TEXT, "6")
        );
    }
}
