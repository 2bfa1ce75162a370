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
const POLL_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
struct ControlFlags {
    stall: AtomicBool,
    end: AtomicBool,
}

impl ControlFlags {
    fn is_set(&self, wish: &AtomicBool) -> bool {
        wish.load(Ordering::Relaxed)
    }
}

/// A pipe that copies an agent's log to a file until its reader is stalled. The reader exits when
/// this value is dropped.
#[derive(Debug)]
pub struct LogPipe {
    write: OwnedFd,
    flags: Arc<ControlFlags>,
}

impl LogPipe {
    /// Opens the pipe and appends its output to `log`.
    ///
    /// # Errors
    /// Returns an error if the pipe cannot be created or the file cannot be opened.
    pub fn open(log: &Path) -> Result<Self> {
        let mut log = OpenOptions::new().create(true).append(true).open(log)?;
        let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC)?;
        let flags = Arc::new(ControlFlags::default());
        spawn({
            let flags = Arc::clone(&flags);
            move || {
                let mut read = File::from(read);
                let mut buffer = [0; 4096];
                while !flags.is_set(&flags.end) {
                    if flags.is_set(&flags.stall) || !readable(&read) {
                        sleep(POLL_INTERVAL);
                        continue;
                    }
                    let Ok(length @ 1..) = read.read(&mut buffer) else {
                        return;
                    };
                    // Ignore write errors, which will show up as missing log lines.
                    let _ = log.write_all(&buffer[..length]);
                }
            }
        });
        Ok(Self { write, flags })
    }

    /// Returns the write end of the pipe, for the agent to use.
    ///
    /// # Errors
    /// Returns an error if there are too many open files.
    pub fn write_end(&self) -> Result<OwnedFd> {
        Ok(self.write.try_clone()?)
    }

    /// Stalls the reader and fills the pipe, so that there is no room for the next line.
    ///
    /// # Errors
    /// Returns an error if the pipe cannot be reopened.
    pub fn stall(&self) -> Result<()> {
        self.flags.stall.store(true, Ordering::Relaxed);
        // Wait for the reader to finish its last read.
        sleep(POLL_INTERVAL * 5);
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
        self.flags.stall.store(false, Ordering::Relaxed);
    }
}

impl Drop for LogPipe {
    fn drop(&mut self) {
        self.flags.end.store(true, Ordering::Relaxed);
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
    flags: Arc<ControlFlags>,
}

impl Supervisor {
    /// Starts listening on a new socket.
    ///
    /// # Errors
    /// Returns an error if the path already exists.
    pub fn listen(path: &Path) -> Result<Self> {
        let socket =
            UnixDatagram::bind(path).with_context(|| format!("no socket at {}", path.display()))?;
        socket.set_read_timeout(Some(POLL_INTERVAL))?;
        let (heard, flags) = (
            Arc::new(AtomicUsize::new(0)),
            Arc::new(ControlFlags::default()),
        );
        spawn({
            let (heard, flags) = (Arc::clone(&heard), Arc::clone(&flags));
            move || {
                let mut buffer = [0; 4096];
                while !flags.is_set(&flags.end) {
                    if flags.is_set(&flags.stall) {
                        sleep(POLL_INTERVAL);
                    } else if socket.recv(&mut buffer).is_ok() {
                        heard.fetch_add(1, Ordering::Relaxed);
                    }
                }
            }
        });
        Ok(Self {
            path: path.to_owned(),
            heard,
            flags,
        })
    }

    /// Returns the environment variable that points an agent to the socket.
    #[must_use]
    pub fn environment(&self) -> (String, std::ffi::OsString) {
        ("NOTIFY_SOCKET".to_owned(), self.path.clone().into())
    }

    /// Returns the number of messages received.
    #[must_use]
    pub fn received(&self) -> usize {
        self.heard.load(Ordering::Relaxed)
    }

    /// Stops reading, so that the socket's queue fills up.
    pub fn stall(&self) {
        self.flags.stall.store(true, Ordering::Relaxed);
    }

    /// Resumes reading.
    pub fn resume(&self) {
        self.flags.stall.store(false, Ordering::Relaxed);
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        self.flags.end.store(true, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wait::poll_until;

    #[test]
    fn stalled_pipe_blocks_writes_until_resumed() -> Result<()> {
        let log = std::env::temp_dir().join(format!("onemac-pipe-{}", std::process::id()));
        let pipe = LogPipe::open(&log)?;
        let mut end = File::from(pipe.write_end()?);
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
