//! The file next to the config that makes a drain outlast a reboot.
//!
//! It is written on another thread, so that a slow disk cannot delay lease renewal. The reply to
//! the operator waits until the change is on disk.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use futures_util::FutureExt;
use onemac_decisions::agent::{Agent, Requester};
use onemac_decisions::operator::PersistentDrain;
use onemac_decisions::refusal::{CommandResult, Refusal};
use tokio::task::{JoinHandle, spawn_blocking};

use crate::util::{durable, files};

pub struct DrainFile {
    path: PathBuf,
    stored: PersistentDrain,
    /// What is being written, and the task that writes it.
    writing: Option<(PersistentDrain, JoinHandle<io::Result<()>>)>,
    /// Replies that wait for the write.
    replies: Vec<(Requester, String)>,
}

impl DrainFile {
    /// Reads `cluster.yaml.drain.json` for `cluster.yaml`.
    pub fn open(config: &Path) -> Self {
        let mut path = config.as_os_str().to_owned();
        path.push(".drain.json");
        let path = PathBuf::from(path);

        let stored = files::read(&path);
        if stored.is_none() && path.exists() {
            tracing::warn!(
                "{} is unreadable or damaged, so this host starts without being drained",
                path.display()
            );
        }

        DrainFile {
            path,
            stored: stored.unwrap_or_default(),
            writing: None,
            replies: Vec::new(),
        }
    }

    pub fn stored(&self) -> &PersistentDrain {
        &self.stored
    }

    /// Returns the reply if it can be sent now. Otherwise [`Self::poll`] returns it later.
    pub fn hold(
        &mut self,
        agent: &Agent,
        to: Requester,
        result: CommandResult,
    ) -> Option<(Requester, CommandResult)> {
        match result {
            Ok(message) if self.writing.is_some() || *agent.persistent_drain() != self.stored => {
                self.replies.push((to, message));
                None
            }
            result => Some((to, result)),
        }
    }

    /// Keeps the file in step with the agent, and returns the replies that are due. Never blocks.
    pub fn poll(&mut self, agent: &mut Agent) -> Vec<(Requester, CommandResult)> {
        if let Some((drain, task)) = &mut self.writing {
            let Some(result) = task.now_or_never() else {
                return Vec::new();
            };

            let drain = std::mem::take(drain);
            self.writing = None;
            match result.unwrap_or_else(|error| Err(io::Error::other(error))) {
                Ok(()) => self.stored = drain,
                Err(error) => return self.fail(agent, &drain, &error),
            }
        }

        if *agent.persistent_drain() == self.stored {
            return self
                .replies
                .drain(..)
                .map(|(to, message)| (to, Ok(message)))
                .collect();
        }

        let path = self.path.clone();
        let drain = agent.persistent_drain().clone();
        let contents = drain.clone();
        let task = spawn_blocking(move || write(&path, &contents));
        self.writing = Some((drain, task));
        Vec::new()
    }

    /// Makes the agent match the file again, and tells the operator what a reboot will do.
    fn fail(
        &mut self,
        agent: &mut Agent,
        wanted: &PersistentDrain,
        error: &io::Error,
    ) -> Vec<(Requester, CommandResult)> {
        agent.set_persistent_drain(self.stored.clone());

        let change = if wanted.is_empty() {
            "removed"
        } else {
            "written"
        };
        let why = format!(
            "a reboot will undo this, because {} cannot be {change}: {error}; fix that and repeat \
             the command",
            self.path.display()
        );
        tracing::warn!("this host's drain has changed, but {why}");

        self.replies
            .drain(..)
            .map(|(to, message)| (to, Err(Refusal::Failed(format!("{message}, but {why}")))))
            .collect()
    }
}

fn write(path: &Path, drain: &PersistentDrain) -> io::Result<()> {
    if !drain.is_empty() {
        return durable::replace(path, &serde_json::to_vec(drain)?).map(drop);
    }

    match durable::remove(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
