//! Runs role hooks one at a time, in order, on a thread with normal priority.
//!
//! The queue has no limit, because a skipped hook would leave a server in the wrong state. The
//! thread records the roles whose hooks have finished, so that an agent that resumes after a
//! restart or a crash runs only those that have not. A hook with `kill: false` counts as finished
//! at its timeout, and is then [watched](super::lasting_runs) between the other jobs.

use std::collections::{BTreeMap, VecDeque};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::Duration;

use onemac_checks::{LastingHook, run_role_hook};
use onemac_config::{Keyword, Role, RoleHook, Service};
use onemac_decisions::roles::Transition;
use tokio::sync::Notify;

use super::hook_id::HookId;
use super::hook_routes::{HookRoutes, LostRoute, active_hooks};
use super::lasting_runs::{LastingRuns, OVERDUE_AFTER};
use crate::kernel::service_addresses::AddressKeeper;
use crate::storage::boot_file::BootFile;
use crate::storage::catalog::{ROLES, RUNNING_HOOKS};
use crate::util::error::Result;
use crate::util::runtime::{runtime, thread};
use crate::util::{clock, panics};

/// The interval at which the hooks' routes, and the hooks that are still running, are checked.
const WATCH_INTERVAL: Duration = Duration::from_secs(1);

/// The same for hooks that have only just started, because a starting agent may be waiting for them.
const SHORT_WATCH_INTERVAL: Duration = Duration::from_millis(50);

/// Why hooks are queued.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// The agent has passed them on, and must be told when they have ended.
    Agent,
    /// A route of theirs has been removed.
    LostRoute,
}

/// What the thread has to tell.
pub enum Progress {
    /// The hooks of the oldest job have ended or timed out.
    Finished {
        origin: Origin,
        /// The service and the role, if they had hooks and all of those have succeeded.
        succeeded: Option<(String, Role)>,
    },
    /// The first hook has outlived its timeout, or the last such hook has ended.
    Background {
        is_running: bool,
    },
    /// The failures that are to be shown from now on, one for each service at most.
    Failures(Vec<HookFailure>),
    RouteLost(LostRoute),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HookFailure {
    pub hook: HookId,
    pub error: String,
    /// Whether the hook has not failed, but has been running for [`OVERDUE_AFTER`].
    pub is_overdue: bool,
}

impl HookFailure {
    fn new(hook: HookId, error: String) -> Self {
        HookFailure {
            hook,
            error,
            is_overdue: false,
        }
    }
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
        if !continued {
            ROLES.remove(run_dir);
        }
        RUNNING_HOOKS.remove(run_dir);
        let completed = Completed {
            roles: BootFile::open(run_dir, &ROLES),
        };

        let (requests, received) = channel();
        let (report, progress) = channel();
        let job_ended = Arc::new(Notify::new());
        let worker = Worker {
            addresses,
            completed,
            routes: HookRoutes::load(run_dir),
            lasting: LastingRuns::default(),
            failures: Vec::new(),
            reported_failures: Vec::new(),
            has_reported_background: false,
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
                if matches!(progress, Progress::Finished { .. }) {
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
    let words: BTreeMap<String, String> = BootFile::open(run_dir, &ROLES).value;
    words
        .into_iter()
        .filter_map(|(service, word)| Some((service, parse_role(&word)?)))
        .collect()
}

pub(super) fn parse_role(word: &str) -> Option<Role> {
    Role::ALL.iter().copied().find(|role| role.as_str() == word)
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
    has_reported_background: bool,
    report: Sender<Progress>,
    job_ended: Arc<Notify>,
}

impl Worker {
    fn run(mut self, requests: &Receiver<Request>) {
        let mut routes_due = clock::now();
        loop {
            let timeout = if self.lasting.has_recent_run(clock::now()) {
                SHORT_WATCH_INTERVAL
            } else if self.routes.is_watching() || !self.lasting.is_empty() {
                WATCH_INTERVAL
            } else {
                Duration::MAX
            };

            match requests.recv_timeout(timeout) {
                Ok(Request::Run(job)) => {
                    self.run_job(&job);
                    routes_due = clock::now() + WATCH_INTERVAL;
                }
                Ok(Request::ForgetFailures(service)) => self.forget_failures(&service),
                Err(RecvTimeoutError::Timeout) => {
                    self.check_lasting_runs();
                    if clock::now() >= routes_due {
                        self.check_routes();
                        routes_due = clock::now() + WATCH_INTERVAL;
                    }
                }
                Err(RecvTimeoutError::Disconnected) => return,
            }
            self.report_failures();
            self.report_background();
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

        // Earlier failures are reported before this job may mend them.
        self.check_lasting_runs();
        self.report_failures();
        if !hooks.is_empty() {
            self.forget_failures(service);
        }

        match &job.watched {
            Some(watched) if hooks.is_empty() => self.routes.watch(watched),
            Some(watched) => self.routes.expect_changes(watched, clock::now()),
            None => self.routes.stop_watching(service),
        }
        self.run_hooks(&job.transition);
        self.learn_routes();

        // After a failure, the next agent tries again.
        let has_failed = self.has_failed(service, *role);
        self.completed.set(service, (!has_failed).then_some(*role));
        let has_succeeded =
            !has_failed && !hooks.is_empty() && !self.lasting.has_current_run(service);

        self.report_failures();
        self.report_background();
        let _ = self.report.send(Progress::Finished {
            origin: job.origin,
            succeeded: has_succeeded.then(|| (service.clone(), *role)),
        });
        self.job_ended.notify_one();
    }

    /// Forgets a service's failures, including those that its running hooks have yet to report.
    fn forget_failures(&mut self, service: &str) {
        self.failures.retain(|it| it.hook.service != service);
        self.lasting.supersede(service);
    }

    fn has_failed(&self, service: &str, role: Role) -> bool {
        let mut hooks = self.failures.iter().map(|failure| &failure.hook);
        hooks.any(|hook| hook.service == service && hook.role == role)
    }

    /// Records a failure of hooks that may already count as finished.
    fn add_late_failure(&mut self, hook: HookId, error: String) {
        self.completed.revoke(&hook.service, hook.role);
        self.failures.push(HookFailure::new(hook, error));
    }

    /// Runs all hooks of a transition, even after a failure.
    fn run_hooks(&mut self, transition: &Transition) {
        let Transition { service, role, .. } = transition;

        for hook in &transition.hooks {
            if let Err(error) = self.run_hook(hook, transition) {
                let hook = HookId::new(service, *role, hook);
                self.failures.push(HookFailure::new(hook, error));
            }
        }
    }

    /// A hook that is left running has not failed yet.
    fn run_hook(
        &mut self,
        hook: &RoleHook,
        transition: &Transition,
    ) -> std::result::Result<(), String> {
        let Transition {
            ref service,
            role,
            previous,
            ..
        } = *transition;

        if hook.kill {
            let runtime = runtime().map_err(|error| error.to_string())?;
            return runtime.block_on(run_role_hook(hook, service, role, previous));
        }

        let started = clock::now();
        let handle = LastingHook::start(hook, service, role, previous)?;
        if let Some(result) = handle.wait(hook.timeout) {
            return result;
        }

        let id = HookId::new(service, role, hook);
        tracing::info!("{id} continues in the background");
        self.lasting.add(id, handle, started);
        Ok(())
    }

    fn check_lasting_runs(&mut self) {
        for ended in self.lasting.take_ended() {
            let hook = ended.hook;
            match ended.result {
                Ok(()) => tracing::info!("{hook} has ended"),
                Err(error) if ended.is_superseded => {
                    tracing::warn!("{hook} has failed after later hooks had started: {error}");
                }
                Err(error) => self.add_late_failure(hook, error),
            }
        }
    }

    /// Notes the routes that `active` hooks have added. The hooks have failed if they have ended
    /// without a route that they were to restore.
    fn learn_routes(&mut self) {
        let now = clock::now();
        let is_running = |service: &str| self.lasting.has_active_run(service, now);

        for (hook, destination) in self.routes.learn(now, is_running) {
            let error = format!(
                "the route to {destination} is still missing; list it in the service's `routes`"
            );
            self.add_late_failure(hook, error);
        }
    }

    fn check_routes(&mut self) {
        if !self.routes.is_watching() {
            return;
        }

        self.learn_routes();
        for lost in self.routes.check() {
            let _ = self.report.send(Progress::RouteLost(lost));
        }
    }

    fn report_background(&mut self) {
        let is_running = !self.lasting.is_empty();
        if is_running != self.has_reported_background {
            self.has_reported_background = is_running;
            let _ = self.report.send(Progress::Background { is_running });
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
            is_overdue: true,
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
    roles: BootFile<BTreeMap<String, String>>,
}

impl Completed {
    fn set(&mut self, service: &str, role: Option<Role>) {
        match role {
            Some(role) => self
                .roles
                .value
                .insert(service.to_owned(), role.to_string()),
            None => self.roles.value.remove(service),
        };

        // Without the file, the next agent runs the hooks again. With an outdated one, it might
        // skip them.
        if self.roles.write().is_err() {
            let _ = self.roles.remove();
        }
    }

    /// Records that a hook has failed after all, unless the service has another role by now.
    fn revoke(&mut self, service: &str, role: Role) {
        if self.roles.value.get(service) == Some(&role.to_string()) {
            self.set(service, None);
        }
    }
}
