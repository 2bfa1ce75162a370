//! Readers of an agent's log and systemd notifications that can be made to stall.

use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{sleep, spawn};
use std::time::Duration;

use anyhow::{Context, Result};
use nix::fcntl::OFlag;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

/// Interval at which a reader checks whether it should stall or exit.
const LOOK: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct Wishes {
    stall: AtomicBool,
    end: AtomicBool,
}

impl Wishes {
    fn are(&self, wish: &AtomicBool) -> bool {
        wish.load(Ordering::Relaxed)
    }
}

/// A pipe that copies an agent's log to a file until its reader is stalled. The reader exits when this value is
/// dropped.
#[derive(Debug)]
pub struct LogPipe {
    write: OwnedFd,
    wishes: Arc<Wishes>,
}

impl LogPipe {
    /// Opens the pipe and appends its output to `log`.
    ///
    /// # Errors
    /// Returns an error if the pipe cannot be created or the file cannot be opened.
    pub fn lay(log: &Path) -> Result<Self> {
        let mut log = OpenOptions::new().create(true).append(true).open(log)?;
        let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        let wishes = Arc::new(Wishes::default());
        spawn({
            let wishes = Arc::clone(&wishes);
            move || {
                let mut read = File::from(read);
                let mut buffer = [0; 4096];
                while !wishes.are(&wishes.end) {
                    if wishes.are(&wishes.stall) || !readable(&read) {
                        sleep(LOOK);
                        continue;
                    }
                    let Ok(length @ 1..) = read.read(&mut buffer) else { return };
                    // Ignore write errors, which will show up as missing log lines.
                    let _ = log.write_all(&buffer[..length]);
                }
            }
        });
        Ok(Self { write, wishes })
    }

    /// Returns the write end of the pipe, for the agent to use.
    ///
    /// # Errors
    /// Returns an error if there are too many open files.
    pub fn end(&self) -> Result<OwnedFd> {
        Ok(self.write.try_clone()?)
    }

    /// Stalls the reader and fills the pipe, so that there is no room for the next line.
    ///
    /// # Errors
    /// Returns an error if the pipe cannot be reopened.
    pub fn stall(&self) -> Result<()> {
        self.wishes.stall.store(true, Ordering::Relaxed);
        // Wait for the reader to finish its last read.
        sleep(LOOK * 5);
        // Reopen the pipe, so that the agent's descriptor stays in blocking mode.
        let mut filler = OpenOptions::new()
            .write(true)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(format!("/proc/self/fd/{}", self.write.as_raw_fd()))?;
        for size in [4096, 1] {
            while filler.write(&vec![b'\n'; size]).is_ok() {}
        }
        Ok(())
    }

    /// Resumes reading.
    pub fn resume(&self) {
        self.wishes.stall.store(false, Ordering::Relaxed);
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.wishes.end.store(true, Ordering::Relaxed);
    }
}

fn readable(file: &File) -> bool {
    let mut fds = [PollFd::new(file.as_fd(), PollFlags::POLLIN)];
    poll(&mut fds, PollTimeout::ZERO).is_ok_and(|ready| ready > 0)
}

/// A fake systemd that reads the notification socket until it is stalled. It stops when dropped.
#[derive(Debug)]
pub struct Supervisor {
    path: PathBuf,
    heard: Arc<AtomicUsize>,
    wishes: Arc<Wishes>,
}

impl Supervisor {
    /// Starts listening on a new socket.
    ///
    /// # Errors
    /// Returns an error if the path already exists.
    pub fn listen(path: &Path) -> Result<Self> {
        let socket = UnixDatagram::bind(path).with_context(|| format!("no socket at {}", path.display()))?;
        socket.set_read_timeout(Some(LOOK))?;
        let (heard, wishes) = (Arc::new(AtomicUsize::new(0)), Arc::new(Wishes::default()));
        spawn({
            let (heard, wishes) = (Arc::clone(&heard), Arc::clone(&wishes));
            move || {
                let mut buffer = [0; 4096];
                while !wishes.are(&wishes.end) {
                    if wishes.are(&wishes.stall) {
                        sleep(LOOK);
                    } else if socket.recv(&mut buffer).is_ok() {
                        heard.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
        Ok(Self { path: path.to_owned(), heard, wishes })
    }

    /// Returns the environment variable that points an agent to the socket.
    #[must_use]
    pub fn environment(&self) -> (String, std::ffi::OsString) {
        ("NOTIFY_SOCKET".to_owned(), self.path.clone().into())
    }

    /// Returns the number of messages received.
    #[must_use]
    pub fn heard(&self) -> usize {
        self.heard.load(Ordering::Relaxed)
    }

    /// Stops reading, so that the socket's queue fills up.
    pub fn stall(&self) {
        self.wishes.stall.store(true, Ordering::Relaxed);
    }

    /// Resumes reading.
    pub fn resume(&self) {
        self.wishes.stall.store(false, Ordering::Relaxed);
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.wishes.end.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::poll_until;

    #[test]
    fn stalled_pipe_blocks_writes_until_resumed() -> Result<()> {
        let log = std::env::temp_dir().join(format!("onemac-pipe-{}", std::process::id()));
        let pipe = LogPipe::lay(&log)?;
        let mut end = File::from(pipe.end()?);
        end.write_all(b"before\n")?;
        let logged = |text: &str| Ok(std::fs::read_to_string(&log)?.contains(text));
        poll_until(Duration::from_secs(10), || logged("before"))?;
        pipe.stall()?;
        let mut filler = OpenOptions::new()
            .write(true)
            .custom_flags(OFlag::O_NONBLOCK.bits())
            .open(format!("/proc/self/fd/{}", end.as_raw_fd()))?;
        assert!(filler.write(b"x").is_err(), "there is room");
        pipe.resume();
        end.write_all(b"after\n")?;
        poll_until(Duration::from_secs(10), || logged("after"))?;
        std::fs::remove_file(&log)?;
        Ok(())
    }
}
