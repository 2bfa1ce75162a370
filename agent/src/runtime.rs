//! The asynchronous runtime of the agent and of commands.

use crate::failure::{Failure, Result};

/// One thread is enough for all that an agent has to say; the rules have their own.
pub fn runtime() -> Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|e| Failure::failed(format_args!("cannot start the runtime: {e}")))
}
