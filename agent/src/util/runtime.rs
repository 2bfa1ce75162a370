//! Creates the async runtime and threads for the agent and the CLI commands.
//!
//! A panic in one of these threads ends the agent, unless it happens inside [`panics::recover`].

use std::thread::Thread;

use onemac_linux::sys::drop_realtime_priority;

use crate::util::error::Result;
use crate::util::panics;

/// Creates a single-threaded runtime. One thread is enough for the agent's messaging, and the rules
/// are managed on a separate thread.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(cannot!("start the async runtime"))
}

/// Spawns a detached thread with normal priority, which cannot take the CPU from lease renewal.
pub fn thread(name: &'static str, run: impl FnOnce() + Send + 'static) -> Result<Thread> {
    realtime_thread(name, move || {
        if let Err(error) = drop_realtime_priority() {
            tracing::warn!("cannot lower the priority of the thread `{name}`: {error}");
        }
        run();
    })
}

/// Spawns a detached thread that inherits the caller's priority. Use it only for work that serving
/// or failover waits for, and that does not grow with the number of clients.
pub fn realtime_thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<Thread> {
    let spawned = std::thread::Builder::new()
        .name(name.into())
        .spawn(|| panics::essential(run));
    let handle = spawned.map_err(cannot!("start the thread `{name}`"))?;
    Ok(handle.thread().clone())
}
