//! The control socket, which operators use to talk to the agent. It serves JSON over HTTP on a Unix
//! socket in the run directory.
//!
//! `curl --unix-socket /run/onemac/control.sock http://localhost/status` is an alternative to
//! `onemac status`.

pub mod check;
pub mod client;
pub mod config_drift;
mod connections;
pub mod messages;
pub mod public;
pub mod server;

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// Header that carries the deadline after which the client stops waiting for a response to its
/// command. The value is in nanoseconds on the protocol clock, which is shared by all processes on
/// a machine.
const DEADLINE_HEADER: &str = "onemac-gives-up";

/// Default directory for the agent's runtime files.
pub const DEFAULT_RUN_DIR: &str = "/run/onemac";

/// Returns the path of the control socket in a run directory.
pub fn socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("control.sock")
}

/// Returns the path of the status socket, which every user may connect to.
pub fn public_socket_path(run_dir: &Path) -> PathBuf {
    run_dir.join("status.sock")
}

/// Removes both sockets of an agent that is no longer listening.
pub fn remove_sockets(run_dir: &Path) {
    for path in [socket_path(run_dir), public_socket_path(run_dir)] {
        let _ = fs::remove_file(path);
    }
}

/// Creates the run directory if it is missing, with a mode that lets every user reach the status
/// socket.
pub fn create_run_dir(run_dir: &Path) -> io::Result<()> {
    if run_dir.is_dir() {
        return Ok(());
    }
    fs::create_dir_all(run_dir)?;
    fs::set_permissions(run_dir, fs::Permissions::from_mode(0o755))
}
