//! Small files of the run directory.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::util::error::Result;

/// Replaces a file, whole or not at all: no reader, and no agent that starts after a crash, ever finds half of it.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let new = path.with_extension("new");
    // A file cut off by a full disk would keep the disk full.
    fs::write(&new, bytes).and_then(|()| fs::rename(&new, path)).inspect_err(|_| drop(fs::remove_file(&new)))
}

/// Replaces a file by this value as JSON.
pub fn write(path: &Path, value: &impl Serialize) -> io::Result<()> {
    replace(path, &serde_json::to_vec(value)?)
}

/// Reads a value; none if the file is missing or broken.
pub fn read<T: DeserializeOwned>(path: &Path) -> Option<T> {
    serde_json::from_slice(&fs::read(path).ok()?).ok()
}

/// Returns the kernel's id of this boot.
pub fn boot() -> String {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default().trim().into()
}

/// The boot and the network namespace whose kernel state a file describes.
#[derive(Serialize, Deserialize)]
pub struct Origin {
    boot: String,
    pub namespace: String,
}

impl Origin {
    pub fn here() -> Self {
        let namespace = fs::read_link("/proc/self/ns/net").unwrap_or_default();
        Origin { boot: boot(), namespace: namespace.display().to_string() }
    }

    /// Whether a file of this origin still holds. An error if the state belongs to another live network namespace.
    pub fn holds(&self, file: &Path) -> Result<bool> {
        let (Origin { boot, namespace: here }, namespace) = (Origin::here(), &self.namespace);
        if self.boot == boot && *namespace != here && is_there(namespace) {
            let file = file.display();
            return Err(failed!(
                "{file} belongs to an agent in another network namespace ({namespace}; this one is {here}); run the \
                 command in that namespace, or use a different --run-dir"
            ));
        }
        Ok(self.boot == boot && *namespace == here)
    }
}

/// Whether a network namespace still exists: a process is in it, or it has a name. Its settings vanish with it, as when a
/// container is killed and started again.
fn is_there(namespace: &str) -> bool {
    let entries = |dir: &str| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    // A process whose namespace is unreadable may be in it.
    let has_it = |process: PathBuf| match fs::read_link(process.join("ns/net")) {
        Ok(its) => its.display().to_string() == namespace,
        Err(error) => error.kind() == ErrorKind::PermissionDenied,
    };
    let is_it =
        |name: PathBuf| fs::metadata(name).is_ok_and(|its| format!("net:[{}]", its.ino()) == namespace);
    entries("/proc").any(has_it) || entries("/run/netns").any(is_it)
}
