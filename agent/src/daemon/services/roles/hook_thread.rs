//! Runs role hooks one at a time, in order, on a thread with normal priority.
//!
//! The queue has no limit, because a skipped hook would leave a server in the wrong state. The
//! thread records the roles whose hooks have finished, so that an agent that resumes after a
//! restart or a crash runs only those that have not. A hook with `kill: false` counts as finished
//! at its timeout, and is then [watched](super::lasting_runs) between the other jobs.

use std::collections::{BTreeMap, VecDeque};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use onemac_checks::{LastingHook, run_role_hook};
use onemac_config::{Role, RoleHook, Service};
use onemac_decisions::roles::Transition;
use tokio::sync::Notify;

use super::hook_id::{HookId, parse_role};
use super::hook_routes::{self, HookRoutes, LostRoute, active_hooks};
use super::lasting_runs::{LastingRuns, OVERDUE_AFTER};
use crate::kernel::service_addresses::AddressKeeper;
use crate::util::error::Result;
use crate::util::runtime::{runtime, thread};
use crate::util::{clock, files, panics};

const FILE: &str = "roles.json";
/// The interval at which the hooks' routes, and the hooks that are still running, are checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// Why hooks are queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The agent has passed them on, and must be told when they have ended.
    Agent,
    /// A route of theirs has been removed.
    LostRoute,
    /// The hook was still running when it became due.
    Deferred,
}

/// What the thread has to tell.
pub enum Progress {
    /// The hooks of the oldest job have ended or timed out.
    Finished(Origin),
    /// The failures that are to be shown from now on, one for each service at most.
    Failures(Vec<HookFailure>),
    /// A hook has ended that became due again while it was running.
    DueAgain(HookId),
    RouteLost(LostRoute),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookFailure {
    pub hook: HookId,
    pub error: String,
}

enum Request {
    Run(Box<Job>),
    /// The service has no hooks any more.
    ForgetFailures(String),
}

struct Job {
    transition: Transition,
    origin: Origin,
    /// The service, if this host is active for it and it has `active` hooks.
    watched: Option<Service>,
}

pub struct HookThread {
    requests: Sender<Request>,
    progress: Receiver<Progress>,
    job_ended: Arc<Notify>,
    /// For each pending job, the sum of its hooks' timeouts.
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

        let (requests, received) = channel();
        let (report, progress) = channel();
        let job_ended = Arc::new(Notify::new());
        let worker = Worker {
            addresses,
            completed,
            routes: HookRoutes::load(run_dir),
            lasting: LastingRuns::load(run_dir, continued),
            failures: Vec::new(),
            reported_failures: Vec::new(),
            report,
            job_ended: job_ended.clone(),
        };
        thread("role-hooks", move || worker.run(&received))?;

        Ok(HookThread {
            requests,
            progress,
            job_ended,
            pending: VecDeque::new(),
        })
    }

    pub fn queue(&mut self, transition: Transition, service: Option<&Service>, origin: Origin) {
        let watched = match service {
            Some(service)
                if transition.role == Role::Active && active_hooks(service).count() > 0 =>
            {
                Some(service.clone())
            }
            _ => None,
        };

        let timeout: Duration = transition.hooks.iter().map(|hook| hook.timeout).sum();
        let job = Job {
            transition,
            origin,
            watched,
        };
        if self.requests.send(Request::Run(Box::new(job))).is_ok() {
            self.pending.push_back(timeout);
        }
    }

    pub fn forget_failures(&self, service: &str) {
        let _ = self.requests.send(Request::ForgetFailures(service.into()));
    }

    pub async fn job_ended(&self) {
        self.job_ended.notified().await;
    }

    pub fn poll(&mut self) -> Option<Progress> {
        match self.progress.try_recv() {
            Ok(progress) => {
                if matches!(progress, Progress::Finished(_)) {
                    self.pending.pop_front();
                }
                Some(progress)
            }
            Err(TryRecvError::Empty) => None,
            // The thread has crashed, and the exiting agent must not wait for it.
            Err(TryRecvError::Disconnected) => {
                self.pending.clear();
                None
            }
        }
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
    lasting: LastingRuns,
    /// The failures since each service's most recent hooks began, in order.
    failures: Vec<HookFailure>,
    reported_failures: Vec<HookFailure>,
    report: Sender<Progress>,
    job_ended: Arc<Notify>,
}

impl Worker {
    fn run(mut self, requests: &Receiver<Request>) {
        loop {
            let timeout = if self.routes.is_watching() || !self.lasting.is_empty() {
                WATCH_INTERVAL
            } else {
                Duration::MAX
            };

            match requests.recv_timeout(timeout) {
                Ok(Request::Run(job)) => self.run_job(&job),
                Ok(Request::ForgetFailures(service)) => {
                    self.failures.retain(|it| it.hook.service != service);
                }
                Err(RecvTimeoutError::Timeout) => {
                    self.check_lasting_runs();
                    self.check_routes();
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.report_failures();
        }
    }

    fn run_job(&mut self, job: &Job) {
        let Transition {
            service,
            role,
            hooks,
            ..
        } = &job.transition;
        self.completed.set(service, None);
        panics::inject_if_requested();
        self.addresses.wait_until_settled(service);

        self.supersede_earlier_runs(job);

        if let Some(watched) = &job.watched {
            self.run_active_hooks(&job.transition, watched);
        } else {
            self.routes.stop_watching(service);
            self.run_hooks(&job.transition);
        }

        // After a failure, the next agent tries again.
        let has_failed = self.has_failed(service, *role);
        self.completed.set(service, (!has_failed).then_some(*role));
        if !has_failed && !hooks.is_empty() && !self.lasting.has_run_of(service) {
            tracing::info!("the `{role}` hooks of service {service} have finished");
        }

        self.report_failures();
        let _ = self.report.send(Progress::Finished(job.origin));
        self.job_ended.notify_one();
    }

    /// Forgets the failures that a job may mend, and the deferred runs that it replaces.
    fn supersede_earlier_runs(&mut self, job: &Job) {
        let Transition { service, role, .. } = &job.transition;
        let hooks = job.transition.hooks.iter();
        let ids: Vec<HookId> = hooks.map(|it| HookId::new(service, *role, it)).collect();

        for id in &ids {
            self.lasting.cancel_deferred(id);
        }
        self.check_lasting_runs();
        self.report_failures();

        for id in &ids {
            self.failures.retain(|failure| match job.origin {
                Origin::Deferred => !failure.hook.is_same_command(id),
                Origin::Agent | Origin::LostRoute => failure.hook.service != *service,
            });
        }
    }

    fn has_failed(&self, service: &str, role: Role) -> bool {
        let mut hooks = self.failures.iter().map(|failure| &failure.hook);
        hooks.any(|hook| hook.service == service && hook.role() == Some(role))
    }

    /// Like [`Self::run_hooks`], but also notes which routes the hooks add. They have failed if a
    /// route that they were to restore is still missing.
    fn run_active_hooks(&mut self, transition: &Transition, service: &Service) {
        let Some(first_hook) = transition.hooks.first() else {
            self.routes.watch(service, None);
            return;
        };

        let before = hook_routes::list();
        self.run_hooks(transition);
        let Some(missing) = self.routes.watch(service, before.as_ref()) else {
            return;
        };

        self.failures.push(HookFailure {
            hook: HookId::new(&service.name, Role::Active, first_hook),
            error: format!(
                "the route to {} is still missing; list it in the service's `routes`",
                hook_routes::destination(&missing)
            ),
        });
    }

    /// Runs all hooks of a transition, even after a failure.
    fn run_hooks(&mut self, transition: &Transition) {
        let Transition { service, role, .. } = transition;

        for hook in &transition.hooks {
            if let Err(error) = self.run_hook(hook, service, *role) {
                let hook = HookId::new(service, *role, hook);
                self.failures.push(HookFailure { hook, error });
            }
        }
    }

    /// A hook that is left running, or has to wait for its last run, has not failed yet.
    fn run_hook(
        &mut self,
        hook: &RoleHook,
        service: &str,
        role: Role,
    ) -> std::result::Result<(), String> {
        let id = HookId::new(service, role, hook);
        let name = format!("the `{role}` hook {} of service {service}", id.program);
        if self.lasting.defer(&id) {
            tracing::info!("{name} is still running, and runs again afterwards");
            return Ok(());
        }

        if hook.kill {
            let runtime = runtime().map_err(|error| error.to_string())?;
            return runtime.block_on(run_role_hook(hook, service, role));
        }

        let handle = LastingHook::start(hook, service, role)?;
        let result = self.lasting.wait_for(id, handle, hook.timeout);
        result.unwrap_or_else(|| {
            tracing::info!("{name} has reached its timeout, and keeps running");
            Ok(())
        })
    }

    fn check_lasting_runs(&mut self) {
        for ended in self.lasting.take_ended() {
            let hook = &ended.hook;
            let Some(role) = hook.role() else { continue };

            match ended.result {
                Ok(()) => tracing::info!(
                    "the `{role}` hook {} of service {} has ended",
                    hook.program,
                    hook.service
                ),
                Err(error) => {
                    self.completed.revoke(&hook.service, role);
                    let hook = hook.clone();
                    self.failures.push(HookFailure { hook, error });
                }
            }

            if ended.is_due_again {
                let _ = self.report.send(Progress::DueAgain(ended.hook));
            }
        }
    }

    fn check_routes(&mut self) {
        if !self.routes.is_watching() {
            return;
        }

        for lost in self.routes.check() {
            let _ = self.report.send(Progress::RouteLost(lost));
        }
    }

    /// Reports each service's first failure, if any of them has changed.
    fn report_failures(&mut self) {
        let overdue = self.lasting.overdue(clock::now());
        let overdue = overdue.map(|(hook, process_id)| HookFailure {
            hook: hook.clone(),
            error: format!(
                "it is still running after {} minutes, as process {process_id}",
                OVERDUE_AFTER.as_secs() / 60
            ),
        });

        let mut first: Vec<HookFailure> = Vec::new();
        for failure in self.failures.iter().cloned().chain(overdue) {
            if first
                .iter()
                .all(|it| it.hook.service != failure.hook.service)
            {
                first.push(failure);
            }
        }

        if first != self.reported_failures {
            self.reported_failures.clone_from(&first);
            let _ = self.report.send(Progress::Failures(first));
        }
    }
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

    /// Records that a hook has failed after all, unless the service has another role by now.
    fn revoke(&mut self, service: &str, role: Role) {
        if self.roles.get(service) == Some(&role.to_string()) {
            self.set(service, None);
        }
    }
}
