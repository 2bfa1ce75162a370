//! Runs role hooks one at a time, in order, on a thread with normal priority.
//!
//! The queue has no limit, because a skipped hook would leave a server in the wrong state. The
//! thread records the roles whose hooks have finished, so that an agent that resumes after a
//! restart or a crash runs only those that have not.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use onemac_checks::run_role_hook;
use onemac_config::{Keyword, Role, RoleHook, Service, program_name};
use onemac_decisions::roles::Transition;
use onemac_import::scripts::without_env;

use super::hook_routes::{self, HookRoutes, LostRoute, active_hooks};
use crate::kernel::service_addresses::AddressKeeper;
use crate::util::error::Result;
use crate::util::runtime::{runtime, thread};
use crate::util::{files, panics};

const FILE: &str = "roles.json";
const ROUTE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The outcome of a transition's hooks.
pub struct Finished {
    pub transition: Transition,
    /// The program of the first hook that failed, and its error. Its arguments may contain secrets,
    /// so they are left out.
    pub failure: Option<(String, String)>,
}

struct Job {
    transition: Transition,
    /// The service, if this host is active for it and it has `active` hooks.
    watched: Option<Service>,
}

pub struct HookThread {
    queue: Sender<Job>,
    lost_routes: Receiver<LostRoute>,
    finished: Receiver<Finished>,
    /// For each pending transition, the sum of its hooks' timeouts.
    pending: VecDeque<Duration>,
}

impl HookThread {
    /// Starts the thread. Unless `continued` is set, it discards the [`completed_roles`].
    pub fn start(run_dir: &Path, addresses: AddressKeeper, continued: bool) -> Result<Self> {
        let file = run_dir.join(FILE);
        if !continued {
            let _ = fs::remove_file(&file);
        }
        let completed = Completed {
            roles: files::read(&file).unwrap_or_default(),
            file,
        };

        let (queue, jobs) = channel();
        let (report, finished) = channel();
        let (report_lost, lost_routes) = channel();
        let worker = Worker {
            addresses,
            completed,
            routes: HookRoutes::load(run_dir),
            report,
            report_lost,
        };
        thread("role-hooks", move || worker.run(&jobs))?;

        Ok(HookThread {
            queue,
            lost_routes,
            finished,
            pending: VecDeque::new(),
        })
    }

    pub fn queue(&mut self, transition: Transition, service: Option<&Service>) {
        let watched = match service {
            Some(service)
                if transition.role == Role::Active && active_hooks(service).count() > 0 =>
            {
                Some(service.clone())
            }
            _ => None,
        };

        let timeout: Duration = transition.hooks.iter().map(|hook| hook.timeout).sum();
        if self
            .queue
            .send(Job {
                transition,
                watched,
            })
            .is_ok()
        {
            self.pending.push_back(timeout);
        }
    }

    pub fn poll(&mut self) -> Option<Finished> {
        match self.finished.try_recv() {
            Ok(finished) => {
                self.pending.pop_front();
                Some(finished)
            }
            Err(TryRecvError::Empty) => None,
            // The thread has crashed, and the exiting agent must not wait for it.
            Err(TryRecvError::Disconnected) => {
                self.pending.clear();
                None
            }
        }
    }

    pub fn poll_lost_route(&self) -> Option<LostRoute> {
        self.lost_routes.try_recv().ok()
    }

    pub fn is_busy(&self) -> bool {
        !self.pending.is_empty()
    }

    pub fn pending_timeout(&self) -> Duration {
        self.pending.iter().sum()
    }
}

/// Returns the roles whose hooks the previous agent has finished.
pub fn completed_roles(run_dir: &Path) -> BTreeMap<String, Role> {
    let words: BTreeMap<String, String> = files::read(&run_dir.join(FILE)).unwrap_or_default();
    words
        .into_iter()
        .filter_map(|(service, word)| Some((service, parse_role(&word)?)))
        .collect()
}

/// The state of the thread.
struct Worker {
    addresses: AddressKeeper,
    completed: Completed,
    routes: HookRoutes,
    report: Sender<Finished>,
    report_lost: Sender<LostRoute>,
}

impl Worker {
    fn run(mut self, jobs: &Receiver<Job>) {
        loop {
            let timeout = if self.routes.is_watching() {
                ROUTE_CHECK_INTERVAL
            } else {
                Duration::MAX
            };
            match jobs.recv_timeout(timeout) {
                Ok(job) => self.run_job(job),
                Err(RecvTimeoutError::Timeout) => self.check_routes(),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn run_job(
        &mut self,
        Job {
            transition,
            watched,
        }: Job,
    ) {
        let Transition { service, role, .. } = &transition;
        self.completed.set(service, None);
        panics::inject_if_requested();
        self.addresses.wait_until_settled(service);

        let failure = if let Some(watched) = &watched {
            self.run_active_hooks(&transition, watched)
        } else {
            self.routes.stop_watching(service);
            run_hooks(&transition)
        };

        // After a failure, the next agent tries again.
        self.completed
            .set(service, failure.is_none().then_some(*role));
        let _ = self.report.send(Finished {
            transition,
            failure,
        });
    }

    /// Like [`run_hooks`], but also notes which routes the hooks add. They have failed if a route
    /// that they were to restore is still missing.
    fn run_active_hooks(
        &mut self,
        transition: &Transition,
        service: &Service,
    ) -> Option<(String, String)> {
        let Some(first_hook) = transition.hooks.first() else {
            self.routes.watch(service, None);
            return None;
        };

        let before = hook_routes::list();
        let failure = run_hooks(transition);
        let Some(missing) = self.routes.watch(service, before.as_ref()) else {
            return failure;
        };

        let error = format!(
            "the route to {} is still missing; list it in the service's `routes`",
            hook_routes::destination(&missing)
        );
        failure.or(Some((program(first_hook), error)))
    }

    fn check_routes(&mut self) {
        for lost in self.routes.check() {
            let _ = self.report_lost.send(lost);
        }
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
            first_failure = Some((program(hook), error));
        }
    }
    first_failure
}

/// Names a hook without its arguments and variables, which may hold secrets.
fn program(hook: &RoleHook) -> String {
    let program = without_env(&hook.command).first();
    program_name(program.map_or("", String::as_str)).to_owned()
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
