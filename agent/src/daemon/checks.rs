//! Manages the thread that runs this host's service health checks at normal priority.

use std::path::Path;

use onemac_checks::{Job, Outcome, Runner};
use onemac_decisions::health::check_applies_to_host;
use tokio::sync::mpsc::Receiver;

use super::context::Context;
use crate::util::clock;
use crate::util::error::{Failure, Result};
use crate::util::random;

/// The health check thread and its result channel, or `None` until a configuration defines a check.
#[derive(Default)]
pub struct Checks(Option<(Runner, Receiver<Outcome>)>);

impl Checks {
    /// Starts or updates the health checks to match the configured services.
    pub fn reconfigure(&mut self, Context { config, file, .. }: &Context) -> Result<()> {
        let base = file.parent().unwrap_or(Path::new("."));
        let services = config.services.iter().filter(|service| check_applies_to_host(service));
        let jobs: Vec<Job> = services.filter_map(|service| Job::new(config, service, base)).collect();
        match &self.0 {
            Some((runner, _)) => runner.replace(jobs),
            None if jobs.is_empty() => {}
            None => {
                let started = Runner::start(jobs, u64::from_le_bytes(random::bytes()?), clock::now);
                self.0 = Some(started.map_err(cannot!("start the health checks"))?);
            }
        }
        Ok(())
    }

    /// Waits for the next result. Never completes if there are no checks.
    pub async fn next_outcome(&mut self) -> Result<Outcome> {
        let Some((_, outcomes)) = &mut self.0 else { return std::future::pending().await };
        outcomes.recv().await.ok_or_else(|| Failure::failed("the health check thread exited unexpectedly"))
    }

    /// Returns the number of results that were dropped because the agent was busy.
    pub fn lost(&self) -> u64 {
        self.0.as_ref().map_or(0, |(runner, _)| runner.dropped_results())
    }
}
