//! The target of the checks, which is one configured host on this machine.

use std::path::Path;

use onemac_config::{ClusterConfig, Host};

use crate::control::messages::Status;

/// The configured host that this machine is meant to run as.
pub struct Site<'a> {
    pub file: &'a Path,
    pub config: &'a ClusterConfig,
    pub host: &'a Host,
    /// Status of the agent running as this host, if any.
    pub agent: Option<&'a Status>,
}
