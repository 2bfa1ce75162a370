//! The control socket, by which an operator talks to the agent: HTTP with JSON on a Unix socket in the run directory.
//!
//! `curl --unix-socket /run/onemac/control.sock http://localhost/status` works as well as `onemac status`.

pub mod client;
pub mod messages;
pub mod server;

use std::path::{Path, PathBuf};

/// Header with the time at which the sender of a command stops waiting for the answer: nanoseconds on the protocol's clock, which
/// all programs of a machine share.
const GIVES_UP: &str = "onemac-gives-up";

/// Default directory of an agent's run-time files.
pub const DEFAULT_RUN_DIR: &str = "/run/onemac";

/// Path of the control socket in a run directory.
pub fn socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("control.sock")
}
