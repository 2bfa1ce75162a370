//! The files that make a second primary's bar outlast its agent.
//!
//! The one next to the config outlasts a reboot, and is written on another thread so that a slow
//! disk cannot delay lease renewal. The one in the run directory is written at once, and also works
//! if the config's directory is read-only. The reply to the operator waits until a change is on disk.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use futures_util::FutureExt;
use onemac_decisions::agent::{Agent, Requester};
use onemac_decisions::refusal::{CommandResult, Refusal};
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
    /// The services in the durable file.
    on_disk: BTreeSet<String>,
    /// The services of the latest write. One that has failed is not repeated.
    attempted: BTreeSet<String>,
    writing: Option<JoinHandle<io::Result<()>>>,
    /// Replies that wait for the write.
    replies: Vec<(Requester, String)>,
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
            on_disk: on_disk.services.clone(),
            attempted: on_disk.services.clone(),
            current: files::read(&run_path).unwrap_or(on_disk),
            run_path,
            durable_path,
            writing: None,
            replies: Vec::new(),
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

    /// Returns the reply if it can be sent now. Otherwise [`Self::poll`] returns it later.
    pub fn hold(
        &mut self,
        agent: &Agent,
        to: Requester,
        result: CommandResult,
    ) -> Option<(Requester, CommandResult)> {
        match result {
            Ok(message) if self.writing.is_some() || *agent.healths().bars() != self.attempted => {
                self.replies.push((to, message));
                None
            }
            result => Some((to, result)),
        }
    }

    /// Keeps the files in step with the agent, and returns the replies that are due. Never blocks.
    pub fn poll(&mut self, agent: &Agent) -> Vec<(Requester, CommandResult)> {
        self.update_run_file(agent);

        if let Some(task) = &mut self.writing {
            let Some(result) = task.now_or_never() else {
                return Vec::new();
            };

            self.writing = None;
            match result.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(()) => self.on_disk.clone_from(&self.attempted),
                Err(error) => return self.fail(&error),
            }
        }

        if self.current.services == self.attempted {
            let replies = self.replies.drain(..);
            return replies.map(|(to, message)| (to, Ok(message))).collect();
        }

        self.attempted.clone_from(&self.current.services);
        if self.attempted != self.on_disk {
            let path = self.durable_path.clone();
            let content = self.current.clone();
            self.writing = Some(spawn_blocking(move || store(&path, &content)));
        }
        Vec::new()
    }

    fn update_run_file(&mut self, agent: &Agent) {
        let bars = agent.healths().bars();
        if *bars == self.current.services {
            return;
        }

        self.current = Content {
            cluster: agent.configs().active().cluster.clone(),
            host: agent.configs().me.name.clone(),
            services: bars.clone(),
        };
        if let Err(error) = files::write(&self.run_path, &self.current) {
            tracing::warn!("cannot write {}: {error}", self.run_path.display());
        }
    }

    /// Tells the operator what a reboot will do.
    fn fail(&mut self, error: &io::Error) -> Vec<(Requester, CommandResult)> {
        let why = format!(
            "a reboot will undo this, because {} cannot be changed: {error}",
            self.durable_path.display()
        );
        tracing::warn!("this host's bar as a second primary has changed, but {why}");

        // A command can only lift a bar, so no reply depends on a new one.
        if self.on_disk.is_subset(&self.attempted) {
            return Vec::new();
        }

        self.replies
            .drain(..)
            .map(|(to, message)| (to, Err(Refusal::Failed(format!("{message}, but {why}")))))
            .collect()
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
