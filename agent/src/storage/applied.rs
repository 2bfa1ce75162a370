//! Stores a configuration received from another host (`onemac apply`). The config file is replaced, and the previous
//! version is kept next to it as a backup.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use onemac_config::ClusterConfig;

use crate::config::setup;
use crate::storage::files;

/// Replaces the config file and keeps a backup of the previous contents. Does nothing if the contents are unchanged,
/// because a command may be delivered twice.
pub fn replace(file: &Path, text: &str) -> Result<(), String> {
    let former = fs::read(file).unwrap_or_default();
    if former == text.as_bytes() {
        return Ok(());
    }
    write(&backup_path(file), &former)?;
    write(file, text.as_bytes())
}

/// Returns a warning message if `text` would overwrite local edits that were never loaded.
pub fn describe_lost_edits(file: &Path, text: &str, in_force: &ClusterConfig) -> Option<String> {
    let differs = fs::read(file).is_ok_and(|there| there != text.as_bytes());
    let is_applied = || setup::read_config(file).is_ok_and(|there| there == *in_force);
    (differs && !is_applied()).then(|| {
        format!(
            "the config file had local edits that were never loaded; they were saved to {}",
            backup_path(file).display()
        )
    })
}

/// Returns the contents that [`restore_backup`] would restore, or `None` if the file does not currently contain `text`.
pub fn read_backup(file: &Path, text: &str) -> Result<Option<Vec<u8>>, String> {
    let is_applied = fs::read(file).is_ok_and(|there| there == text.as_bytes());
    let former = is_applied.then(|| fs::read(backup_path(file))).transpose();
    former.map_err(|error| format!("cannot read the previous config: {error}"))
}

/// Restores the backup if the file currently contains `text`.
pub fn restore_backup(file: &Path, text: &str) -> Result<(), String> {
    read_backup(file, text)?.map_or(Ok(()), |former| write(file, &former))
}

/// Returns the path of the backup, such as `cluster.yaml.former`.
fn backup_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(".former");
    name.into()
}

fn write(file: &Path, bytes: &[u8]) -> Result<(), String> {
    // Preserve a symlink by replacing its target.
    let file = fs::canonicalize(file).unwrap_or(file.to_owned());
    let mode = fs::metadata(&file).map(|found| found.permissions());
    let written = files::replace(&file, bytes)
        .and_then(|()| mode.map_or(Ok(()), |mode| fs::set_permissions(&file, mode)));
    written.map_err(|error| format!("cannot write {}: {error}{}", file.display(), write_advice(&error)))
}

fn write_advice(error: &io::Error) -> &'static str {
    match error.kind() {
        // A file that is itself a mount point cannot be replaced.
        ErrorKind::ReadOnlyFilesystem | ErrorKind::ResourceBusy => {
            "; the config file is mounted read-only or on its own, so `onemac apply` cannot replace it. Edit it at its \
             source on every host and run `onemac reload` on each, or make its directory writable (a read-write \
             volume in a container, or ReadWritePaths= in a systemd unit)"
        }
        _ => "",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backs_up_and_restores_previous_config() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let file = dir.join("cluster.yaml");
        fs::write(&file, "one").unwrap();
        let texts =
            || [&file, &dir.join("cluster.yaml.former")].map(|file| fs::read_to_string(file).unwrap());
        replace(&file, "two").unwrap();
        replace(&file, "two").unwrap();
        assert_eq!(texts(), ["two", "one"]);
        restore_backup(&file, "three").unwrap();
        assert_eq!(texts(), ["two", "one"], "somebody has written another one since");
        restore_backup(&file, "two").unwrap();
        assert_eq!(texts(), ["one", "one"]);

        let text = include_str!("../../../examples/first.yaml");
        let in_force = onemac_config::parse("first.yaml", text).unwrap();
        assert!(
            describe_lost_edits(&file, text, &in_force)
                .is_some_and(|lost| lost.contains("cluster.yaml.former"))
        );
        assert_eq!(describe_lost_edits(&file, "one", &in_force), None, "the edit itself is applied");
        fs::write(&file, text).unwrap();
        assert_eq!(describe_lost_edits(&file, "two", &in_force), None);
    }
}
