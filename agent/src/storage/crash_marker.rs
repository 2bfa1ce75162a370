//! A file that exists while an agent runs, so that the next agent can tell whether it crashed.

use std::fs;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::util::files;

const FILE: &str = "running.json";

#[derive(Serialize, Deserialize)]
struct Marker {
    boot: String,
    pid: u32,
}

/// Marks this agent as running. Returns the process ID of the previous agent if that one did not
/// exit in order.
pub fn set(run_dir: &Path) -> Option<u32> {
    let file = run_dir.join(FILE);
    let previous: Option<Marker> = files::read(&file);

    let current = Marker {
        boot: files::boot_id(),
        pid: std::process::id(),
    };
    // Without the file, a crash merely looks like an ordinary stop.
    let _ = files::write(&file, &current);

    let previous = previous?;
    (previous.boot == current.boot).then_some(previous.pid)
}

/// Records that this agent is ending in order.
pub fn clear(run_dir: &Path) {
    let _ = fs::remove_file(run_dir.join(FILE));
}
