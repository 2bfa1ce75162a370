//! A file that exists while an agent runs, so that the next agent can tell whether it crashed.

use std::path::Path;

use serde::{Deserialize, Serialize};

use super::boot_file::BootFile;
use super::catalog::RUNNING;

#[derive(Serialize, Deserialize)]
struct Marker {
    pid: u32,
}

/// Marks this agent as running. Returns the process ID of the previous agent if that one did not
/// exit in order.
pub fn set(run_dir: &Path) -> Option<u32> {
    let mut file = BootFile::open(run_dir, &RUNNING);
    let pid = std::process::id();
    let previous = Option::replace(&mut file.value, Marker { pid });

    // Without the file, a crash merely looks like an ordinary stop.
    let _ = file.write();
    previous.map(|marker| marker.pid)
}

/// Records that this agent is ending in order.
pub fn clear(run_dir: &Path) {
    RUNNING.remove(run_dir);
}
