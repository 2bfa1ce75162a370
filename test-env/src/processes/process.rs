//! A background process that runs in a namespace during a test. It is tracked by process ID, writes
//! its output to a file, and is killed when its handle is dropped.

use std::fs::{File, OpenOptions};
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use nix::sys::prctl;
use nix::sys::signal::{Signal, kill, killpg};
use nix::unistd::Pid;

use crate::wait::poll_until;

/// A running process, which is killed when this handle is dropped.
#[derive(Debug)]
pub struct Process {
    child: Child,
    what: String,
    log: PathBuf,
}

impl Process {
    /// Starts `command`, appending its standard output and standard error to `log`. Unless
    /// `outlives` is set, the kernel kills the process when the thread that started it exits, so
    /// start long-lived processes from a long-lived thread.
    ///
    /// # Errors
    /// Returns an error if the log cannot be opened or the process cannot be started.
    pub fn start(command: Command, what: &str, log: &Path, outlives: bool) -> Result<Self> {
        let errors = open_log(log)?;
        Self::start_with_stderr(command, what, log, errors.into(), outlives)
    }

    /// Like [`Self::start`], but sends standard error to `errors`.
    ///
    /// # Errors
    /// See [`Self::start`].
    pub fn start_with_stderr(
        mut command: Command,
        what: &str,
        log: &Path,
        errors: Stdio,
        outlives: bool,
    ) -> Result<Self> {
        command
            .stdin(Stdio::null())
            .stderr(errors)
            .stdout(open_log(log)?);
        // Use a separate process group, so that Ctrl-C in the terminal only reaches the lab, which
        // then terminates its processes.
        command.process_group(0);
        if !outlives {
            // SAFETY: `prctl` is a plain system call, so it is safe to call between fork and exec.
            unsafe {
                command.pre_exec(|| prctl::set_pdeathsig(Signal::SIGKILL).map_err(Into::into));
            }
        }
        let child = command
            .spawn()
            .with_context(|| format!("could not start {what}: {command:?}"))?;
        Ok(Self {
            child,
            what: what.to_owned(),
            log: log.to_owned(),
        })
    }

    /// Returns the process ID.
    #[must_use]
    pub fn pid(&self) -> Pid {
        // On Linux, a PID always fits in an `i32`, although std returns it as a `u32`.
        Pid::from_raw(self.child.id().cast_signed())
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// Returns an error if the process has exited and been reaped.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        kill(self.pid(), signal)
            .with_context(|| format!("could not send {signal} to {}", self.what))
    }

    /// Sends a signal to the process and all processes that it has started.
    ///
    /// # Errors
    /// Returns an error if all of them have exited.
    pub fn signal_all(&self, signal: Signal) -> Result<()> {
        killpg(self.pid(), signal)
            .with_context(|| format!("could not send {signal} to {}", self.what))
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        matches!(self.child.try_wait(), Ok(None))
    }

    /// Returns the exit status if the process has exited.
    pub fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits for the process to exit on its own.
    ///
    /// # Errors
    /// Returns an error if it is still running after `limit`. The message includes the end of its
    /// log.
    pub fn wait_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let mut status = None;
        let waited = poll_until(limit, || {
            status = self.child.try_wait()?;
            Ok(status.is_some())
        });
        match status {
            Some(status) => Ok(status),
            None => {
                bail!(
                    "{} did not end ({:?}); its log ends:\n{}",
                    self.what,
                    waited.err(),
                    self.log_tail(20)
                )
            }
        }
    }

    /// Kills the process immediately, as a crash would, and reaps it.
    pub fn kill(&mut self) {
        // These calls fail only if the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Returns the last lines of the process's output.
    #[must_use]
    pub fn log_tail(&self, lines: usize) -> String {
        tail(&self.log, lines)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the exit code as a shell would report it, which is 128 plus the signal number for a
/// process that was killed by a signal.
pub(crate) fn shell_code(status: ExitStatus) -> i32 {
    status
        .code()
        .unwrap_or_else(|| 128 + status.signal().unwrap_or(0))
}

/// Returns the last lines of a text file, or the error in parentheses if it cannot be read.
pub(crate) fn tail(path: &Path, lines: usize) -> String {
    match std::fs::read_to_string(path) {
        Ok(text) => {
            let all: Vec<&str> = text.lines().collect();
            all[all.len().saturating_sub(lines)..].join("\n")
        }
        Err(error) => format!("({}: {error})", path.display()),
    }
}

fn open_log(path: &Path) -> Result<File> {
    OpenOptions::new()
        .create(true)
        .append(true)
        .open(path)
        .with_context(|| format!("could not open the log {}", path.display()))
}

/// Returns the ID of the thread of `process` that has this name.
pub(crate) fn find_thread(process: Pid, name: &str) -> Result<Pid> {
    for task in std::fs::read_dir(format!("/proc/{process}/task"))? {
        let task = task?;
        let comm = std::fs::read_to_string(task.path().join("comm"));
        if comm.is_ok_and(|comm| comm.trim() == name) {
            return Ok(Pid::from_raw(task.file_name().to_string_lossy().parse()?));
        }
    }
    bail!("process {process} has no thread named {name}")
}
