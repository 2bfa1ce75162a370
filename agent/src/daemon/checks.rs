//! Manages the thread that runs this host's service health checks at normal priority.

use std::path::Path;

use onemac_checks::{Job, Outcome, Runner};
use onemac_decisions::health::{HealthTracker, check_applies_to_host};
use tokio::sync::mpsc::Receiver;

use super::context::Context;
use crate::util::clock;
use crate::util::error::{Failure, Result};
use crate::util::random;

/// The health check thread and its jobs.
#[derive(Default)]
pub struct Checks {
    /// The thread and its result channel, or `None` until a configuration defines a check.
    thread: Option<(Runner, Receiver<Outcome>)>,
    /// Every configured check.
    jobs: Vec<ConfiguredJob>,
}

struct ConfiguredJob {
    job: Job,
    /// Whether the thread runs the job.
    is_running: bool,
}

impl Checks {
    /// Starts or updates the health checks to match the configured services.
    pub fn reconfigure(&mut self, Context { config, file, .. }: &Context) -> Result<()> {
        let base = file.parent().unwrap_or(Path::new("."));
        let services = config
            .services
            .iter()
            .filter(|service| check_applies_to_host(service));
        let jobs = services.flat_map(|service| Job::for_service(config, service, base));
        self.jobs = jobs
            .map(|job| ConfiguredJob {
                is_running: !job.check.active_only || self.running_jobs().any(|old| *old == job),
                job,
            })
            .collect();

        if self.thread.is_none() && !self.jobs.is_empty() {
            let seed = u64::from_le_bytes(random::bytes()?);
            let started = Runner::start(Vec::new(), seed, clock::now);
            self.thread = Some(started.map_err(cannot!("start the health checks"))?);
        }

        self.send_jobs();
        Ok(())
    }

    /// Starts and stops the checks that run only on the active host.
    pub fn follow_roles(&mut self, healths: &HealthTracker) {
        let mut has_changed = false;
        for ConfiguredJob { job, is_running } in &mut self.jobs {
            if job.check.active_only {
                let is_scheduled = healths.is_scheduled(&job.service, job.index);
                has_changed |= *is_running != is_scheduled;
                *is_running = is_scheduled;
            }
        }

        if has_changed {
            self.send_jobs();
        }
    }

    fn send_jobs(&self) {
        if let Some((runner, _)) = &self.thread {
            runner.replace(self.running_jobs().cloned().collect());
        }
    }

    fn running_jobs(&self) -> impl Iterator<Item = &Job> {
        self.jobs
            .iter()
            .filter(|entry| entry.is_running)
            .map(|entry| &entry.job)
    }

    /// Waits for the next result. Never completes if there are no checks.
    pub async fn next_outcome(&mut self) -> Result<Outcome> {
        let Some((_, outcomes)) = &mut self.thread else {
            return std::future::pending().await;
        };
        outcomes
            .recv()
            .await
            .ok_or_else(|| Failure::failed("the health check thread exited unexpectedly"))
    }

    /// Returns the number of results that were dropped because the agent was busy.
    pub fn lost(&self) -> u64 {
        self.thread
            .as_ref()
            .map_or(0, |(runner, _)| runner.dropped_results())
    }
}
