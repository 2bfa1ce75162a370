//! The config's generation, which is stored beside it so that the order of configs survives a reboot.
//!
//! It is not a config key because an earlier release must still read the config after a rollback.

use std::path::Path;

use nix::unistd::{AccessFlags, access};
use onemac_decisions::configs::{Applied, HashedConfig, History, SavedState};
use serde::{Deserialize, Serialize};

use super::catalog::{self, DurableEntry};
use super::durable_file::Contents;
use crate::config::setup;

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Generation {
    history: History,
    /// The hosts that have yet to receive an applied config.
    #[serde(default)]
    applied: Applied,
}

impl Generation {
    /// Returns what to store, unless the generation is unknown.
    pub fn of(saved: &SavedState) -> Option<Self> {
        Some(Generation {
            history: saved.history?,
            applied: saved.applied.without_text(),
        })
    }

    /// Adds this to `saved`. If the config's directory is read-only, the generation stays unknown,
    /// since a stored one could be outdated.
    pub fn restore(&self, config: &Path, active: &HashedConfig, saved: &mut SavedState) {
        let is_writable = config
            .parent()
            .is_some_and(|dir| access(dir, AccessFlags::W_OK).is_ok());
        saved.history = is_writable.then_some(self.history);

        if saved.applied == Applied::default() {
            let text = setup::read_text(config).unwrap_or_default();
            let is_active =
                onemac_config::parse("", &text).is_ok_and(|parsed| parsed == *active.config);
            if is_active {
                saved.applied = self.applied.clone().with_text(text, active);
            }
        }
    }
}

impl Contents for Generation {
    const ENTRY: DurableEntry = catalog::GENERATION;

    fn is_empty(&self) -> bool {
        false
    }
}
