//! The copy of the active configuration that the agent keeps in its run directory.

use std::path::Path;

use onemac_config::ClusterConfig;

use super::kernel_objects::Persisted;

/// Name of the copy.
pub const FILE: &str = "definition.json";

/// Returns the active configuration of the running or killed agent.
pub fn load(run_dir: &Path) -> Option<ClusterConfig> {
    let text = Persisted::<String>::load(run_dir, FILE).ok()?.value;
    onemac_config::parse(FILE, &text).ok()
}
