//! Runs another onemac binary, such as the last release, in place of the one under test.

use std::os::unix::fs::symlink;
use std::path::Path;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, run};

/// Makes all hosts of a lab use this binary.
pub fn install(lab: &Lab, binary: &Path) -> Result<()> {
    ensure!(
        binary.is_file(),
        "{} is not a file; --baseline needs a onemac binary",
        binary.display()
    );

    // The file to install must be on the lab's own file system.
    let link = lab.dir().join("baseline");
    symlink(binary.canonicalize()?, &link)?;

    lab.hosts()
        .iter()
        .try_for_each(|host| host.install_binary(&link))
}

/// Returns whether a binary accepts this key in its config file.
pub fn knows_key(binary: &Path, key: &str) -> Result<bool> {
    let schema = run(&binary.to_string_lossy(), &["schema"])?;
    Ok(schema.contains(&format!("\"{key}\"")))
}
