//! Subject of the checks: a host of a definition, on this machine.

use std::path::Path;

use onemac_config::{Definition, Host};

use crate::control::messages::Status;

/// Host of a definition, which this machine is to be.
pub struct Site<'a> {
    pub file: &'a Path,
    pub definition: &'a Definition,
    pub host: &'a Host,
    /// Status of the agent that runs as this host, if one does.
    pub agent: Option<&'a Status>,
}
