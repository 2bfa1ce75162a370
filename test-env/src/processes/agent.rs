//! Locates the binary under test.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::processes::process::Process;

/// Returns the path of the binary under test: `$ONEMAC_BIN` if it is set, otherwise `onemac` in the
/// build directory of the current executable.
///
/// # Errors
/// Returns an error if the binary does not exist.
pub fn binary() -> Result<PathBuf> {
    let path = match std::env::var_os("ONEMAC_BIN") {
        Some(path) => PathBuf::from(path),
        None => sibling_binary(&std::env::current_exe()?)
            .context("this program is in no build directory")?,
    };
    ensure!(
        path.is_file(),
        "{} does not exist. Build it with `cargo build --workspace`, or set ONEMAC_BIN to another \
         binary.",
        path.display()
    );
    Ok(path.canonicalize()?)
}

/// Returns the path of `onemac` in the same build directory. For example,
/// `target/debug/deps/test-1234` and `target/debug/onemac-lab` both map to `target/debug/onemac`.
fn sibling_binary(program: &Path) -> Option<PathBuf> {
    let dir = program.parent()?;
    let dir = if dir.ends_with("deps") || dir.ends_with("examples") {
        dir.parent()?
    } else {
        dir
    };
    Some(dir.join("onemac"))
}

/// A running agent process.
#[derive(Debug)]
pub(crate) struct Agent {
    pub process: Process,
    /// Whether the process has been suspended with SIGSTOP.
    pub paused: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_build_directory() {
        for program in [
            "/t/debug/deps/shares-0123",
            "/t/debug/examples/demo",
            "/t/debug/onemac-lab",
        ] {
            assert_eq!(
                sibling_binary(Path::new(program)),
                Some(PathBuf::from("/t/debug/onemac"))
            );
        }
    }
}
