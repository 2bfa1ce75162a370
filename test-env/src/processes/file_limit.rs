//! The limit of open files. A login shell allows 1,024, which is too few for the lab's clients.

use anyhow::{Context, Result};
use nix::sys::resource::{Resource, getrlimit, setrlimit};

/// The files that a lab needs anyway, such as logs, captures and a few hundred clients.
const LAB_FILES: u64 = 4096;

/// Raises this process's limit, if necessary, to make room for a lab with this many further
/// sockets.
///
/// # Errors
/// Returns an error if the hard limit is too low and cannot be raised.
pub fn raise_file_limit(sockets: usize) -> Result<()> {
    let wanted = u64::try_from(sockets)? + LAB_FILES;
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    if soft >= wanted {
        return Ok(());
    }

    setrlimit(Resource::RLIMIT_NOFILE, wanted, hard.max(wanted))
        .with_context(|| format!("could not allow {wanted} open files; raise `ulimit -Hn`"))
}
