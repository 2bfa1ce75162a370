//! The context of an agent: its definition and its place on the machine.

use std::net::IpAddr;
use std::path::PathBuf;

use onemac_config::{Definition, Host};

use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::{self, Program};
use crate::observe::log::Log;
use crate::observe::warnings::Warnings;

/// The definition for which the kernel is set up, this host's entry in it, and the agent's surroundings.
pub struct Context {
    pub definition: Definition,
    pub host: Host,
    pub secrets: Secrets,
    /// Number of this run of the program; grows with every start.
    pub run: u64,
    pub file: PathBuf,
    pub run_dir: PathBuf,
    /// File of the program, which an upgrade may have replaced.
    pub program: PathBuf,
    pub warnings: Warnings,
    pub log: Log,
}

impl Context {
    /// Returns the slice of a client in a service; `port` is the client's.
    pub fn slice_of(&self, service: &str, client: IpAddr, port: Option<u16>) -> u32 {
        let affinity = setup::affinity(&self.definition, service);
        affinity.slice_of(client, port, self.definition.slices, self.secrets.hash_seed())
    }

    /// Describes this agent as a process.
    pub fn as_program(&self) -> Program {
        Program { version: messages::version_text(), pid: std::process::id(), config: self.file.clone() }
    }

    pub fn secret_path(&self) -> PathBuf {
        setup::secret_path(&self.file, &self.definition)
    }
}
