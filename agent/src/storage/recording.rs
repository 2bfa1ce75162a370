//! Recordings: every input of a core, in a file, so that the run can be replayed.
//!
//! A recording is a row of entries, each `length (4, little endian) | postcard`. Every start of an agent
//! begins with a header; a file may hold several runs. An entry that a crash has cut off at the end is ignored.

use std::fs::{File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::thread;
use std::time::Duration;

use onemac_core::node::{self, Input, Node};
use onemac_core::time::Time;
use onemac_decisions::message::BODY_MAX;
use serde::{Deserialize, Serialize};

/// Limit of an entry, in bytes; a longer one is damaged, for a report is the largest.
const ENTRY_MAX: u32 = 2 * BODY_MAX as u32;

/// Header of a run: all arguments of its [`Node`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunHeader {
    pub start: node::Start,
    pub at: Time,
}

impl RunHeader {
    pub fn node(&self) -> Node {
        Node::start(self.start.clone(), self.at)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Entry {
    /// Start of an agent.
    Header(Box<RunHeader>),
    /// Input of the core, and its time.
    Told(Time, Input),
}

/// Limit of entries that wait for the disk: some seconds of a large cluster.
const QUEUE: usize = 4096;

/// Writes a recording, from a thread of its own: the loop does not wait for a disk. A failure ends the recording, not
/// the agent, and so does a disk that cannot keep up: after a gap nothing could be replayed.
pub struct Recorder {
    entries: Option<SyncSender<Entry>>,
    /// Error that ended the writing; none if the recording was ended on purpose.
    ended: Receiver<io::Error>,
    path: PathBuf,
}

impl Recorder {
    pub fn off() -> Self {
        Recorder { entries: None, ended: mpsc::channel().1, path: PathBuf::new() }
    }

    /// Appends to `path`, which only its owner may read: it contains the hosts' messages.
    pub fn open(path: &Path) -> io::Result<Self> {
        use std::os::unix::fs::OpenOptionsExt;
        let file = OpenOptions::new().append(true).create(true).mode(0o600).open(path)?;
        Self::to(file, path)
    }

    fn to(file: impl Write + Send + 'static, path: &Path) -> io::Result<Self> {
        let (entries, queue) = mpsc::sync_channel(QUEUE);
        let (failed, ended) = mpsc::channel();
        thread::Builder::new().name("recorder".into()).spawn(move || {
            if let Err(error) = write_all(file, &queue) {
                let _ = failed.send(error);
            }
        })?;
        Ok(Recorder { entries: Some(entries), ended, path: path.into() })
    }

    /// Adds an entry; returns the reason if that ended the recording.
    pub fn note(&mut self, entry: Entry) -> Result<(), String> {
        let Some(entries) = &self.entries else { return Ok(()) };
        let why = match entries.try_send(entry) {
            Ok(()) => return Ok(()),
            Err(TrySendError::Full(_)) => "the disk is too slow".into(),
            Err(TrySendError::Disconnected(_)) => self
                .ended
                .try_recv()
                .map_or_else(|_| "the writer thread exited".into(), |error| error.to_string()),
        };
        self.entries = None;
        Err(format!("recording to {} has stopped: {why}", self.path.display()))
    }

    /// Whether a recording runs.
    pub fn is_on(&self) -> bool {
        self.entries.is_some()
    }

    /// Ends the recording. Waits until everything is written, at most this long; returns whether the writing has ended.
    pub fn finish(&mut self, limit: Duration) -> bool {
        self.entries = None;
        // The thread drops its end of the channel when everything is written.
        !matches!(self.ended.recv_timeout(limit), Err(RecvTimeoutError::Timeout))
    }
}

fn write_all(file: impl Write, entries: &Receiver<Entry>) -> io::Result<()> {
    let mut file = BufWriter::new(file);
    for entry in entries {
        // Other entries are flushed; ticks are among them, several a second.
        let flush = !matches!(
            entry,
            Entry::Told(_, Input::Heard(_) | Input::Sent { .. } | Input::Frame | Input::Renewed { .. })
        );
        write(&mut file, &entry, flush)?;
    }
    file.flush()
}

fn write(file: &mut impl Write, entry: &Entry, flush: bool) -> io::Result<()> {
    let bytes = postcard::to_stdvec(entry).map_err(io::Error::other)?;
    let len = u32::try_from(bytes.len()).map_err(io::Error::other)?;
    file.write_all(&len.to_le_bytes())?;
    file.write_all(&bytes)?;
    if flush { file.flush() } else { Ok(()) }
}

/// Returns the entries of a recording, until its end or the first unreadable one.
pub fn read(path: &Path) -> io::Result<impl Iterator<Item = io::Result<Entry>>> {
    let mut file = BufReader::new(File::open(path)?);
    Ok(std::iter::from_fn(move || next(&mut file).transpose()))
}

fn next(file: &mut impl Read) -> io::Result<Option<Entry>> {
    let mut read = |length| {
        let mut bytes = Vec::new();
        file.take(length).read_to_end(&mut bytes).map(|read| (read as u64 == length).then_some(bytes))
    };
    let Some(&[a, b, c, d]) = read(4)?.as_deref() else { return Ok(None) };
    let len = u32::from_le_bytes([a, b, c, d]);
    if len > ENTRY_MAX {
        return Err(io::Error::other("the file is not a onemac recording"));
    }
    let Some(bytes) = read(len.into())? else { return Ok(None) };
    let entry = postcard::from_bytes(&bytes);
    entry
        .map(Some)
        .map_err(|_| io::Error::other("an entry is corrupt or was written by another version of onemac"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use onemac_core::node::{Follow, Partition};
    use onemac_core::time::Timing;
    use onemac_core::view::{Cluster, DefinitionId};
    use onemac_testkit::damage::{self, Samples};
    use std::time::Duration;

    fn header() -> RunHeader {
        let start = node::Start {
            host: "a".into(),
            mac: [2, 0, 0, 0, 0, 1],
            cluster: Cluster {
                name: "c".into(),
                definition: DefinitionId([3; 16]),
                slices: 16,
                hosts: [("a".into(), 1), ("b".into(), 1)].into(),
                services: vec![onemac_core::service::Service::shared("default")],
            },
            timing: Timing { heartbeat: Duration::from_millis(100), lease: Duration::from_millis(800) },
            partition: Partition::Serve,
            follow: Follow {
                services: ["default".into(), "vpn".into()].into(),
                sessions: ["vpn".into()].into(),
                drain_timeout: Duration::from_secs(600),
            },
            incarnation: 7,
            leftover: Default::default(),
            lease_until: None,
            checkpoint: None,
        };
        RunHeader { start, at: Time::from_millis(5) }
    }

    #[test]
    fn what_is_written_is_read_up_to_a_torn_end() {
        let path = tempfile::tempdir().unwrap();
        let path = path.path().join("file");
        let entries = [
            Entry::Header(Box::new(header())),
            Entry::Told(Time(6), Input::Tick),
            Entry::Told(Time(7), Input::Committed { change: 1, ok: true }),
            Entry::Told(Time(8), Input::Unauthenticated { host: "b".into() }),
        ];
        for half in entries.chunks(2) {
            let mut recorder = Recorder::open(&path).unwrap();
            half.iter().for_each(|e| recorder.note(e.clone()).unwrap());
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
    fn a_disk_that_stalls_ends_the_recording_and_holds_nobody_up() {
        let (reader, mut stalled) = io::pipe().unwrap();
        // All but a page of a pipe's capacity (64 KiB, pipe(7)), so that the queue does not fit into the rest.
        stalled.write_all(&[0; 60 * 1024]).unwrap();
        let mut recorder = Recorder::to(stalled, Path::new("recording")).unwrap();
        // More entries than the pipe and the queue hold.
        let why = (0..100_000).find_map(|i| recorder.note(Entry::Told(Time(i), Input::Tick)).err()).unwrap();
        assert!(why.contains("too slow"), "{why}");
        assert_eq!(recorder.note(Entry::Told(Time(0), Input::Tick)), Ok(()), "told once");
        assert!(!recorder.finish(Duration::from_millis(1)), "still at it");
        drop(reader);
        assert!(recorder.finish(Duration::from_secs(10)));
    }

    #[test]
    fn a_recorded_run_decides_the_same_again() {
        let decide = |mut node: Node| {
            for ms in (5..3000).step_by(50) {
                node.handle(Time::from_millis(ms), Input::Tick);
                if ms == 55 {
                    node.handle(Time::from_millis(ms), Input::Committed { change: 1, ok: true });
                }
            }
            std::iter::from_fn(|| node.poll_action()).collect::<Vec<_>>()
        };
        let first = decide(header().node());
        assert!(first.len() > 10);
        assert_eq!(decide(header().node()), first);
    }

    #[test]
    fn damaged_recordings() {
        let mut recording = Vec::new();
        let told = Entry::Told(Time(8), Input::Unauthenticated { host: "b".into() });
        for entry in [Entry::Header(Box::new(header())), told] {
            write(&mut recording, &entry, true).unwrap();
        }
        damage::hand(
            "recordings",
            &Samples::of([recording]),
            |mut bytes| {
                while let Ok(Some(_)) = next(&mut bytes) {}
            },
        );
    }
}
