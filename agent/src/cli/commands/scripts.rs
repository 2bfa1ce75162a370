//! Refuses a change after which the agent on this host would not run one of its commands.
//!
//! The test runs here and not in the agent, which may be of a release that still runs such commands.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use nix::unistd::Uid;
use onemac_config::ClusterConfig;

use super::inspect;
use crate::config::{root_commands, setup};
use crate::control::socket_path;
use crate::doctor::search_path;
use crate::util::error::Result;

pub fn ensure_none_refused(run_dir: &Path, config: &ClusterConfig) -> Result<()> {
    // The socket belongs to the agent's user.
    let agent = fs::metadata(socket_path(run_dir)).map_or(0, |socket| socket.uid());
    root_commands::ensure_none_refused(config, Uid::from_raw(agent), search_path())
}

/// Examines the config file that the agent would load.
pub fn ensure_none_refused_in_file(run_dir: &Path) -> Result<()> {
    let file = inspect::status(run_dir)?.process.config;
    match setup::load_config(&file) {
        Ok(config) => ensure_none_refused(run_dir, &config),
        // The agent reports what is wrong with the file.
        Err(_) => Ok(()),
    }
}
