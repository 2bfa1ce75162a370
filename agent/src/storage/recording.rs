//! Records every input to the core in a file, so that a run can be replayed.
//!
//! A recording is a sequence of entries, each encoded as `length (4, little endian) | postcard`.
//! Each agent run starts with a header, and a file may contain several runs. A final entry that was
//! truncated by a crash is ignored.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::thread;
use std::time::Duration;

use onemac_core::node::{self, Input, Node};
use onemac_core::time::Time;
use onemac_decisions::message::MAX_BODY_LEN;
use serde::{Deserialize, Serialize};

use crate::observe::conditions::{LocalFault, RecordingFailure};

/// Maximum size of an entry, in bytes. Reports are the largest valid entries, so anything longer is
/// corrupt.
const ENTRY_MAX: u32 = 2 * MAX_BODY_LEN as u32;

/// The header of a run, which holds all the arguments needed to recreate its [`Node`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHeader {
    pub start: node::StartParams,
    pub at: Time,
}

impl RunHeader {
    pub fn node(&self) -> Node {
        Node::start(self.start.clone(), self.at)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// The start of an agent run.
    Header(Box<RunHeader>),
    /// An input to the core, with its timestamp.
    Input(Time, Input),
}

/// Maximum number of entries waiting to be written. This is a few seconds' worth in a large
/// cluster.
const QUEUE: usize = 4096;

/// Writes a recording from a dedicated thread, so that the event loop never blocks on disk I/O. A
/// write error stops the recording but not the agent. The recording also stops if the disk cannot
/// keep up, because nothing after a gap could be replayed.
pub struct Recorder {
    entries: Option<SyncSender<Entry>>,
    /// Receives the error that stopped the writer. Nothing is sent if the recording was stopped
    /// deliberately.
    ended: Receiver<io::Error>,
    path: PathBuf,
}

impl Recorder {
    pub fn disabled() -> Self {
        Recorder {
            entries: None,
            ended: mpsc::channel().1,
            path: PathBuf::new(),
        }
    }

    /// Opens `path` for appending. The file is readable only by its owner, because it contains the
    /// hosts' messages.
    pub fn open(path: &Path) -> io::Result<Self> {
        use std::os::unix::fs::OpenOptionsExt;
        let file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)?;
        Self::to_writer(file, path)
    }

    fn to_writer(file: impl Write + Send + 'static, path: &Path) -> io::Result<Self> {
        let (entries, queue) = mpsc::sync_channel(QUEUE);
        let (failed, ended) = mpsc::channel();

        thread::Builder::new()
            .name("recorder".into())
            .spawn(move || {
                if let Err(error) = write_all(file, &queue) {
                    let _ = failed.send(error);
                }
            })?;

        Ok(Recorder {
            entries: Some(entries),
            ended,
            path: path.into(),
        })
    }

    /// Appends an entry. Returns the fault if the recording had to stop.
    pub fn record(&mut self, entry: Entry) -> Result<(), LocalFault> {
        let Some(entries) = &self.entries else {
            return Ok(());
        };

        let cause = match entries.try_send(entry) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Full(_)) => RecordingFailure::SlowDisk,
            Err(TrySendError::Disconnected(_)) => match self.ended.try_recv() {
                Ok(error) => RecordingFailure::Io(error.to_string()),
                Err(_) => RecordingFailure::WriterExited,
            },
        };

        self.entries = None;
        Err(LocalFault::RecordingStopped {
            file: self.path.clone(),
            cause,
        })
    }

    /// Returns whether a recording is in progress.
    pub fn is_active(&self) -> bool {
        self.entries.is_some()
    }

    /// Stops the recording and waits up to `limit` for pending entries to be written. Returns
    /// whether the writer has finished.
    pub fn finish(&mut self, limit: Duration) -> bool {
        self.entries = None;
        // The thread drops its end of the channel when everything is written.
        !matches!(
            self.ended.recv_timeout(limit),
            Err(RecvTimeoutError::Timeout)
        )
    }
}

fn write_all(file: impl Write, entries: &Receiver<Entry>) -> io::Result<()> {
    let mut file = BufWriter::new(file);
    for entry in entries {
        write(&mut file, &entry)?;
        // The other entries include ticks, which occur several times a second.
        if !is_frequent(&entry) {
            file.flush()?;
        }
    }
    file.flush()
}

fn is_frequent(entry: &Entry) -> bool {
    matches!(
        entry,
        Entry::Input(
            _,
            Input::ReportsReceived(_) | Input::Sent { .. } | Input::Frame | Input::Renewed { .. }
        )
    )
}

fn write(file: &mut impl Write, entry: &Entry) -> io::Result<()> {
    let bytes = postcard::to_vec(entry).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    file.write_all(&len.to_le_bytes())?;
    file.write_all(&bytes)
}

/// Returns an iterator over a recording's entries, up to the end of the file or the first
/// unreadable entry.
pub fn read(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Entry>>> {
    let mut file = BufReader::new(File::open(path)?);
    Ok(std::iter::from_fn(move || next(&mut file).transpose()))
}

fn next(file: &mut impl Read) -> io::Result<Option<Entry>> {
    let Some(&[a, b, c, d]) = read_exactly(file, 4)?.as_deref() else {
        return Ok(None);
    };
    let len = u32::from_le_bytes([a, b, c, d]);
    if len > ENTRY_MAX {
        return Err(io::Error::other("the file is not a onemac recording"));
    }

    let Some(bytes) = read_exactly(file, len.into())? else {
        return Ok(None);
    };
    let entry = postcard::from_bytes(&bytes);
    entry.map(Some).map_err(|_| {
        io::Error::other("an entry is corrupt or was written by another version of onemac")
    })
}

/// Reads `length` bytes, or returns `None` if the file ends first.
fn read_exactly(file: &mut impl Read, length: u64) -> io::Result<Option<Vec<u8>>> {
    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    Ok((bytes.len() as u64 == length).then_some(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;
    use onemac_core::node::{ConnectionTracking, Partition};
    use onemac_core::time::Timing;
    use onemac_core::view::{Cluster, ConfigId};
    use std::time::Duration;

    fn header() -> RunHeader {
        let start = node::StartParams {
            host: "a".into(),
            mac: [2, 0, 0, 0, 0, 1],
            cluster: Cluster {
                name: "c".into(),
                config: ConfigId([3; 16]),
                slices: 16,
                hosts: [("a".into(), 1), ("b".into(), 1)].into(),
                services: vec![onemac_core::service::Service::shared("default")],
            },
            timing: Timing {
                heartbeat: Duration::from_millis(100),
                lease: Duration::from_millis(800),
            },
            partition: Partition::Serve,
            follow: ConnectionTracking {
                services: ["default".into(), "vpn".into()].into(),
                sessions: ["vpn".into()].into(),
                lasting: ["default".into()].into(),
                drain_timeout: Duration::from_mins(10),
                reset_after: [("default".into(), Duration::from_secs(5))].into(),
            },
            incarnation: 7,
            leftover: Default::default(),
            lease_until: None,
            checkpoint: None,
        };
        RunHeader {
            start,
            at: Time::from_millis(5),
        }
    }

    #[test]
    fn recording_round_trips_and_ignores_truncated_entry() {
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        let entries = [
            Entry::Header(Box::new(header())),
            Entry::Input(Time(6), Input::Tick),
            Entry::Input(
                Time(7),
                Input::Committed {
                    change: 1,
                    ok: true,
                },
            ),
            Entry::Input(Time(8), Input::Unauthenticated { host: "b".into() }),
        ];
        for half in entries.chunks(2) {
            let mut recorder = Recorder::open(&path).unwrap();
            half.iter()
                .for_each(|e| recorder.record(e.clone()).unwrap());
            assert!(recorder.finish(Duration::from_secs(10)));
        }
        let read_all = || read(&path).unwrap().collect::<io::Result<Vec<_>>>();
        assert_eq!(read_all().unwrap(), entries);
        let bytes = std::fs::read(&path).unwrap();
        std::fs::write(&path, &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(read_all().unwrap(), entries[..3]);
        std::fs::write(&path, b"something else altogether").unwrap();
        assert!(read_all().is_err());
    }

    #[test]
    fn stalled_disk_stops_recording_without_blocking() {
        let (reader, mut stalled) = io::pipe().unwrap();
        // Fill all but one page of the pipe's 64 KiB capacity (pipe(7)), so that the queue does not
        // fit in the remaining space.
        stalled.write_all(&[0; 60 * 1024]).unwrap();
        let mut recorder = Recorder::to_writer(stalled, Path::new("recording")).unwrap();
        // Write more entries than the pipe and the queue can hold.
        let why = (0..100_000)
            .find_map(|i| recorder.record(Entry::Input(Time(i), Input::Tick)).err())
            .unwrap();
        assert!(
            matches!(
                why,
                LocalFault::RecordingStopped {
                    cause: RecordingFailure::SlowDisk,
                    ..
                }
            ),
            "{why:?}"
        );
        assert_eq!(
            recorder.record(Entry::Input(Time(0), Input::Tick)),
            Ok(()),
            "told once"
        );
        assert!(!recorder.finish(Duration::from_millis(1)), "still at it");
        drop(reader);
        assert!(recorder.finish(Duration::from_secs(10)));
    }

    #[test]
    fn replay_is_deterministic() {
        let decide = |mut node: Node| {
            for ms in (5..3000).step_by(50) {
                node.handle(Time::from_millis(ms), Input::Tick);
                if ms == 55 {
                    node.handle(
                        Time::from_millis(ms),
                        Input::Committed {
                            change: 1,
                            ok: true,
                        },
                    );
                }
            }
            std::iter::from_fn(|| node.poll_action()).collect::<Vec<_>>()
        };
        let first = decide(header().node());
        assert!(first.len() > 10);
        assert_eq!(decide(header().node()), first);
    }
}
