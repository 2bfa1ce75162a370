//! Runs role hooks one at a time, in order, on a thread with normal priority.
//!
//! The queue has no limit, because a skipped hook would leave a server in the wrong state. The
//! thread records the roles whose hooks have finished, so that an agent that resumes after a
//! restart or a crash runs only those that have not.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use onemac_checks::{drop_realtime_priority, run_role_hook};
use onemac_config::{Keyword, Role};
use onemac_decisions::roles::Transition;

use crate::kernel::service_addresses::AddressKeeper;
use crate::util::error::Result;
use crate::util::files;
use crate::util::runtime::{runtime, thread};

const FILE: &str = "roles.json";

/// The outcome of a transition's hooks.
pub struct Finished {
    pub transition: Transition,
    /// The program of the first hook that failed, and its error. Its arguments may contain secrets,
    /// so they are left out.
    pub failure: Option<(String, String)>,
}

pub struct HookThread {
    queue: Sender<Transition>,
    finished: Receiver<Finished>,
    /// For each pending transition, the sum of its hooks' timeouts.
    pending: VecDeque<Duration>,
}

impl HookThread {
    /// Starts the thread. If `continued` is set, also returns the roles whose hooks the previous
    /// agent has finished.
    pub fn start(
        run_dir: &Path,
        addresses: AddressKeeper,
        continued: bool,
    ) -> Result<(Self, BTreeMap<String, Role>)> {
        let file = run_dir.join(FILE);
        if !continued {
            let _ = fs::remove_file(&file);
        }
        let completed = Completed {
            roles: files::read(&file).unwrap_or_default(),
            file,
        };
        let inherited = completed.parse();

        let (queue, transitions) = channel();
        let (report, finished) = channel();
        thread("role-hooks", move || {
            run_all(&transitions, &report, &addresses, completed);
        })?;

        let hook_thread = HookThread {
            queue,
            finished,
            pending: VecDeque::new(),
        };
        Ok((hook_thread, inherited))
    }

    pub fn queue(&mut self, transition: Transition) {
        let timeout: Duration = transition.hooks.iter().map(|hook| hook.timeout).sum();
        if self.queue.send(transition).is_ok() {
            self.pending.push_back(timeout);
        }
    }

    pub fn poll(&mut self) -> Option<Finished> {
        let finished = self.finished.try_recv().ok()?;
        self.pending.pop_front();
        Some(finished)
    }

    pub fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn pending_timeout(&self) -> Duration {
        self.pending.iter().sum()
    }
}

fn run_all(
    transitions: &Receiver<Transition>,
    report: &Sender<Finished>,
    addresses: &AddressKeeper,
    mut completed: Completed,
) {
    if let Err(error) = drop_realtime_priority() {
        tracing::warn!("role hooks will run at the agent's real-time priority: {error}");
    }

    for transition in transitions {
        let Transition { service, role, .. } = &transition;
        completed.set(service, None);
        addresses.wait_until_settled(service);
        let failure = run_hooks(&transition);

        // After a failure, the next agent tries again.
        completed.set(service, failure.is_none().then_some(*role));
        let _ = report.send(Finished {
            transition,
            failure,
        });
    }
}

/// Runs all hooks of a transition, even after a failure. Returns the program and the error of the
/// first one that failed.
fn run_hooks(transition: &Transition) -> Option<(String, String)> {
    let Transition { service, role, .. } = transition;

    let mut first_failure = None;
    for hook in &transition.hooks {
        let result = match runtime() {
            Ok(runtime) => runtime.block_on(run_role_hook(hook, service, *role)),
            Err(error) => Err(error.to_string()),
        };

        if let Err(error) = result
            && first_failure.is_none()
        {
            let program = hook.command.iter().find(|word| *word != "/usr/bin/env");
            first_failure = Some((program.cloned().unwrap_or_default(), error));
        }
    }
    first_failure
}

fn parse_role(word: &str) -> Option<Role> {
    Role::ALL.iter().copied().find(|role| role.as_str() == word)
}

/// For each service, the role whose hooks have all succeeded.
struct Completed {
    file: PathBuf,
    roles: BTreeMap<String, String>,
}

impl Completed {
    fn parse(&self) -> BTreeMap<String, Role> {
        self.roles
            .iter()
            .filter_map(|(service, word)| Some((service.clone(), parse_role(word)?)))
            .collect()
    }

    fn set(&mut self, service: &str, role: Option<Role>) {
        match role {
            Some(role) => self.roles.insert(service.to_owned(), role.to_string()),
            None => self.roles.remove(service),
        };

        // Without the file, the next agent runs the hooks again. With an outdated one, it might
        // skip them.
        if files::write(&self.file, &self.roles).is_err() {
            let _ = fs::remove_file(&self.file);
        }
    }
}
