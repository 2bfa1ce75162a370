//! CPU-bound processes at every scheduling priority below the agent's.

use std::process::Command;

use anyhow::Result;

use crate::lab::Lab;
use crate::processes::process::Process;

/// Commands with which each process sets its own priority: normal scheduling from the lowest to the
/// highest priority, then batch and idle scheduling. The agent runs at the lowest real-time
/// priority, so these cover every class below it.
const KINDS: &[&str] = &[
    "renice -n 19 -p $$",
    "renice -n 0 -p $$",
    "renice -n -20 -p $$",
    "renice -n 0 -p $$ && chrt --batch --pid 0 $$",
    "chrt --idle --pid 0 $$",
];

/// CPU-bound processes of each kind. They are terminated on drop.
#[derive(Debug)]
pub struct CpuHogs {
    _hogs: Vec<Process>,
}

impl CpuHogs {
    /// Starts one process of each kind per CPU.
    ///
    /// # Errors
    /// Returns an error if a process cannot be started.
    pub fn start(lab: &Lab) -> Result<Self> {
        let processors = std::thread::available_parallelism()?.get();
        let start = |kind: &&str| {
            let mut command = Command::new("sh");
            command.args(["-c", &format!("{kind} && while :; do :; done")]);
            Process::start(command, "a hog", &lab.dir().join("hogs.log"), false)
        };
        let kinds = KINDS
            .iter()
            .flat_map(|kind| std::iter::repeat_n(kind, processors));
        Ok(Self {
            _hogs: kinds.map(start).collect::<Result<_>>()?,
        })
    }
}
