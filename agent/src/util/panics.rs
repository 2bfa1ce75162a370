//! Makes sure that no panic in the agent goes unnoticed.
//!
//! - Work inside [`recover`] is resumed after a delay. All hosts may meet the same input, so work
//!   that serving does not depend on must not end the agent.
//! - The end of a thread inside [`essential`] ends the agent.
//! - A [supervised](mark_task_as_supervised) tokio task is restarted by its supervisor.
//! - Any other panic, such as that of another task, causes a warning until the next restart.
//!
//! Paced jobs, the closer, the exporters, the ARP responder, the event writer, the traffic and load
//! meters and chitchat's task are restarted. A panic in the role hooks' thread ends the agent with
//! exit code 1, and no `stopped` hooks run. `storage::crash_backoff` delays the starts that follow
//! such exits.

use std::cell::Cell;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::OnceLock;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task;

/// How long a thread pauses after a panic.
const RESTART_DELAY: Duration = Duration::from_secs(5);

static DEAD_THREAD: OnceLock<String> = OnceLock::new();
static UNREPORTED: Mutex<Vec<Panic>> = Mutex::new(Vec::new());

thread_local! {
    static WILL_RECOVER: Cell<bool> = const { Cell::new(false) };
    static SUPERVISED_TASK: Cell<Option<task::Id>> = const { Cell::new(None) };
}

/// A panic, without its message. That may quote any input, so only the log has it.
#[derive(Debug, PartialEq, Eq)]
pub struct Panic {
    pub thread: String,
    pub is_recovered: bool,
}

/// Runs the body of a thread that the agent cannot do without.
pub fn essential(run: impl FnOnce()) {
    if catch_unwind(AssertUnwindSafe(run)).is_err() {
        DEAD_THREAD.get_or_init(thread_name);
    }
}

/// Returns the name of the first essential thread that has panicked.
pub fn dead_thread() -> Option<&'static str> {
    DEAD_THREAD.get().map(String::as_str)
}

/// Runs `work`. If it panics, this pauses and returns `None`, and the caller must discard any state
/// that may be inconsistent.
pub fn recover<T>(work: impl FnOnce() -> T) -> Option<T> {
    let previous = WILL_RECOVER.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(|| {
        inject_if_requested();
        work()
    }));
    WILL_RECOVER.set(previous);

    if outcome.is_err() {
        thread::sleep(RESTART_DELAY);
    }
    outcome.ok()
}

/// Runs `work` again after every panic, until it returns.
pub fn restart_on_panic<T>(mut work: impl FnMut() -> T) -> T {
    loop {
        if let Some(result) = recover(&mut work) {
            return result;
        }
    }
}

/// Leaves a panic of the current task to a supervisor, which calls [`record_restart`]. A thread can
/// have one such task at a time.
pub fn mark_task_as_supervised() {
    SUPERVISED_TASK.set(task::try_id());
}

/// Records that a supervised task has ended, and will be restarted.
pub fn record_restart(name: &str) {
    add_unreported(Panic {
        thread: name.into(),
        is_recovered: true,
    });
}

/// Records that this thread is panicking. Call this from the panic hook.
pub fn record() {
    let is_supervised = task::try_id().is_some_and(|id| SUPERVISED_TASK.get() == Some(id));
    if !is_supervised {
        add_unreported(Panic {
            thread: thread_name(),
            is_recovered: WILL_RECOVER.get(),
        });
    }
}

fn add_unreported(panic: Panic) {
    let mut unreported = UNREPORTED.lock();
    if !unreported.contains(&panic) {
        unreported.push(panic);
    }
}

/// Returns the panics since the last call.
pub fn take_unreported() -> Vec<Panic> {
    std::mem::take(&mut UNREPORTED.lock())
}

/// In a debug build, panics if the directory `ONEMAC_TEST_PANICS` has a file with the name of this
/// thread. The file is removed.
pub fn inject_if_requested() {
    inject_into(&thread_name());
}

/// Like [`inject_if_requested`], for a task with this name.
pub fn inject_into(name: &str) {
    if cfg!(debug_assertions)
        && let Some(directory) = std::env::var_os("ONEMAC_TEST_PANICS")
    {
        let request = std::path::Path::new(&directory).join(name);
        let is_requested = std::fs::remove_file(request).is_ok();
        assert!(!is_requested, "a test has requested this panic");
    }
}

fn thread_name() -> String {
    thread::current().name().unwrap_or("unnamed").into()
}
