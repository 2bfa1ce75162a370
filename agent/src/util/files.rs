//! Helpers for reading and writing small files in the run directory.

use std::fs;
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use onemac_linux::processes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::util::error::Result;

/// Replaces a file atomically, so that no reader sees partial contents, even if the agent crashes.
/// Only its owner can read it, because some of these files hold the configuration. It is not
/// synced: see [`super::durable`] for files that must outlast a boot.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    let result = write_private(&new, bytes).and_then(|()| fs::rename(&new, path));

    // Remove the temporary file on failure, since a partial file would keep a full disk full.
    if result.is_err() {
        let _ = fs::remove_file(&new);
    }
    result
}

fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut file = fs::File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(path)?;
    file.write_all(bytes)
}

/// Atomically writes a value to a file as JSON.
pub fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace(path, &serde_json::to_vec(value)?)
}

/// Reads a JSON value. Returns `None` if the file is missing or corrupt.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Returns the kernel's boot ID.
pub fn boot_id() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id")
        .unwrap_or_default()
        .trim()
        .into()
}

/// Identifies the boot and network namespace whose kernel state a file describes.
#[derive(Serialize, Deserialize)]
pub struct Origin {
    boot: String,
    pub namespace: String,
}

impl Origin {
    /// The namespace is that of the calling thread, because `doctor` tries the kernel on a thread
    /// with a namespace of its own.
    pub fn current() -> Self {
        let namespace = fs::read_link("/proc/thread-self/ns/net").unwrap_or_default();
        Origin {
            boot: boot_id(),
            namespace: namespace.display().to_string(),
        }
    }

    /// Returns whether a file with this origin is still valid. Returns an error if it belongs to
    /// another network namespace that still exists.
    pub fn is_valid(&self, file: &Path) -> Result<bool> {
        let current = Origin::current();
        if self.boot != current.boot {
            return Ok(false);
        }

        let namespace = &self.namespace;
        let here = &current.namespace;
        if namespace != here && namespace_exists(namespace) {
            let file = file.display();
            return Err(failed!(
                "{file} belongs to an agent in another network namespace ({namespace}; this one \
                 is {here}); run the command in that namespace, or use a different --run-dir"
            ));
        }
        Ok(namespace == here)
    }
}

/// Returns whether a network namespace still exists, meaning that it has a process or a name. Its
/// settings disappear with it, for example when a container is killed and restarted.
fn namespace_exists(namespace: &str) -> bool {
    processes::directories().any(|process| may_be_in_namespace(&process, namespace))
        || entries("/run/netns").any(|file| names_namespace(&file, namespace))
}

fn entries(dir: &str) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir)
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| entry.path())
}

fn may_be_in_namespace(process: &Path, namespace: &str) -> bool {
    match fs::read_link(process.join("ns/net")) {
        Ok(target) => target.display().to_string() == namespace,
        // Assume that a process whose namespace cannot be read might be in it.
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    }
}

fn names_namespace(file: &Path, namespace: &str) -> bool {
    fs::metadata(file).is_ok_and(|metadata| format!("net:[{}]", metadata.ino()) == namespace)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The kernel reuses the numbers of namespaces, so such a thread can find a file with its own.
    #[test]
    #[ignore = "needs root"]
    fn file_of_the_threads_own_namespace_is_valid() {
        let namespace = onemac_testkit::Netns::new().unwrap();
        let origin = Origin {
            boot: boot_id(),
            namespace: format!("net:[{}]", fs::metadata(namespace.path()).unwrap().ino()),
        };

        let is_valid = namespace.within(|| Ok(origin.is_valid(Path::new("file"))));
        assert!(is_valid.unwrap().unwrap());
    }
}
