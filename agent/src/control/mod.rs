//! The control socket, which operators use to talk to the agent. It serves JSON over HTTP on a Unix socket in the run
//! directory.
//!
//! `curl --unix-socket /run/onemac/control.sock http://localhost/status` is an alternative to `onemac status`.

pub mod client;
pub mod messages;
pub mod server;

use std::path::{Path, PathBuf};

/// Header that carries the deadline after which the client stops waiting for a response to its command. The value is in
/// nanoseconds on the protocol clock, which is shared by all processes on a machine.
const DEADLINE_HEADER: &str = "onemac-gives-up";

/// Default directory for the agent's runtime files.
pub const DEFAULT_RUN_DIR: &str = "/run/onemac";

/// Returns the path of the control socket in a run directory.
pub fn socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("control.sock")
}
