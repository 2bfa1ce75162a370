//! The processes of a command that has been started.

use std::os::fd::OwnedFd;
use std::process::{Child, ExitStatus};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use onemac_linux::sys::Watched;
use rustix::io::retry_on_intr;
use rustix::process::{
    Pid, PidfdFlags, Signal, WaitOptions, kill_process_group, pidfd_open, waitpgid, waitpid,
};
use tokio::net::unix::pipe::Receiver;

use crate::killer::Killer;

/// The agent's memory is locked, so the stack is kept small.
const REAPER_STACK: usize = 64 << 10;

/// A command and its process group. Dropping it kills the command if that is still running.
#[derive(Debug)]
pub(crate) struct Running {
    child: Child,
    pub(crate) group: Pid,
    /// Becomes readable when the process exits.
    pub(crate) pidfd: Watched<OwnedFd>,
    /// The command's stdout and stderr, until they are handed over.
    pub(crate) output: Option<Receiver>,
    killer: Option<Killer>,
    has_had_killer: bool,
    /// Whether the group has been signalled, or is to be left alone.
    is_settled: bool,
    /// Whether dropping this value leaves the command running.
    pub(crate) is_lasting: bool,
}

impl Running {
    /// Starts watching the leader of a process group. The group is killed if that fails.
    pub(crate) fn new(child: Child, output: Receiver) -> io::Result<Self> {
        let group = Pid::from_child(&child);
        let pidfd = pidfd_open(group, PidfdFlags::empty())
            .map_err(io::Error::from)
            .and_then(Watched::new)
            .inspect_err(|_| {
                let _ = kill_process_group(group, Signal::KILL);
                reap_later(group);
            })?;

        Ok(Running {
            child,
            group,
            pidfd,
            output: Some(output),
            killer: None,
            has_had_killer: false,
            is_settled: false,
            is_lasting: false,
        })
    }

    /// Makes sure that the command is killed if the agent ends. Unlike with a parent-death signal,
    /// it gets its time to clean up.
    pub(crate) fn end_with_agent(&mut self) {
        self.killer = self.start_killer();
    }

    fn start_killer(&mut self) -> Option<Killer> {
        self.has_had_killer = true;
        let killer = Killer::start(self.group, self.output.as_ref()?);
        killer
            .inspect_err(|error| tracing::debug!("cannot prepare to end a command: {error}"))
            .ok()
    }

    /// Sends SIGTERM to the group, and SIGKILL two seconds later. Does not wait for either.
    pub(crate) fn terminate(&mut self) {
        if std::mem::replace(&mut self.is_settled, true) {
            return;
        }

        let killer = self.killer.take().or_else(|| self.start_killer());
        if killer.is_some_and(|killer| killer.kill_group().is_ok()) {
            // The killer may have been stopped together with the group.
            let _ = kill_process_group(self.group, Signal::CONT);
        } else {
            // No process can be started, for example after a fork bomb.
            let _ = kill_process_group(self.group, Signal::KILL);
        }
    }

    /// Kills what a command that has exited has left in its group. The ID cannot have been reused,
    /// because the leader has not been reaped.
    pub(crate) fn kill_leftovers(&mut self) {
        if !self.is_settled {
            let _ = kill_process_group(self.group, Signal::KILL);
        }
        self.release();
    }

    /// Leaves the group alone from now on.
    pub(crate) fn release(&mut self) {
        self.is_settled = true;
        if let Some(killer) = self.killer.take() {
            killer.dismiss();
        }
    }

    /// Reaps the command and returns its status if it has exited.
    pub(crate) fn try_reap(&mut self) -> Option<ExitStatus> {
        let status = self.child.try_wait().ok().flatten()?;
        self.release();
        Some(status)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if !self.is_lasting {
            self.terminate();
        }
        if self.try_reap().is_none() || (self.has_had_killer && adopts_orphans()) {
            reap_later(self.group);
        }
    }
}

/// Whether this is the first process of a container, which becomes the parent of the helper shells.
pub(crate) fn adopts_orphans() -> bool {
    std::process::id() == 1
}

/// Reaps the commands that the previous agent left behind when it executed this one. Call this
/// before any process is started.
pub fn reap_inherited_children() {
    let list = format!("/proc/self/task/{}/children", std::process::id());
    let children = fs::read_to_string(list).unwrap_or_default();

    let ids = children.split_whitespace().flat_map(str::parse);
    for child in ids.filter_map(Pid::from_raw) {
        in_reaper_thread(move || {
            let _ = retry_on_intr(|| waitpid(Some(child), WaitOptions::empty()));
        });
    }
}

/// Reaps this process's children in a group, until none is left.
pub(crate) fn reap_later(group: Pid) {
    in_reaper_thread(
        move || {
            while retry_on_intr(|| waitpgid(group, WaitOptions::empty())).is_ok() {}
        },
    );
}

/// Uses a thread, because the caller's runtime may end first.
fn in_reaper_thread(reap: impl FnOnce() + Send + 'static) {
    let reaper = thread::Builder::new()
        .name("reaper".into())
        .stack_size(REAPER_STACK);
    if let Err(error) = reaper.spawn(reap) {
        tracing::debug!("cannot wait for a command: {error}");
    }
}

/// The earlier runs of a command that were killed but may not have exited yet.
#[derive(Debug, Default)]
pub(crate) struct KilledRuns(Vec<KilledRun>);

#[derive(Debug)]
struct KilledRun {
    running: Running,
    killed_at: Instant,
}

impl KilledRuns {
    /// Leaves a busy host time to deliver SIGKILL, which is due after two seconds.
    const STUCK_AFTER: Duration = Duration::from_secs(4);

    pub(crate) fn add(&mut self, running: Running) {
        let killed_at = Instant::now();
        self.0.push(KilledRun { running, killed_at });
    }

    /// Forgets the runs that have exited.
    pub(crate) fn reap(&mut self) {
        self.0.retain_mut(|run| run.running.try_reap().is_none());
    }

    /// Whether a run has survived SIGKILL, so that further ones would pile up. A run that only
    /// ignores SIGTERM must not fail the next ones.
    pub(crate) fn has_stuck_run(&self) -> bool {
        self.0
            .iter()
            .any(|run| run.killed_at.elapsed() > Self::STUCK_AFTER)
    }
}
