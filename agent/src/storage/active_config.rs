//! The copy of the active configuration that the agent keeps in its run directory.

use std::path::Path;

use onemac_config::ClusterConfig;

use super::boot_file::BootFile;
use super::catalog::ACTIVE_CONFIG;

/// Returns the active configuration of the running or killed agent.
pub fn load(run_dir: &Path) -> Option<ClusterConfig> {
    let text = BootFile::<String>::load(run_dir, &ACTIVE_CONFIG)
        .ok()?
        .value;
    onemac_config::parse(ACTIVE_CONFIG.name, &text).ok()
}
