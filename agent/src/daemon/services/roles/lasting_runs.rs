//! Keeps track of the hooks with `kill: false` that are still running.
//!
//! They outlive the agent too, so they are recorded in the run directory. The next agent then does
//! not start a second copy of a hook while the first is running.

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use onemac_checks::LastingHook;
use onemac_core::time::Time;
use rustix::process::{Pid, WaitOptions, waitpid};
use serde::{Deserialize, Serialize};

use super::hook_id::HookId;
use crate::util::{clock, files};

const FILE: &str = "running-hooks.json";

/// How long a hook may run before it raises a warning.
pub const OVERDUE_AFTER: Duration = Duration::from_secs(600);

/// The position of `starttime` in `/proc/PID/stat`, counted from the field after the name.
const START_TIME_FIELD: usize = 19;

/// A run that has ended after its `timeout`.
pub struct Ended {
    pub hook: HookId,
    pub result: Result<(), String>,
    /// Whether the hook became due again while it was running.
    pub is_due_again: bool,
}

#[derive(Serialize, Deserialize)]
struct Run {
    hook: HookId,
    process_id: u32,
    /// When the process started, in the kernel's ticks. A process that reuses the ID differs in it.
    start_ticks: Option<u64>,
    started: Time,
    is_due_again: bool,
    /// `None` if an earlier agent has started the hook.
    #[serde(skip)]
    handle: Option<LastingHook>,
}

pub struct LastingRuns {
    file: PathBuf,
    runs: Vec<Run>,
}

/// Returns the process IDs of the hooks that earlier agents have left running.
pub fn running_hook_processes(run_dir: &Path) -> Vec<u32> {
    let runs: Vec<Run> = files::read(&run_dir.join(FILE)).unwrap_or_default();
    runs.iter().map(|run| run.process_id).collect()
}

impl LastingRuns {
    /// Takes over the runs of earlier agents. Unless `continued` is set, all hooks for the new roles
    /// are going to be due anyway.
    pub fn load(run_dir: &Path, continued: bool) -> Self {
        let file = run_dir.join(FILE);
        let mut runs: Vec<Run> = files::read(&file).unwrap_or_default();
        for run in &mut runs {
            run.is_due_again &= continued;
        }
        LastingRuns { file, runs }
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub fn has_run_of(&self, service: &str) -> bool {
        self.runs.iter().any(|run| run.hook.service == service)
    }

    /// Notes that a hook is due again if it is still running. Returns whether it is.
    pub fn defer(&mut self, hook: &HookId) -> bool {
        let Some(run) = self.runs.iter_mut().find(|run| run.hook == *hook) else {
            return false;
        };

        run.is_due_again = true;
        self.save();
        true
    }

    /// Forgets that a command was due again, because a later change of role is about to run it.
    pub fn cancel_deferred(&mut self, hook: &HookId) {
        for run in &mut self.runs {
            run.is_due_again &= !run.hook.is_same_command(hook);
        }
    }

    /// Waits for a hook that has just started. Returns `None` if it is still running at the timeout.
    pub fn wait_for(
        &mut self,
        hook: HookId,
        handle: LastingHook,
        timeout: Duration,
    ) -> Option<Result<(), String>> {
        let process_id = handle.process_id();
        self.runs.push(Run {
            hook,
            process_id,
            start_ticks: read_process(process_id).map(|process| process.start_ticks),
            started: clock::now(),
            is_due_again: false,
            handle: None,
        });
        self.save();

        let result = handle.wait(timeout);
        if result.is_some() {
            self.runs.pop();
            self.save();
        } else if let Some(run) = self.runs.last_mut() {
            run.handle = Some(handle);
        }
        result
    }

    /// Removes and returns the runs that have ended.
    pub fn take_ended(&mut self) -> Vec<Ended> {
        let mut ended = Vec::new();
        self.runs.retain(|run| {
            let Some(result) = run.poll() else {
                return true;
            };
            ended.push(Ended {
                hook: run.hook.clone(),
                result,
                is_due_again: run.is_due_again,
            });
            false
        });

        if !ended.is_empty() {
            self.save();
        }
        ended
    }

    /// Returns the hooks that have been running for [`OVERDUE_AFTER`], each with its process ID.
    pub fn overdue(&self, now: Time) -> impl Iterator<Item = (&HookId, u32)> {
        let runs = self.runs.iter();
        runs.filter(move |run| now.since(run.started) >= OVERDUE_AFTER)
            .map(|run| (&run.hook, run.process_id))
    }

    fn save(&self) {
        if self.runs.is_empty() {
            let _ = fs::remove_file(&self.file);
        } else if let Err(error) = files::write(&self.file, &self.runs) {
            tracing::warn!("cannot record the running role hooks for the next agent: {error}");
        }
    }
}

impl Run {
    /// Returns the result if the hook has ended.
    fn poll(&self) -> Option<Result<(), String>> {
        if let Some(handle) = &self.handle {
            return handle.wait(Duration::ZERO);
        }

        let process = read_process(self.process_id);
        match process.filter(|process| Some(process.start_ticks) == self.start_ticks) {
            Some(process) if !process.has_exited => None,
            Some(_) => Some(reap(self.process_id)),
            None => Some(Ok(())),
        }
    }
}

struct Process {
    start_ticks: u64,
    has_exited: bool,
}

fn read_process(id: u32) -> Option<Process> {
    let stat = fs::read(format!("/proc/{id}/stat")).ok()?;
    let stat = String::from_utf8_lossy(&stat);

    // The name may contain spaces and parentheses.
    let (_, after_name) = stat.rsplit_once(") ")?;
    let fields: Vec<&str> = after_name.split(' ').collect();
    Some(Process {
        start_ticks: fields.get(START_TIME_FIELD)?.parse().ok()?,
        has_exited: fields.first() == Some(&"Z"),
    })
}

/// Only an agent that has restarted in place is still the parent, and can learn of a failure.
fn reap(id: u32) -> Result<(), String> {
    let process = i32::try_from(id).ok().and_then(Pid::from_raw);
    let reaped = process.and_then(|it| waitpid(Some(it), WaitOptions::NOHANG).ok()?);

    match reaped.map(|(_, status)| ExitStatus::from_raw(status.as_raw())) {
        Some(status) if !status.success() => Err(status.to_string()),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use onemac_config::{Role, RoleHook};

    use super::*;

    /// Starts a hook that runs until the returned directory is deleted.
    fn start_blocked_hook() -> (tempfile::TempDir, LastingRuns, HookId) {
        let dir = tempfile::tempdir().unwrap();
        let script = format!("while test -d {}; do sleep 0.1; done", dir.path().display());
        let hook = RoleHook {
            when: vec![Role::Standby],
            command: vec!["/bin/sh".into(), "-c".into(), script],
            user: None,
            timeout: Duration::ZERO,
            kill: false,
            repeat: true,
        };
        let id = HookId::new("db", Role::Standby, &hook);

        let mut runs = LastingRuns::load(dir.path(), false);
        let handle = LastingHook::start(&hook, "db", Role::Standby).unwrap();
        assert_eq!(runs.wait_for(id.clone(), handle, hook.timeout), None);
        (dir, runs, id)
    }

    #[test]
    fn hook_is_overdue_after_ten_minutes_also_for_the_next_agent() {
        let before = clock::now();
        let (dir, runs, _) = start_blocked_hook();

        for runs in [runs, LastingRuns::load(dir.path(), false)] {
            assert_eq!(runs.overdue(before + OVERDUE_AFTER / 2).count(), 0);
            assert_eq!(runs.overdue(clock::now() + OVERDUE_AFTER).count(), 1);
        }
    }

    #[test]
    fn process_that_reuses_the_id_is_not_taken_for_the_hook() {
        let (dir, _, id) = start_blocked_hook();
        let mut next = LastingRuns::load(dir.path(), false);
        assert!(next.take_ended().is_empty());

        next.runs[0].start_ticks = Some(0);
        assert_eq!(next.take_ended().len(), 1);
        assert!(!next.defer(&id));
    }
}
