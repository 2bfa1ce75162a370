//! Keeps track of the hooks with `kill: false` that have outlived their timeout, to report those
//! that fail or hang.
//!
//! As under keepalived, they never keep another run from starting, however many there are. They
//! outlive the agent too, but the next agent knows nothing of them, and their output is lost. A hook
//! ends with the agent's container, and on `systemctl kill` without `--kill-who=main`. It also loses
//! the sandbox's `/tmp` when the unit stops.

use std::time::Duration;

use onemac_checks::LastingHook;
use onemac_config::Role;
use onemac_core::time::Time;

use super::hook_id::HookId;

/// How long a hook may run before it raises a warning.
pub const OVERDUE_AFTER: Duration = Duration::from_mins(10);

/// How long a run counts as recent.
const RECENT_FOR: Duration = Duration::from_secs(4);

/// Watching a run takes several file descriptors, which a script that hangs at every change of role
/// must not use up. Further superseded runs continue unwatched.
const MAX_SUPERSEDED: usize = 16;

/// A run that has ended after its `timeout`.
pub struct Ended {
    pub hook: HookId,
    pub result: Result<(), String>,
    /// Whether a later job has run hooks of its service, so that the result no longer matters.
    pub is_superseded: bool,
}

struct Run {
    hook: HookId,
    handle: LastingHook,
    started: Time,
    is_superseded: bool,
}

/// The runs, in the order in which they were started.
#[derive(Default)]
pub struct LastingRuns {
    runs: Vec<Run>,
}

impl LastingRuns {
    pub fn add(&mut self, hook: HookId, handle: LastingHook, started: Time) {
        self.runs.push(Run {
            hook,
            handle,
            started,
            is_superseded: false,
        });
    }

    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    pub fn has_recent_run(&self, now: Time) -> bool {
        let newest = self.runs.last();
        newest.is_some_and(|run| now.since(run.started) < RECENT_FOR)
    }

    /// Returns whether one of a service's most recent hooks is running.
    pub fn has_current_run(&self, service: &str) -> bool {
        let mut runs = self.runs.iter();
        runs.any(|run| run.hook.service == service && !run.is_superseded)
    }

    /// Returns whether an `active` hook of a service is running, and is not overdue.
    pub fn has_active_run(&self, service: &str, now: Time) -> bool {
        self.runs.iter().any(|run| {
            run.hook.service == service && run.hook.role == Role::Active && !run.is_overdue(now)
        })
    }

    /// Records that later hooks of a service are about to run.
    pub fn supersede(&mut self, service: &str) {
        for run in &mut self.runs {
            run.is_superseded |= run.hook.service == service;
        }

        // The oldest runs are kept, because they are the first to be overdue.
        let mut superseded = 0;
        self.runs.retain(|run| {
            superseded += usize::from(run.is_superseded);
            !run.is_superseded || superseded <= MAX_SUPERSEDED
        });
    }

    /// Removes and returns the runs that have ended.
    pub fn take_ended(&mut self) -> Vec<Ended> {
        let mut ended = Vec::new();
        self.runs.retain(|run| {
            let Some(result) = run.handle.wait(Duration::ZERO) else {
                return true;
            };
            ended.push(Ended {
                hook: run.hook.clone(),
                result,
                is_superseded: run.is_superseded,
            });
            false
        });
        ended
    }

    /// Returns the hooks that have been running for [`OVERDUE_AFTER`], each with its process ID.
    pub fn overdue(&self, now: Time) -> impl Iterator<Item = (&HookId, u32)> {
        let runs = self.runs.iter();
        runs.filter(move |run| run.is_overdue(now))
            .map(|run| (&run.hook, run.handle.process_id()))
    }
}

impl Run {
    fn is_overdue(&self, now: Time) -> bool {
        now.since(self.started) >= OVERDUE_AFTER
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use onemac_config::RoleHook;

    use super::*;

    const START: Time = Time(0);

    /// Starts a hook that runs until the directory is deleted.
    fn start_blocked_hook(runs: &mut LastingRuns, dir: &Path, started: Time) {
        let script = format!("while test -d {}; do sleep 1; done", dir.display());
        let hook = RoleHook {
            when: vec![Role::Standby],
            command: vec!["/bin/sh".into(), "-c".into(), script],
            user: None,
            timeout: Duration::ZERO,
            kill: false,
            repeat: true,
        };

        let handle = LastingHook::start(&hook, "db", Role::Standby, None).unwrap();
        runs.add(HookId::new("db", Role::Standby, &hook), handle, started);
    }

    #[test]
    fn hook_is_overdue_after_ten_minutes() {
        let dir = tempfile::tempdir().unwrap();
        let mut runs = LastingRuns::default();
        start_blocked_hook(&mut runs, dir.path(), START);

        assert_eq!(runs.overdue(START + OVERDUE_AFTER / 2).count(), 0);
        assert_eq!(runs.overdue(START + OVERDUE_AFTER).count(), 1);
    }

    #[test]
    fn only_the_oldest_superseded_runs_are_watched() {
        let dir = tempfile::tempdir().unwrap();
        let mut runs = LastingRuns::default();
        start_blocked_hook(&mut runs, dir.path(), START);

        for _ in 0..=MAX_SUPERSEDED {
            runs.supersede("db");
            start_blocked_hook(&mut runs, dir.path(), START + OVERDUE_AFTER);
        }

        assert_eq!(runs.runs.len(), MAX_SUPERSEDED + 1);
        assert!(runs.has_current_run("db"));
        assert_eq!(runs.overdue(START + OVERDUE_AFTER).count(), 1);
    }
}
