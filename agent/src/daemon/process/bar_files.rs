//! The files that make a second primary's bar outlast its agent.
//!
//! The one next to the config outlasts a reboot, and is written on another thread so that a slow
//! disk cannot delay lease renewal. The one in the run directory is written at once, and also works
//! if the config's directory is read-only.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use onemac_decisions::agent::Agent;
use serde::{Deserialize, Serialize};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::util::{durable, files};

/// Name of the file in the run directory.
pub const RUN_FILE: &str = "bars.json";

#[derive(Clone, Default, Serialize, Deserialize)]
struct Content {
    /// With `host`, this keeps a copy of the file from barring another host.
    cluster: String,
    host: String,
    services: BTreeSet<String>,
}

pub struct BarFiles {
    run_path: PathBuf,
    durable_path: PathBuf,
    /// The latest bars, as in the run directory.
    current: Content,
    /// The services that the durable file has, or that were last passed to `writing`.
    written: BTreeSet<String>,
    writing: Option<JoinHandle<()>>,
}

impl BarFiles {
    /// Reads the file in the run directory, or else `cluster.yaml.bars.json` for `cluster.yaml`.
    pub fn open(config: &Path, run_dir: &Path) -> Self {
        let mut durable_path = config.as_os_str().to_owned();
        durable_path.push(".bars.json");
        let durable_path = PathBuf::from(durable_path);
        let run_path = run_dir.join(RUN_FILE);

        let on_disk: Content = files::read(&durable_path).unwrap_or_default();
        BarFiles {
            written: on_disk.services.clone(),
            current: files::read(&run_path).unwrap_or(on_disk),
            run_path,
            durable_path,
            writing: None,
        }
    }

    /// Returns the services in which an earlier agent of this host was barred.
    pub fn stored(&self, cluster: &str, host: &str) -> BTreeSet<String> {
        if self.current.cluster == cluster && self.current.host == host {
            self.current.services.clone()
        } else {
            BTreeSet::new()
        }
    }

    /// Keeps the files in step with the agent. Never waits for the disk.
    pub fn update(&mut self, agent: &Agent) {
        let bars = agent.healths().bars();
        if *bars != self.current.services {
            self.current = Content {
                cluster: agent.configs().active().cluster.clone(),
                host: agent.configs().me.name.clone(),
                services: bars.clone(),
            };
            if let Err(error) = files::write(&self.run_path, &self.current) {
                tracing::warn!("cannot write {}: {error}", self.run_path.display());
            }
        }

        let is_idle = self.writing.as_ref().is_none_or(JoinHandle::is_finished);
        if is_idle && *bars != self.written {
            self.written.clone_from(bars);
            let path = self.durable_path.clone();
            let content = self.current.clone();
            self.writing = Some(spawn_blocking(move || store_or_warn(&path, &content)));
        }
    }
}

fn store_or_warn(path: &Path, content: &Content) {
    if let Err(error) = store(path, content) {
        tracing::warn!(
            "this host's bar as a second primary has changed, but a reboot will undo that, because \
             {} cannot be changed: {error}",
            path.display()
        );
    }
}

fn store(path: &Path, content: &Content) -> io::Result<()> {
    if !content.services.is_empty() {
        return durable::replace(path, &serde_json::to_vec(content)?).map(drop);
    }

    match durable::remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
