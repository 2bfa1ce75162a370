//! A value in the run directory, which later agents and commands read until the next reboot.

use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::catalog::{Entry, Stamp};
use crate::util::error::Result;
use crate::util::files::{self, Origin};

/// A file of this boot, and the value that it has or is about to get.
#[derive(Debug)]
pub struct BootFile<T> {
    path: PathBuf,
    stamp: Stamp,
    pub value: T,
}

#[derive(Serialize, Deserialize)]
struct WithOrigin<T> {
    #[serde(flatten)]
    origin: Origin,
    value: T,
}

#[derive(Serialize, Deserialize)]
struct WithBoot<T> {
    boot: String,
    #[serde(flatten)]
    value: T,
}

impl<T: Serialize> BootFile<T> {
    /// Returns a value that replaces the stored one, without reading that.
    pub fn new(dir: &Path, entry: &Entry, value: T) -> Self {
        BootFile {
            path: entry.path(dir),
            stamp: entry.stamp,
            value,
        }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the file atomically.
    pub fn write(&self) -> io::Result<()> {
        let value = &self.value;
        match self.stamp {
            Stamp::Origin => {
                let origin = Origin::current();
                files::write(&self.path, &WithOrigin { origin, value })
            }
            Stamp::Boot => {
                let boot = files::boot_id();
                files::write(&self.path, &WithBoot { boot, value })
            }
            Stamp::None => files::write(&self.path, value),
        }
    }

    /// Like [`Self::write`], but creates the directory if necessary, and names the file in its error.
    pub fn save(&self) -> Result<()> {
        if let Some(dir) = self.path.parent() {
            create_directory(dir)?;
        }
        self.write()
            .map_err(cannot!("write {}", self.path.display()))
    }

    pub fn remove(&self) -> io::Result<()> {
        fs::remove_file(&self.path)
    }
}

impl<T: Default + Serialize + DeserializeOwned> BootFile<T> {
    /// Reads the value that was stored during this boot, or else takes the default. Fails if the
    /// file is corrupt, or belongs to another network namespace that still exists.
    pub fn load(dir: &Path, entry: &Entry) -> Result<Self> {
        let mut file = Self::new(dir, entry, T::default());
        if let Ok(bytes) = fs::read(&file.path) {
            file.value = file.decode(&bytes)?.unwrap_or_default();
        }
        Ok(file)
    }

    /// Like [`Self::load`], but also takes the default where that fails.
    pub fn open(dir: &Path, entry: &Entry) -> Self {
        Self::load(dir, entry).unwrap_or_else(|_| Self::new(dir, entry, T::default()))
    }

    /// Returns `None` if the file is from another boot.
    fn decode(&self, bytes: &[u8]) -> Result<Option<T>> {
        match self.stamp {
            Stamp::Origin => {
                let stored: WithOrigin<T> = self.parse(bytes)?;
                Ok(stored.origin.is_valid(&self.path)?.then_some(stored.value))
            }
            // The value is parsed separately, because a flattened one cannot have numbers as keys.
            Stamp::Boot if self.parse::<WithBoot<()>>(bytes)?.boot != files::boot_id() => Ok(None),
            Stamp::Boot | Stamp::None => self.parse(bytes).map(Some),
        }
    }

    fn parse<U: DeserializeOwned>(&self, bytes: &[u8]) -> Result<U> {
        serde_json::from_slice(bytes).map_err(|error| {
            failed!(
                "{} is corrupt ({error}); undo the changes that it lists by hand, then delete it",
                self.path.display()
            )
        })
    }
}

/// Creates a subdirectory of the run directory.
pub fn create_directory(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).map_err(cannot!("create directory {}", dir.display()))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::storage::catalog::{CRASHES, OVERRIDES};

    type Contents = BTreeMap<String, serde_json::Value>;

    #[test]
    fn file_of_another_boot_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let load = |entry| BootFile::<Contents>::load(dir.path(), entry).unwrap().value;

        for entry in [&OVERRIDES, &CRASHES] {
            let file = BootFile::new(dir.path(), entry, BTreeMap::from([("key", 1)]));
            file.write().unwrap();
            assert_eq!(load(entry)["key"], 1);

            let text = fs::read_to_string(file.path()).unwrap();
            fs::write(file.path(), text.replace(&files::boot_id(), "other")).unwrap();
            assert_eq!(load(entry), Contents::new());
        }
    }
}
