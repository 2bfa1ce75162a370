//! Records the kernel objects that an agent or command has created, so that another process can
//! remove them. The records are kept in the run directory.

use std::fs;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::util::error::Result;
use crate::util::files::{self, Origin};

/// Creates a subdirectory of the run directory for these records.
pub fn create_directory(dir: &Path) -> Result<()> {
    fs::create_dir_all(dir).map_err(cannot!("create directory {}", dir.display()))
}

/// A value that is persisted in a file.
pub struct Persisted<T> {
    file: PathBuf,
    pub value: T,
}

#[derive(Serialize, Deserialize)]
struct Written<T> {
    #[serde(flatten)]
    origin: Origin,
    value: T,
}

impl<T: Default + Serialize + DeserializeOwned> Persisted<T> {
    /// Returns a value that replaces the saved one, without reading that.
    pub fn new(dir: &Path, name: &str, value: T) -> Self {
        let file = dir.join(name);
        Persisted { file, value }
    }

    /// Loads the value saved during the current boot, or the default if there is none.
    pub fn load(dir: &Path, name: &str) -> Result<Self> {
        let file = dir.join(name);
        let Ok(text) = fs::read(&file) else {
            return Ok(Persisted {
                file,
                value: T::default(),
            });
        };

        let written: Written<T> = serde_json::from_slice(&text).map_err(|e| {
            failed!(
                "{} is corrupt ({e}); undo the changes that it lists by hand, then delete it",
                file.display()
            )
        })?;

        let value = if written.origin.is_valid(&file)? {
            written.value
        } else {
            T::default()
        };
        Ok(Persisted { file, value })
    }

    pub fn save(&self) -> Result<()> {
        if let Some(dir) = self.file.parent() {
            create_directory(dir)?;
        }

        let written = Written {
            origin: Origin::current(),
            value: &self.value,
        };
        files::write(&self.file, &written).map_err(cannot!("write {}", self.file.display()))
    }
}
