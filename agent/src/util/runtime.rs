//! Creates the async runtime and threads for the agent and the CLI commands.

use std::thread::Thread;

use crate::util::error::Result;

/// Creates a single-threaded runtime. One thread is enough for the agent's messaging, and the rules
/// are managed on a separate thread.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(cannot!("start the async runtime"))
}

/// Spawns a detached thread with the given name.
pub fn thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<Thread> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
    let handle = spawned.map_err(cannot!("start the thread `{name}`"))?;
    Ok(handle.thread().clone())
}
