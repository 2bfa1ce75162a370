//! Saves the agents' logs and recordings, which would otherwise be deleted with the lab.
//!
//! A lab cannot tell whether its test has failed, so it always saves them, and `test-env/test`
//! removes those of the tests that passed.

use std::path::PathBuf;
use std::{env, fs, io};

/// Environment variable that names the directory in which each test gets a subdirectory.
const EVIDENCE_DIR: &str = "ONEMAC_EVIDENCE_DIR";
/// Name of the recording in a host's directory.
pub(crate) const RECORDING: &str = "agent.recording";
/// The cost of recording grows with the square of the cluster's size, so only this many hosts of a
/// lab record.
const RECORDED_HOSTS: u8 = 5;

/// Returns whether the agent of this host should record its inputs.
pub(crate) fn should_record(host_number: u8) -> bool {
    host_number <= RECORDED_HOSTS && test_dir().is_some()
}

/// Copies those of `files` that exist, and puts `host` in front of their names.
pub(crate) fn save(host: &str, files: &[PathBuf]) -> io::Result<()> {
    let Some(dir) = test_dir() else { return Ok(()) };
    fs::create_dir_all(&dir)?;
    for file in files.iter().filter(|file| file.is_file()) {
        fs::copy(
            file,
            dir.join(format!(
                "{host}-{}",
                file.file_name().unwrap_or_default().display()
            )),
        )?;
    }
    Ok(())
}

/// Nextest starts one process per test, with `--exact NAME`. A benchmark that a test starts has no
/// such argument.
fn test_dir() -> Option<PathBuf> {
    let test = env::args()
        .skip_while(|argument| argument != "--exact")
        .nth(1)?;
    // GitHub rejects artifacts with colons in their paths.
    Some(PathBuf::from(env::var_os(EVIDENCE_DIR)?).join(test.replace("::", ".")))
}
