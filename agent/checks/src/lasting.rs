//! Runs a role hook that is never killed.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::thread;
use std::time::Duration;

use onemac_config::{Role, RoleHook};
use onemac_linux::sys::drop_realtime_priority;
use tokio::runtime;
use tokio::sync::oneshot;

use crate::deadline::Deadline;
use crate::exec::{self, CommandInput, Execution, Lifetime};
use crate::failure::{Cause, CommandError, Failure, Step, io_text};
use crate::permissions::Examiner;
use crate::running::KilledRuns;

/// How long the hook's files may take to respond. Its `timeout` may be too short for a busy host.
const EXAMINATION_LIMIT: Duration = Duration::from_secs(10);

/// A role hook that runs until it exits by itself, however long that takes and however much it
/// prints. If this value is dropped or the agent ends, the hook keeps running, and its further
/// output is discarded.
#[derive(Debug)]
pub struct LastingHook {
    process_id: u32,
    outcome: Receiver<Result<(), String>>,
    /// Dropping it ends the thread, which closes its file descriptors.
    _interest: oneshot::Sender<()>,
}

impl LastingHook {
    /// Starts the hook, and a thread that logs its output. The hook's `timeout` is not used.
    ///
    /// # Errors
    /// Returns a short message that explains why the command could not be started.
    pub fn start(
        hook: &RoleHook,
        service: &str,
        role: Role,
        previous: Option<Role>,
    ) -> Result<Self, String> {
        let (report_start, started) = channel();
        let (report_outcome, outcome) = channel();
        let (interest, dropped) = oneshot::channel();
        let hook = hook.clone();
        let service = service.to_owned();

        let attend = move || {
            let input = CommandInput::Role {
                service: &service,
                role,
                previous,
            };
            let result = run(&hook, input, dropped, |process_id| {
                let _ = report_start.send(process_id);
            });
            let _ = report_outcome.send(result.map_err(|failure| failure.to_string()));
        };
        thread::Builder::new()
            .name("lasting-hook".into())
            .spawn(attend)
            .map_err(|error| format!("cannot start the command: {}", io_text(&error)))?;

        match started.recv() {
            Ok(process_id) => Ok(LastingHook {
                process_id,
                outcome,
                _interest: interest,
            }),
            Err(_) => Err(match outcome.recv() {
                Ok(Err(why)) => why,
                _ => CommandError::UnknownStatus.to_string(),
            }),
        }
    }

    /// Returns the ID of the hook's process.
    #[must_use]
    pub fn process_id(&self) -> u32 {
        self.process_id
    }

    /// Waits at most `limit`, which may be zero. Returns the outcome, or `None` if the hook is
    /// still running. Do not call this again once it has returned the outcome.
    #[must_use]
    pub fn wait(&self, limit: Duration) -> Option<Result<(), String>> {
        match self.outcome.recv_timeout(limit) {
            Ok(outcome) => Some(outcome),
            Err(RecvTimeoutError::Timeout) => None,
            Err(RecvTimeoutError::Disconnected) => {
                Some(Err(CommandError::UnknownStatus.to_string()))
            }
        }
    }
}

fn run(
    hook: &RoleHook,
    input: CommandInput<'_>,
    dropped: oneshot::Receiver<()>,
    on_start: impl FnOnce(u32),
) -> Result<(), Failure> {
    drop_realtime_priority().map_err(Cause::from)?;
    let runtime = runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(Cause::from)?;

    let user = exec::user_of(hook);
    runtime.block_on(async {
        let mut examiner = Examiner::default();
        let approval = examiner.approve(&hook.command, Some(&user));
        let deadline = Deadline::start(EXAMINATION_LIMIT);
        deadline.step(Step::Examination, approval).await??;

        let execution = Execution::start(&hook.command, Some(&user), input, Lifetime::Unlimited)?;
        on_start(execution.process_id());

        let mut killed = KilledRuns::default();
        tokio::select! {
            result = execution.finish(&mut killed) => result.map(drop),
            _ = dropped => Ok(()),
        }
    })
}
