//! The asynchronous runtime of the agent and of commands, and their threads.

use std::thread::Thread;

use crate::util::error::Result;

/// One thread is enough for all that an agent has to say; the rules have their own.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(cannot!("start the async runtime"))
}

/// Starts a thread of this name, which nobody joins.
pub fn thread(name: &str, run: impl FnOnce() + Send + 'static) -> Result<Thread> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn(run);
    Ok(spawned.map_err(cannot!("start the thread `{name}`"))?.thread().clone())
}
