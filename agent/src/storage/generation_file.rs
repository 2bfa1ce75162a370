//! The file next to the config that stores its generation, so that the order of configs survives a
//! reboot.
//!
//! It is not a config key because an earlier release must still read the config after a rollback.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use nix::unistd::{AccessFlags, access};
use onemac_decisions::configs::{Applied, HashedConfig, History, SavedState};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::config::setup;
use crate::util::{durable, files};

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
struct Contents {
    history: History,
    /// The hosts that have yet to receive an applied config.
    #[serde(default)]
    applied: Applied,
}

/// The generation file that belongs to one config file.
pub struct GenerationFile {
    path: PathBuf,
    /// The desired contents of the file.
    wanted: Arc<Mutex<Contents>>,
    /// Held while the file is being written.
    writing: Arc<Mutex<()>>,
}

impl GenerationFile {
    /// Reads the file into `saved`. In a read-only directory the generation stays unknown, since a
    /// stored one could be outdated.
    pub fn open(config: &Path, active: &HashedConfig, saved: &mut SavedState) -> Self {
        let path = path_of(config);
        let stored: Contents = files::read(&path).unwrap_or_default();

        let is_writable = path
            .parent()
            .is_some_and(|dir| access(dir, AccessFlags::W_OK).is_ok());
        saved.history = is_writable.then_some(stored.history);

        if saved.applied == Applied::default() {
            let text = setup::read_text(config).unwrap_or_default();
            let is_active =
                onemac_config::parse("", &text).is_ok_and(|parsed| parsed == *active.config);
            if is_active {
                saved.applied = stored.applied.clone().with_text(text, active);
            }
        }

        GenerationFile {
            path,
            wanted: Arc::new(Mutex::new(stored)),
            writing: Arc::default(),
        }
    }

    /// Stores the generation if it has changed. The write runs on another thread so that a slow
    /// disk cannot delay lease renewal.
    pub fn store(&self, saved: &SavedState) {
        let Some(history) = saved.history else { return };
        let contents = Contents {
            history,
            applied: saved.applied.without_text(),
        };
        let previous = std::mem::replace(&mut *self.wanted.lock(), contents.clone());
        if previous == contents {
            return;
        }

        let path = self.path.clone();
        let wanted = Arc::clone(&self.wanted);
        let writing = Arc::clone(&self.writing);
        tokio::task::spawn_blocking(move || {
            let _writing = writing.lock();
            let contents = wanted.lock().clone();

            let json = serde_json::to_vec(&contents).map_err(io::Error::from);
            if let Err(error) = json.and_then(|json| durable::replace(&path, &json)) {
                tracing::warn!(
                    "cannot write {}: {error}; after a reboot, a host with an older config may be \
                     preferred to this one",
                    path.display()
                );
            }
        });
    }
}

/// Returns `cluster.yaml.generation.json` for `cluster.yaml`.
fn path_of(config: &Path) -> PathBuf {
    let mut name = config.as_os_str().to_owned();
    name.push(".generation.json");
    name.into()
}
