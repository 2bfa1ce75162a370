//! Manages the threads that check this host's services and measure their load.

mod dns_ports;
mod load_meter;
mod permissions;
mod zones;

use std::path::Path;

use onemac_checks::{Job, Outcome, Runner, Target};
use onemac_config::{Check, CheckKind, ClusterConfig, Service};
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;
use onemac_decisions::health::{HealthTracker, check_applies_to_host};
use onemac_decisions::overload::{READING_INTERVAL, SignalError};
use tokio::sync::mpsc::Receiver;

use self::dns_ports::DnsPorts;
use self::load_meter::Readings;
use self::permissions::PermissionWatch;
use self::zones::Zones;
use crate::daemon::context::Context;
use crate::daemon::reporting::event_counts::EventCounts;
use crate::util::clock;
use crate::util::error::{Failure, Result};
use crate::util::random;

/// The [`Job::index`] of a `load_signal` command, which runs like a check.
pub const LOAD_COMMAND: usize = usize::MAX;

/// A result from one of the threads.
pub enum Measurement {
    Check(Outcome),
    LoadCommand(Outcome),
    Sockets(Readings),
    /// The DNS server of this service has closed its port.
    ClosedPort(String),
}

impl Measurement {
    /// Passes the result to the agent.
    pub fn record(self, now: Time, agent: &mut Agent, counts: &mut EventCounts) {
        match self {
            Self::Check(outcome) if outcome.is_refused => {
                let check = (outcome.service.as_str(), outcome.index);
                agent.record_refused_check(now, outcome.at, check, outcome.result, outcome.attempt);
            }
            Self::Check(outcome) => {
                counts.record_check(&outcome);

                let check = (outcome.service.as_str(), outcome.index);
                let at = outcome.at;
                if outcome.is_unexamined {
                    agent.record_unexamined_check(now, at, check, outcome.result, outcome.attempt);
                } else {
                    agent.record_check(now, at, check, outcome.result, outcome.attempt);
                }
            }
            Self::LoadCommand(outcome) => {
                let percent = match outcome.result {
                    // An old load is worse than none.
                    _ if outcome.is_refused => Err(SignalError::CommandFailed(
                        "not run as root, because another user can change it".into(),
                    )),
                    Ok(()) => outcome.percentage.ok_or(SignalError::InvalidOutput),
                    Err(error) => Err(SignalError::CommandFailed(error)),
                };
                agent.record_load_command(&outcome.service, percent);
            }
            Self::ClosedPort(service) => agent.record_closed_port(now, &service),
            Self::Sockets(readings) => {
                for (service, reading) in readings {
                    agent.record_sockets(now, &service, reading);
                }
            }
        }
    }
}

/// The health check thread and its jobs.
#[derive(Default)]
pub struct Checks {
    /// The thread and its result channel, or `None` until a configuration defines a check.
    thread: Option<(Runner, Receiver<Outcome>)>,
    /// Every configured check.
    jobs: Vec<ConfiguredJob>,
    readings: Option<Receiver<Readings>>,
    dns_ports: Option<DnsPorts>,
    permissions: PermissionWatch,
    pub zones: Zones,
}

struct ConfiguredJob {
    job: Job,
    /// Whether the thread runs the job.
    is_running: bool,
}

impl Checks {
    /// Starts or updates the health checks to match the configured services.
    pub fn reconfigure(&mut self, context: &Context) -> Result<()> {
        self.zones.reconfigure(context);
        self.permissions.reconfigure(context)?;

        let Context { config, file, .. } = context;
        let base = file.parent().unwrap_or(Path::new("."));
        let services = config
            .services
            .iter()
            .filter(|service| check_applies_to_host(service));
        let jobs =
            services.flat_map(|service| Job::for_service(config, &context.host, service, base));
        let commands = config
            .services
            .iter()
            .filter_map(|service| load_command(config, service, base));
        self.jobs = jobs
            .chain(commands)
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

        self.readings = load_meter::start(config)?;
        self.dns_ports = DnsPorts::start(context)?;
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

    /// Waits for the next result. Never completes if there is nothing to check or measure.
    pub async fn next_measurement(&mut self) -> Result<Measurement> {
        let outcomes = self.thread.as_mut().map(|(_, outcomes)| outcomes);
        let closed_ports = self.dns_ports.as_mut().map(|ports| &mut ports.closed);
        tokio::select! {
            outcome = next_current_outcome(outcomes, &self.jobs) => match outcome {
                Some(outcome) if outcome.index == LOAD_COMMAND => {
                    Ok(Measurement::LoadCommand(outcome))
                }
                Some(outcome) => {
                    self.zones.record_check(&outcome);
                    if let Some(ports) = &self.dns_ports {
                        ports.record_check(&outcome);
                    }
                    Ok(Measurement::Check(outcome))
                }
                None => Err(Failure::failed("the health check thread exited unexpectedly")),
            },
            Some(readings) = receive(self.readings.as_mut()) => Ok(Measurement::Sockets(readings)),
            Some(service) = receive(closed_ports) => Ok(Measurement::ClosedPort(service)),
        }
    }

    /// Returns the number of results that were dropped because the agent was busy.
    pub fn lost(&self) -> u64 {
        self.thread
            .as_ref()
            .map_or(0, |(runner, _)| runner.dropped_results())
    }
}

/// Skips the results of checks that a reload has replaced. They say nothing about the new ones.
async fn next_current_outcome(
    mut outcomes: Option<&mut Receiver<Outcome>>,
    jobs: &[ConfiguredJob],
) -> Option<Outcome> {
    loop {
        let outcome = receive(outcomes.as_deref_mut()).await?;
        if jobs.iter().any(|configured| configured.job == *outcome.job) {
            return Some(outcome);
        }
    }
}

async fn receive<T>(channel: Option<&mut Receiver<T>>) -> Option<T> {
    match channel {
        Some(channel) => channel.recv().await,
        None => std::future::pending().await,
    }
}

/// Returns the job that runs a service's `load_signal` command.
fn load_command(config: &ClusterConfig, service: &Service, base: &Path) -> Option<Job> {
    let signal = service.load_signal.clone()?;
    let kind = CheckKind::Exec {
        command: signal.command,
        user: signal.user,
    };
    let vip = service.vips.first().or(config.vips.first());

    Some(Job {
        service: service.name.clone(),
        index: LOAD_COMMAND,
        check: Check {
            interval: READING_INTERVAL,
            timeout: signal.timeout,
            ..Check::new(kind)
        },
        target: Target {
            addresses: Vec::from_iter(vip.copied()),
            remote: false,
            port: service.probe_port(None).unwrap_or(0),
            protocols: Vec::new(),
            timeout: signal.timeout,
            base: base.to_owned(),
        },
        own_addresses: None,
        watched: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(check: &str) -> Job {
        let text = format!(
            "{{ cluster: c, secret_file: s, vips: [192.0.2.53], \
             hosts: [{{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }}], \
             services: [{{ name: db, ports: [1], check: {check} }}] }}"
        );
        let config = onemac_config::parse("", &text).unwrap();
        Job::for_service(
            &config,
            &config.hosts[0],
            &config.services[0],
            Path::new("/"),
        )
        .remove(0)
    }

    #[tokio::test]
    async fn result_of_a_replaced_check_is_skipped() {
        let old = job("{ type: exec, command: [/bin/true] }");
        let new = job("{ type: exec, command: [/bin/false] }");
        let (runner, mut outcomes) = Runner::start(vec![old], 1, clock::now).unwrap();
        while outcomes.is_empty() {
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }

        runner.replace(vec![new.clone()]);
        let jobs = [ConfiguredJob {
            job: new,
            is_running: true,
        }];
        let outcome = next_current_outcome(Some(&mut outcomes), &jobs)
            .await
            .unwrap();
        assert_eq!(*outcome.job, jobs[0].job);
    }
}
