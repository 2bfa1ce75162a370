//! Stores a configuration from `onemac apply`. The config file is replaced, and the previous
//! version is kept next to it as a backup. These functions wait for the disk.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use onemac_config::ClusterConfig;
use onemac_decisions::refusal::Refusal;

use crate::config::setup;
use crate::util::durable;

/// The config file before [`replace`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Previous {
    /// It already had the new contents.
    Same,
    Missing,
    Contents(Vec<u8>),
}

/// Replaces the config file and keeps a backup. Returns what the file was before, and warnings for
/// the operator. `loaded` is the configuration that the agent loaded last.
pub fn replace(
    file: &Path,
    text: &str,
    loaded: &ClusterConfig,
) -> Result<(Previous, Vec<String>), Refusal> {
    let mut warnings = Vec::new();
    let previous = match setup::read_bytes(file) {
        // The operator has edited this file, or the command has arrived twice.
        Ok(bytes) if bytes == text.as_bytes() => {
            durable::sync(file).map_err(|error| Refusal::Failed(describe_error(file, &error)))?;
            return Ok((Previous::Same, warnings));
        }
        Ok(bytes) => {
            warnings.extend(back_up(file, &bytes, loaded)?);
            Previous::Contents(bytes)
        }
        Err(error) if error.kind() == ErrorKind::NotFound => Previous::Missing,
        Err(error) => {
            return Err(Refusal::Failed(format!(
                "cannot read {} to back it up: {error}",
                file.display()
            )));
        }
    };

    match durable::replace(file, text.as_bytes()) {
        Ok(warning) => warnings.extend(warning.map(|warning| warning.to_string())),
        // The error may have come after the rename.
        Err(error) => return Err(undo(file, text, &previous, describe_error(file, &error))),
    }
    Ok((previous, warnings))
}

/// Saves the contents of the config file. Returns a warning if they differ from `loaded`.
fn back_up(
    file: &Path,
    contents: &[u8],
    loaded: &ClusterConfig,
) -> Result<Option<String>, Refusal> {
    let backup = backup_path(file);
    // The warning about the owner comes with the config file itself.
    durable::replace_like(&backup, contents, file)
        .map_err(|error| Refusal::Failed(describe_error(&backup, &error)))?;

    if setup::load_config(&backup).is_ok_and(|config| config == *loaded) {
        return Ok(None);
    }
    Ok(Some(format!(
        "the config file had local edits that were never loaded; they were saved to {}",
        backup.display()
    )))
}

/// Undoes [`replace`], unless the file has been changed again since.
pub fn restore(file: &Path, text: &str, previous: &Previous) -> Result<(), String> {
    if !contains(file, text) {
        return Ok(());
    }

    let restored = match previous {
        Previous::Same => Ok(()),
        Previous::Missing => durable::remove(file),
        Previous::Contents(bytes) => durable::replace(file, bytes).map(drop),
    };
    restored.map_err(|error| describe_error(file, &error))
}

/// Undoes [`replace`] because of an error, and returns the error for the operator.
pub fn undo(file: &Path, text: &str, previous: &Previous, why: String) -> Refusal {
    match restore(file, text, previous) {
        Ok(()) => Refusal::Failed(why),
        Err(error) => Refusal::Unconfirmed(format!(
            "{why}; the previous file was not restored: {error}"
        )),
    }
}

/// Returns whether the file contains exactly this text.
pub fn contains(file: &Path, text: &str) -> bool {
    setup::read_bytes(file).is_ok_and(|bytes| bytes == text.as_bytes())
}

/// Returns the path of the backup, such as `cluster.yaml.former`.
fn backup_path(file: &Path) -> PathBuf {
    let backup = file.with_added_extension("former");
    // Keep a symlink by replacing its target.
    fs::canonicalize(&backup).unwrap_or(backup)
}

fn describe_error(file: &Path, error: &io::Error) -> String {
    let advice = match error.kind() {
        // A file that is itself a mount point cannot be replaced.
        ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy => {
            "; the config file is mounted read-only or on its own, so `onemac apply` cannot \
             replace it. Edit it at its source on every host and run `onemac reload` on each, or \
             make its directory writable (a read-write volume in a container, or ReadWritePaths= \
             in a systemd unit)"
        }
        _ => "",
    };
    format!("cannot write {}: {error}{advice}", file.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOADED: &str = include_str!("../../../examples/first.yaml");

    fn apply(file: &Path, text: &str) -> (Previous, Vec<String>) {
        replace(
            file,
            text,
            &onemac_config::parse("first.yaml", LOADED).unwrap(),
        )
        .unwrap()
    }

    fn read(file: &Path) -> String {
        fs::read_to_string(file).unwrap()
    }

    #[test]
    fn backs_up_and_restores_previous_config() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.yaml");
        fs::write(&file, LOADED).unwrap();
        let (previous, warnings) = apply(&file, "two");
        assert_eq!(warnings, [""; 0]);
        assert_eq!(apply(&file, "two").0, Previous::Same);
        assert_eq!([read(&file), read(&backup_path(&file))], ["two", LOADED]);
        restore(&file, "three", &previous).unwrap();
        assert_eq!(
            read(&file),
            "two",
            "the file has other contents than the ones to roll back"
        );
        restore(&file, "two", &previous).unwrap();
        assert_eq!(read(&file), LOADED);
    }

    #[test]
    fn warns_of_edits_that_were_never_loaded() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.yaml");
        fs::write(&file, "draft").unwrap();
        assert!(apply(&file, "two").1[0].contains("cluster.yaml.former"));
        assert_eq!(read(&backup_path(&file)), "draft");
    }

    #[test]
    fn missing_config_does_not_empty_the_backup() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("cluster.yaml");
        fs::write(backup_path(&file), "older").unwrap();
        let (previous, _) = apply(&file, "two");
        assert_eq!([read(&file), read(&backup_path(&file))], ["two", "older"]);
        restore(&file, "two", &previous).unwrap();
        assert!(!file.exists());
    }
}
