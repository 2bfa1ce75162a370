//! Compares the config file on disk with the configuration that the agent is running.
//!
//! Commands do this rather than the agent, whose event loop must not wait for a disk.

use std::path::Path;

use onemac_config::ClusterConfig;
use onemac_decisions::configs::{describe, needs_restart};

use crate::config::setup;
use crate::control::client;
use crate::control::messages::{Status, Warning};
use crate::observe::conditions::{Condition, FileChange};
use crate::util::error::Result;

/// Returns the configuration of the agent that uses this run directory.
pub async fn active_config(run_dir: &Path) -> Result<ClusterConfig> {
    let text: String = client::get(run_dir, "/config").await?;
    onemac_config::parse("the active configuration", &text)
        .map_err(|why| failed!("{why}\nThe agent may run a newer release than this binary."))
}

/// Returns a note if the agent's config file has changed since the agent loaded it.
pub async fn note(run_dir: &Path, status: &Status) -> Option<Warning> {
    let active = active_config(run_dir).await.ok()?;
    let on_disk = setup::load_config(&status.process.config).ok();
    let change = compare(&active, on_disk.as_ref(), &status.host)?;
    note_about(change, status)
}

fn note_about(change: FileChange, status: &Status) -> Option<Warning> {
    // The file of a pending configuration is expected to differ, and has a warning of its own. It
    // must still be usable.
    if status.staged.is_some() && change != FileChange::Unusable {
        return None;
    }

    let file = status.process.config.display().to_string();
    Some(Condition::ConfigFileChanged { file, change }.into())
}

/// Compares the settings, so that comments and layout do not count. `on_disk` is `None` if the file
/// cannot be loaded.
fn compare(
    active: &ClusterConfig,
    on_disk: Option<&ClusterConfig>,
    me: &str,
) -> Option<FileChange> {
    let Some(on_disk) = on_disk else {
        return Some(FileChange::Unusable);
    };

    if on_disk.to_yaml() == active.to_yaml() {
        None
    } else if needs_restart(active, on_disk, me).is_empty() {
        Some(FileChange::Reloadable(describe(active, on_disk)))
    } else {
        Some(FileChange::NeedsRestart)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::{StagedConfig, example};

    #[test]
    fn only_changed_settings_count() {
        let config = |more: &str| {
            let text = "cluster: c\nsecret_file: s\nvips: [192.0.2.53]\nhosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }]";
            onemac_config::parse("", &format!("{text}\n{more}")).unwrap()
        };
        let change = |more| compare(&config(""), Some(&config(more)), "a");
        assert_eq!(change("# a comment\nslices: 1024"), None);
        assert_eq!(
            change("services: [{ name: web, ports: [80] }]"),
            Some(FileChange::Reloadable(vec!["added services: web".into()]))
        );
        assert_eq!(change("slices: 256"), Some(FileChange::NeedsRestart));
        assert_eq!(compare(&config(""), None, "a"), Some(FileChange::Unusable));
    }

    #[test]
    fn pending_config_does_not_hide_an_unusable_file() {
        let mut status = example();
        status.staged = Some(StagedConfig {
            config: "1234".into(),
            waits_for: vec!["b".into()],
        });

        assert!(note_about(FileChange::NeedsRestart, &status).is_none());
        assert!(note_about(FileChange::Unusable, &status).is_some());
    }
}
