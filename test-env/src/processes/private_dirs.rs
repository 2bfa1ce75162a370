//! Supports tools that keep their files at fixed paths such as `/etc/ufw` or `/run`. On a lab host,
//! they see that host's private directories at those paths, so the real machine's files are not
//! modified.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use onemac_testkit::command;

use crate::host::Host;
use crate::network::netns::Netns;

/// `ip netns exec` has already given the shell a mount namespace of its own, so these mounts do not
/// affect the machine.
const MOUNT: &str =
    "while [ \"$1\" != -- ]; do mount --bind \"$1\" \"$2\"; shift 2; done; shift; exec \"$@\"";

/// A host's private directories, each of which is mounted over a directory of the real machine.
#[derive(Debug)]
pub struct PrivateDirs {
    netns: Netns,
    dir: PathBuf,
    places: Vec<String>,
}

impl PrivateDirs {
    /// Creates an empty directory for each of `places`, which must exist on this machine.
    ///
    /// # Errors
    /// Returns an error if a directory cannot be created.
    pub fn new(host: &Host, places: &[&str]) -> Result<Self> {
        let places = places.iter().map(|&place| place.to_owned()).collect();
        let files = Self {
            netns: host.netns().clone(),
            dir: host.dir().join("files"),
            places,
        };
        for place in &files.places {
            let dir = files.real_path(place);
            fs::create_dir_all(&dir)
                .with_context(|| format!("could not make {}", dir.display()))?;
        }
        Ok(files)
    }

    /// Returns the real path of the directory that commands see at `place`.
    #[must_use]
    pub fn real_path(&self, place: &str) -> PathBuf {
        self.dir.join(place.trim_start_matches('/'))
    }

    /// Copies files from this machine into the directory that commands see at `into`.
    ///
    /// # Errors
    /// Returns an error if a file does not exist.
    pub fn copy(&self, files: &[&str], into: &str) -> Result<()> {
        for file in files {
            let name = file.rsplit('/').next().context("no name")?;
            fs::copy(file, self.real_path(into).join(name))
                .with_context(|| format!("could not copy {file}"))?;
        }
        Ok(())
    }

    /// Returns a command that runs on the host with these directories mounted. The child's process
    /// ID is that of `program`.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut command = self.netns.command("sh");
        command.args(["-ec", MOUNT, "sh"]);
        for place in &self.places {
            command.arg(self.real_path(place)).arg(place);
        }
        command.args(["--", program]);
        command
    }

    /// Runs a command to completion on the host and returns its standard output.
    ///
    /// # Errors
    /// See [`crate::run`].
    pub fn run(&self, program: &str, args: &[&str]) -> Result<String> {
        command::run_command(self.command(program).args(args))
    }
}
