//! The agent's context: its configuration and runtime environment.

use std::net::IpAddr;
use std::path::PathBuf;

use onemac_config::{ClusterConfig, Host};

use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::{self, ProcessInfo};
use crate::observe::log::Log;
use crate::observe::warnings::Warnings;

/// The configuration that the kernel is set up for, this host's entry in it, and the agent's
/// runtime environment.
pub struct Context {
    pub config: ClusterConfig,
    pub host: Host,
    pub secrets: Secrets,
    /// Run number of this process, which increases on every start.
    pub run: u64,
    pub file: PathBuf,
    pub run_dir: PathBuf,
    /// Path of the binary, which an upgrade may have replaced.
    pub binary: PathBuf,
    pub warnings: Warnings,
    pub log: Log,
}

impl Context {
    /// Returns the slice that a client maps to for `service`. `port` is the client's source port.
    pub fn slice_of(&self, service: &str, client: IpAddr, port: Option<u16>) -> u32 {
        let affinity = setup::affinity(&self.config, service);
        affinity.slice_of(client, port, self.config.slices, self.secrets.hash_seed())
    }

    /// Returns information about the agent process.
    pub fn process_info(&self) -> ProcessInfo {
        ProcessInfo {
            version: messages::version_text(),
            pid: std::process::id(),
            config: self.file.clone(),
        }
    }

    pub fn secret_path(&self) -> PathBuf {
        setup::secret_path(&self.file, &self.config)
    }
}
