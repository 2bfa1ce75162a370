//! Runs role hooks one at a time, in order, on a thread with normal priority.
//!
//! The queue has no limit, because a skipped hook would leave a server in the wrong state. The thread records the roles
//! whose hooks have finished, so that an agent that resumes after a restart or a crash runs only those that have not.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};

use onemac_checks::{drop_realtime_priority, run_role_hook};
use onemac_config::{Keyword, Role};
use onemac_decisions::roles::Transition;

use crate::storage::files;
use crate::util::error::Result;
use crate::util::runtime::{runtime, thread};

const FILE: &str = "roles.json";

/// The outcome of a transition's hooks.
pub struct Finished {
    pub transition: Transition,
    /// The first command that failed, and its error.
    pub failure: Option<(String, String)>,
}

pub struct HookThread {
    queue: Sender<Transition>,
    finished: Receiver<Finished>,
    pending: usize,
}

impl HookThread {
    /// Starts the thread. If `continued` is set, also returns the roles whose hooks the previous agent has finished.
    pub fn start(run_dir: &Path, continued: bool) -> Result<(Self, BTreeMap<String, Role>)> {
        let file = run_dir.join(FILE);
        if !continued {
            let _ = fs::remove_file(&file);
        }
        let completed = Completed { roles: files::read(&file).unwrap_or_default(), file };
        let inherited = completed.parse();
        let ((queue, transitions), (report, finished)) = (channel(), channel());
        thread("role-hooks", move || run_all(&transitions, &report, completed))?;
        Ok((HookThread { queue, finished, pending: 0 }, inherited))
    }

    pub fn queue(&mut self, transition: Transition) {
        self.pending += usize::from(self.queue.send(transition).is_ok());
    }

    pub fn poll(&mut self) -> Option<Finished> {
        self.finished.try_recv().ok().inspect(|_| self.pending -= 1)
    }

    pub fn is_busy(&self) -> bool {
        self.pending > 0
    }
}

fn run_all(transitions: &Receiver<Transition>, report: &Sender<Finished>, mut completed: Completed) {
    if let Err(error) = drop_realtime_priority() {
        tracing::warn!("role hooks will run at the agent's real-time priority: {error}");
    }
    for transition in transitions {
        let Transition { service, role, hooks, .. } = &transition;
        completed.set(service, None);
        let mut failure = None;
        for hook in hooks {
            let runtime = runtime().map_err(|error| error.to_string());
            let result = runtime.and_then(|runtime| runtime.block_on(run_role_hook(hook, service, *role)));
            failure = failure.or(result.err().map(|error| (hook.command.join(" "), error)));
        }
        // After a failure, the next agent tries again.
        completed.set(service, failure.is_none().then_some(*role));
        let _ = report.send(Finished { transition, failure });
    }
}

/// For each service, the role whose hooks have all succeeded.
struct Completed {
    file: PathBuf,
    roles: BTreeMap<String, String>,
}

impl Completed {
    fn parse(&self) -> BTreeMap<String, Role> {
        let role = |word: &str| Role::ALL.iter().copied().find(|role| role.as_str() == word);
        self.roles.iter().filter_map(|(service, word)| Some((service.clone(), role(word)?))).collect()
    }

    fn set(&mut self, service: &str, role: Option<Role>) {
        self.roles.remove(service);
        self.roles.extend(role.map(|role| (service.to_owned(), role.to_string())));
        // Without the file, the next agent runs the hooks again. With an outdated one, it might skip them.
        if files::write(&self.file, &self.roles).is_err() {
            let _ = fs::remove_file(&self.file);
        }
    }
}
