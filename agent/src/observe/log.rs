//! Non-blocking logging to standard error or the journal.
//!
//! The destination (a pipe, the journal, or a file on a full disk) may stall, and the event loop
//! must not stall with it. Lines are therefore passed to a dedicated thread through a bounded
//! queue. If the queue is full, lines are dropped and counted, and the event loop raises a warning.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};

use crate::observe::conditions::LocalFault;
use crate::observe::warnings::Warnings;

/// Maximum number of queued lines. This is several minutes of output from a busy agent, or a few
/// hundred KiB.
const QUEUE: usize = 2048;

/// How long the warning about dropped lines lasts after the last loss.
const WARNING_DURATION: Duration = Duration::from_mins(10);

/// A handle to the log queue. Clones share the same queue.
#[derive(Clone)]
pub struct Log(Arc<Shared>);

struct Shared {
    queue: Mutex<Queue>,
    changed: Condvar,
}

#[derive(Default)]
struct Queue {
    lines: VecDeque<Vec<u8>>,
    /// Whether a line has been dequeued but not yet written.
    writing: bool,
    /// Whether the queue filled up and has not yet drained to half its capacity.
    full: bool,
    /// Whether the last write failed.
    failed: bool,
    /// Number of lines that were dropped or could not be written.
    lost: u64,
}

/// Statistics about dropped log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Losses {
    /// Number of lines lost so far.
    pub lines: u64,
    /// Whether lines are currently being dropped.
    pub ongoing: bool,
}

impl Log {
    /// Creates a log that writes to standard error from a dedicated thread.
    ///
    /// It does not write through [`io::stderr`], whose lock would be held for as long as a write is
    /// blocked.
    pub fn to_stderr() -> io::Result<Self> {
        Self::to_writer(File::from(io::stderr().as_fd().try_clone_to_owned()?))
    }

    /// Creates a log that writes each line to `destination` immediately, from a dedicated thread.
    pub fn to_writer(mut destination: impl Write + Send + 'static) -> io::Result<Self> {
        let log = Log(Arc::new(Shared {
            queue: Mutex::default(),
            changed: Condvar::new(),
        }));

        let shared = log.clone();
        thread::Builder::new()
            .name("log".into())
            .spawn(move || shared.run_writer(&mut destination))?;
        Ok(log)
    }

    /// Queues a line, or counts it as dropped if the queue is full. Never blocks on the
    /// destination.
    pub fn push_line(&self, line: &[u8]) {
        let mut queue = self.0.queue.lock();
        if queue.full {
            queue.lost += 1;
            return;
        }

        queue.lines.push_back(line.to_vec());
        queue.full = queue.lines.len() >= QUEUE;
        self.0.changed.notify_all();
    }

    pub fn losses(&self) -> Losses {
        let queue = self.0.queue.lock();
        Losses {
            lines: queue.lost,
            ongoing: queue.full || queue.failed,
        }
    }

    /// Raises a warning while lines are being dropped and for some time afterwards. Returns the
    /// value to pass as `before` in the next call.
    pub fn warn_of_losses(&self, before: Losses, warnings: &Warnings) -> Losses {
        let losses = self.losses();
        if losses.ongoing {
            warnings.raise_for(WARNING_DURATION, LocalFault::LogBlocked);
        } else if losses != before {
            let count = losses.lines;
            warnings.raise_for(WARNING_DURATION, LocalFault::LogLinesDropped { count });
        }
        losses
    }

    /// Waits up to `limit` for the queue to drain. Returns whether it did.
    pub fn finish(&self, limit: Duration) -> bool {
        let mut queue = self.0.queue.lock();
        let wait = self.0.changed.wait_while_for(
            &mut queue,
            |queue| queue.writing || !queue.lines.is_empty(),
            limit,
        );
        !wait.timed_out()
    }

    fn run_writer(&self, destination: &mut impl Write) {
        loop {
            if let Some(line) = self.take_next_line() {
                let result = destination.write_all(&line);
                self.record_write(&result);
            }
        }
    }

    /// Waits for a line, and marks it as being written.
    fn take_next_line(&self) -> Option<Vec<u8>> {
        let mut queue = self.0.queue.lock();
        self.0
            .changed
            .wait_while(&mut queue, |queue| queue.lines.is_empty());
        let line = queue.lines.pop_front()?;

        // Resume only once the queue is half empty. Resuming at the first free slot would cause
        // many small gaps.
        if queue.lines.len() <= QUEUE / 2 {
            queue.full = false;
        }
        queue.writing = true;
        Some(line)
    }

    fn record_write(&self, result: &io::Result<()>) {
        let mut queue = self.0.queue.lock();
        queue.writing = false;
        queue.failed = result.is_err();
        if queue.failed {
            queue.lost += 1;
        }
        self.0.changed.notify_all();
    }
}

/// Shortens text to at most `max_bytes`, without splitting a character.
pub(super) fn truncate_to_bytes(text: &mut String, max_bytes: usize) {
    text.truncate(text.floor_char_boundary(max_bytes));
}

/// Lets `tracing` use the log as a writer. Each write is one line.
impl Write for Log {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push_line(line);
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead, BufReader};

    #[test]
    fn counts_lines_dropped_while_reader_is_stalled() {
        let (reader, writer) = io::pipe().unwrap();
        let log = Log::to_writer(writer).unwrap();
        let line = [b"x".repeat(99), b"\n".to_vec()].concat();
        // Write more lines than a pipe (64 KiB) and the queue can hold.
        let sent = 4 * QUEUE as u64;
        (0..sent).for_each(|_| log.push_line(&line));
        let lost = log.losses().lines;
        assert!(lost > 0 && log.losses().ongoing);
        assert!(!log.finish(Duration::from_millis(50)));

        let reading = thread::spawn(move || {
            let lines = BufReader::new(reader).lines().map(Result::unwrap);
            lines.take_while(|line| line != "after").collect::<Vec<_>>()
        });
        while log.losses().ongoing {
            thread::yield_now();
        }
        log.push_line(b"after\n");
        let lines = reading.join().unwrap();
        assert_eq!(
            lines.iter().filter(|line| line.len() == 99).count() as u64,
            sent - lost
        );
        assert_eq!(
            log.losses(),
            Losses {
                lines: lost,
                ongoing: false
            }
        );
    }

    #[test]
    fn closed_pipe_only_drops_lines() {
        let (reader, writer) = io::pipe().unwrap();
        drop(reader);
        let log = Log::to_writer(writer).unwrap();
        log.push_line(b"to nobody\n");
        assert!(log.finish(Duration::from_secs(10)));
        assert_eq!(
            log.losses(),
            Losses {
                lines: 1,
                ongoing: true
            }
        );
    }
}
