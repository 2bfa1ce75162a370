//! Locates the binary under test.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::processes::process::Process;

/// Returns the path of the binary under test: `$ONEMAC_BIN` if it is set, otherwise the `onemac`
/// that was built with the current executable.
///
/// # Errors
/// Returns an error if the binary does not exist.
pub fn binary() -> Result<PathBuf> {
    const ADVICE: &str =
        "Build it with `cargo build --workspace`, or set ONEMAC_BIN to another binary.";

    let path = match std::env::var_os("ONEMAC_BIN") {
        Some(path) => PathBuf::from(path),
        None => nearest_file(&std::env::current_exe()?, "onemac")
            .with_context(|| format!("onemac is not in the build directory. {ADVICE}"))?,
    };
    ensure!(
        path.is_file(),
        "{} does not exist. {ADVICE}",
        path.display()
    );
    Ok(path.canonicalize()?)
}

/// Returns the path of another of the workspace's binaries, such as `onemac-lab`.
///
/// # Errors
/// Returns an error if it has not been built.
pub fn built_program(name: &str) -> Result<PathBuf> {
    nearest_file(&std::env::current_exe()?, name).with_context(|| {
        format!("{name} is not in the build directory. Build it with `cargo build --workspace`.")
    })
}

/// Returns the file `name` beside a program, or in the nearest directory above it. Cargo keeps tests
/// and examples below the directory of the binaries, at a depth that it does not promise.
fn nearest_file(program: &Path, name: &str) -> Option<PathBuf> {
    let directories = program.ancestors().skip(1);
    directories
        .map(|directory| directory.join(name))
        .find(|path| path.is_file())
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
        let target = tempfile::tempdir().unwrap();
        let binary = target.path().join("onemac");
        std::fs::write(&binary, "").unwrap();
        // The package of that name has a directory on the way up.
        std::fs::create_dir_all(target.path().join("build/onemac")).unwrap();

        for program in [
            "build/tests/0123/out/lab-0123",
            "examples/demo",
            "onemac-lab",
        ] {
            let found = nearest_file(&target.path().join(program), "onemac");
            assert_eq!(found.as_ref(), Some(&binary), "{program}");
        }
    }
}
