//! Runs many checks on a schedule, on a separate thread.
//!
//! Unlike the agent's threads, this one does not have real-time priority, so no server or
//! certificate can delay lease renewal. A thread with normal priority can be preempted at any time,
//! even while it holds a lock. The two sides therefore share no locks, and results are passed
//! through a bounded queue on which this thread never blocks.

use std::collections::hash_map::{Entry, HashMap};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use onemac_config::{
    Check, CheckKind, ClusterConfig, Host, Mode, Service, base_name, program_name,
};
use onemac_core::attempt::Attempt;
use onemac_core::health::{Pace, Rules};
use onemac_core::time::Time;
use onemac_import::scripts::without_env;
use onemac_linux::sys::drop_realtime_priority;
use tokio::runtime;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{
    Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel,
};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::{Instant, sleep_until};

use crate::checker::{Checker, Target};
use crate::failure::Failure;
use crate::local_output::{self, Source};
use crate::own_target::OwnTarget;
use crate::sockets::ServicePorts;
use crate::watch::{self, Watch};
use crate::zone::ZoneVersion;

/// Maximum number of sockets that all checks may have open at once. By default the agent may open
/// 1,024 files, and it needs a few dozen itself.
const SOCKETS: usize = 256;
/// Number of [`SOCKETS`] permits that a command takes, so that 32 commands can run at once.
const PERMITS_PER_COMMAND: usize = SOCKETS / 32;

/// Maximum number of results queued for the agent. With fewer than a hundred checks, this covers
/// several seconds.
const QUEUE: usize = 1024;

/// Fraction of the interval by which an attempt may be early or late, so that the checks of
/// different hosts and services do not synchronise.
const JITTER: f64 = 0.1;

/// One check of a service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The service's name.
    pub service: String,
    /// The position among the service's checks. Together with the name, it is unique within a list
    /// of jobs.
    pub index: usize,
    /// The check with its interval.
    pub check: Check,
    /// The addresses to check.
    pub target: Target,
    /// How to find the addresses instead, if they are the host's own.
    pub own_addresses: Option<OwnTarget>,
    /// The local server to observe while an attempt is slow, if any.
    pub watched: Option<ServicePorts>,
}

impl Job {
    /// Creates a job for each check of a service. `base` is the directory that contains the config
    /// file.
    #[must_use]
    pub fn for_service(
        config: &ClusterConfig,
        host: &Host,
        service: &Service,
        base: &Path,
    ) -> Vec<Self> {
        let mut jobs = Vec::new();
        for (index, check) in service.check.iter().enumerate() {
            let addresses = config.check_addresses(service, check);
            let own_addresses = addresses
                .is_empty()
                .then(|| OwnTarget::new(config, host, service));
            let target = Target {
                addresses,
                remote: false,
                port: service.check_port(check).unwrap_or(0),
                protocols: service.checked_protocols().to_vec(),
                timeout: check.timeout,
                base: base.to_owned(),
            };
            jobs.push(Job {
                service: service.name.clone(),
                index,
                check: check.clone(),
                target,
                own_addresses,
                watched: ServicePorts::of(config, service).filter(|_| service.mode == Mode::Shared),
            });
        }
        jobs
    }

    fn pace(&self) -> Pace {
        let rules = Rules {
            interval: self.check.interval,
            healthy_interval: self.check.healthy_interval,
            timeout: self.check.timeout,
            fall: self.check.fall,
            rise: self.check.rise,
        };
        if self.target.remote {
            Pace::remote(rules)
        } else {
            Pace::local(rules)
        }
    }
}

/// The result of one check attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The service's name.
    pub service: String,
    /// The [`Job::index`] of the check.
    pub index: usize,
    /// The job as it was when the attempt began. It may have been replaced since.
    pub job: Arc<Job>,
    /// On failure, a short message that explains why the attempt failed. It does not contain a
    /// command's output.
    pub result: Result<(), String>,
    /// Whether the command was not run, because another user can change it. The result is then that
    /// of its last run, or a failure if this job has had none.
    pub is_refused: bool,
    /// Whether the command was not run, because its files could not be examined in time. The result
    /// is then a failure, which says nothing about the server.
    pub is_unexamined: bool,
    /// When the attempt finished.
    pub at: Time,
    /// See [`Checker::percentage`].
    pub percentage: Option<u8>,
    /// See [`Checker::zone_version`].
    pub zone_version: Option<ZoneVersion>,
    /// How the attempt ended, and what the server did meanwhile.
    pub attempt: Attempt,
}

/// Handle to the thread that runs the checks. The thread stops when this is dropped.
#[derive(Debug)]
pub struct Runner {
    jobs: UnboundedSender<Vec<Job>>,
    lost: Arc<AtomicU64>,
}

impl Runner {
    /// Starts checking these services.
    ///
    /// `seed` randomises the schedule and should be different on each host. `clock` provides the
    /// timestamps for the results. Receive the results in the future that the runtime's `block_on`
    /// drives directly, so that waking it does not take any of the runtime's locks. The channel
    /// closes when the thread exits.
    ///
    /// # Errors
    /// Returns an error if the thread or its runtime cannot be created.
    pub fn start(
        jobs: Vec<Job>,
        seed: u64,
        clock: fn() -> Time,
    ) -> io::Result<(Runner, Receiver<Outcome>)> {
        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;

        let (job_sender, job_receiver) = unbounded_channel();
        let (results, receiver) = channel(QUEUE);
        let lost = Arc::default();
        let shared = SharedResources {
            results,
            lost: Arc::clone(&lost),
            sockets: Arc::new(Semaphore::new(SOCKETS)),
            watch_sockets: Arc::new(Semaphore::new(watch::SOCKETS)),
            clock,
        };

        thread::Builder::new()
            .name("checks".into())
            .spawn(move || {
                if let Err(error) = drop_realtime_priority() {
                    tracing::error!(
                        "health checks are not running because their thread cannot drop its \
                         real-time priority: {error}"
                    );
                    return;
                }
                runtime.block_on(shared.serve(job_receiver, Rng::with_seed(seed)));
            })?;

        let runner = Runner {
            jobs: job_sender,
            lost,
        };
        runner.replace(jobs);
        Ok((runner, receiver))
    }

    /// Replaces the jobs. Unchanged jobs keep their schedule. A result from a service's previous
    /// job may still arrive afterwards.
    pub fn replace(&self, jobs: Vec<Job>) {
        // Sending only fails if the thread has exited, which the receiver of the results detects.
        let _ = self.jobs.send(jobs);
    }

    /// Number of results that were dropped because the queue was full.
    #[must_use]
    pub fn dropped_results(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

/// Resources that all jobs share.
#[derive(Clone)]
struct SharedResources {
    results: Sender<Outcome>,
    lost: Arc<AtomicU64>,
    sockets: Arc<Semaphore>,
    watch_sockets: Arc<Semaphore>,
    clock: fn() -> Time,
}

impl SharedResources {
    async fn serve(self, mut job_lists: UnboundedReceiver<Vec<Job>>, mut random: Rng) {
        // Each task has its own `JoinSet`, which aborts the task when it is dropped.
        let mut running: HashMap<(String, usize), (Job, JoinSet<()>)> = HashMap::new();
        while let Some(jobs) = job_lists.recv().await {
            running.retain(|_, (job, _)| jobs.contains(job));

            for job in jobs {
                if let Entry::Vacant(entry) = running.entry((job.service.clone(), job.index)) {
                    let mut task = JoinSet::new();
                    task.spawn(self.clone().run_job(job.clone(), random.fork()));
                    entry.insert((job, task));
                }
            }
        }
    }

    /// Repeats one check until the result queue is closed, measuring the interval from start to
    /// start. A result that does not fit in the queue is dropped and counted in `lost`.
    async fn run_job(self, job: Job, mut random: Rng) {
        let job = Arc::new(job);
        let mut watch = Watch::new(Job::clone(&job), Arc::clone(&self.watch_sockets));
        let mut checker = Checker::new(job.check.kind.clone(), job.target.clone());

        // The first attempt runs immediately, because the service is not served until then. The
        // second comes early by a random time, to spread out the services' checks. That would
        // break the limit on connections that `healthy_interval` stands for.
        let mut history = History::default();
        let mut due = Instant::now();
        let mut pace = job.pace();
        let mut spread = job.check.healthy_interval.is_none().then(|| random.f64());
        loop {
            sleep_until(due).await;
            let started_at = Instant::now();

            if let Some(own) = job.own_addresses.clone()
                && let Ok(addresses) = spawn_blocking(move || own.find()).await
            {
                checker.set_addresses(addresses);
            }

            // Waiting for sockets does not count towards the timeout, so other services' broken
            // servers cannot use it up.
            let Ok(held) = self.sockets.acquire_many(permits_for(&checker)).await else {
                return;
            };
            let (mut result, attempt) = watch.check(&mut checker).await;
            drop(held);

            if job.check.role.is_some() {
                result = result.map_err(Failure::for_role_check);
            }

            history.report_output(&job, &result);
            let is_refused = result.as_ref().is_err_and(Failure::is_refusal);
            let is_unexamined = result.as_ref().is_err_and(Failure::is_examination_timeout);
            let outcome = history.complete(Outcome {
                service: job.service.clone(),
                index: job.index,
                job: Arc::clone(&job),
                result: result.map_err(|failure| failure.with_program(program_of(&job))),
                is_refused,
                is_unexamined,
                at: (self.clock)(),
                percentage: checker.percentage(),
                zone_version: checker.zone_version(),
                attempt,
            });

            let lacks_feedback = job.check.feedback && outcome.percentage.is_none();
            let interval = pace.record(outcome.result.is_ok() && !lacks_feedback);
            let wait = match spread.take() {
                Some(fraction) => interval.mul_f64(fraction),
                None => jittered(interval, &mut random),
            };
            due = started_at + wait;

            match self.results.try_send(outcome) {
                Ok(()) => {}
                Err(TrySendError::Full(_)) => {
                    self.lost.fetch_add(1, Ordering::Relaxed);
                }
                Err(TrySendError::Closed(_)) => return,
            }
        }
    }
}

/// Returns the file name of a job's program. Its arguments may hold a password, and its directory
/// would crowd the cause out of the reason that other hosts get.
fn program_of(job: &Job) -> Option<&str> {
    let CheckKind::Exec { command, .. } = &job.check.kind else {
        return None;
    };
    let entry = without_env(command).first()?;
    Some(base_name(program_name(entry)))
}

/// Returns how many of the [`SOCKETS`] permits an attempt takes.
fn permits_for(checker: &Checker) -> u32 {
    let permits = match checker.sockets() {
        0 => PERMITS_PER_COMMAND,
        sockets => sockets.min(SOCKETS),
    };
    u32::try_from(permits).unwrap_or(u32::MAX)
}

/// What a job remembers of its earlier attempts.
#[derive(Default)]
struct History {
    last_run: Option<Outcome>,
    has_passed: bool,
    failures_in_a_row: u32,
    has_logged_output: bool,
}

impl History {
    /// Gives a refused attempt the result of the last run. One wrong deployment reaches all hosts,
    /// and must not stop the cluster.
    fn complete(&mut self, outcome: Outcome) -> Outcome {
        if outcome.is_unexamined {
            return outcome;
        }
        if !outcome.is_refused {
            self.last_run = Some(outcome.clone());
            return outcome;
        }

        match &self.last_run {
            Some(last_run) => Outcome {
                is_refused: true,
                at: outcome.at,
                ..last_run.clone()
            },
            None => outcome,
        }
    }

    /// Keeps the output of a failed command for the status, and logs it once the check counts as
    /// failed.
    fn report_output(&mut self, job: &Job, result: &Result<(), Failure>) {
        let Err(failure) = result else {
            self.has_passed = true;
            self.failures_in_a_row = 0;
            self.has_logged_output = false;
            return;
        };
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);

        let source = Source::Job {
            service: job.service.clone(),
            index: job.index,
        };
        local_output::keep(source, failure);

        let counts = !self.has_passed || self.failures_in_a_row >= u32::from(job.check.fall);
        if counts && failure.output.is_some() && !self.has_logged_output {
            self.has_logged_output = true;
            let failure = failure.with_local_output();
            let program = program_of(job).unwrap_or_default();
            tracing::info!("the command {program} of service {} {failure}", job.service);
        }
    }
}

/// Returns the delay between two attempts, including jitter.
fn jittered(interval: Duration, random: &mut Rng) -> Duration {
    interval.mul_f64(1.0 - JITTER + 2.0 * JITTER * random.f64())
}

#[cfg(test)]
mod tests {
    use onemac_config::Protocol;

    use super::*;

    #[test]
    fn jitter_is_bounded_and_unbiased() {
        let (mut random, mut sum) = (Rng::with_seed(1), Duration::ZERO);
        let gaps: Vec<_> = (0..10_000)
            .map(|_| jittered(Duration::from_secs(1), &mut random))
            .collect();
        for gap in &gaps {
            assert!((900..=1100).contains(&gap.as_millis()), "{gap:?}");
            sum += *gap;
        }
        assert!((9_950..=10_050).contains(&sum.as_secs()), "{sum:?}");
        assert!(
            gaps.iter().any(|gap| gap.as_millis() < 920)
                && gaps.iter().any(|gap| gap.as_millis() > 1080)
        );
    }

    #[test]
    fn different_seeds_produce_different_schedules() {
        let times = |seed| -> Vec<Duration> {
            let mut random = Rng::with_seed(seed);
            (0..10)
                .map(|_| jittered(Duration::from_secs(1), &mut random))
                .collect()
        };
        assert_eq!(times(1), times(1));
        assert_ne!(times(1), times(2));
    }

    #[test]
    fn refusal_does_not_repeat_an_examination_timeout() {
        let text = "{ cluster: a, secret_file: s, vips: [192.0.2.53],
            hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }],
            services: [{ name: db, ports: [1], check: { type: exec, command: [/bin/true] } }] }";
        let config = onemac_config::parse("a.yaml", text).unwrap();
        let job = Job::for_service(
            &config,
            &config.hosts[0],
            &config.services[0],
            Path::new("/"),
        )
        .remove(0);
        let pass = Outcome {
            service: job.service.clone(),
            index: 0,
            job: Arc::new(job),
            result: Ok(()),
            is_refused: false,
            is_unexamined: false,
            at: Time::default(),
            percentage: None,
            zone_version: None,
            attempt: Attempt::default(),
        };
        let timeout = Outcome {
            result: Err("timed out".into()),
            is_unexamined: true,
            ..pass.clone()
        };
        let refusal = Outcome {
            result: Err("refused".into()),
            is_refused: true,
            ..pass.clone()
        };

        let mut history = History::default();
        assert_eq!(history.complete(timeout.clone()), timeout);
        assert_eq!(history.complete(refusal.clone()), refusal);

        history.complete(pass);
        assert_eq!(history.complete(timeout.clone()), timeout);
        assert_eq!(history.complete(refusal).result, Ok(()));
    }

    #[test]
    fn job_inherits_target_from_service() {
        let text = "cluster: a\nsecret_file: s\nvips: [192.0.2.53, 192.0.2.54]\n\
            hosts: [{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }]\n\
            services:\n\
            - { name: dns, ports: [5353, 53], protocols: [udp], check: { type: dns, query: example.org } }\n\
            - { name: web, ports: [80, 443], check: { type: http, port: 8080 } }\n\
            - { name: vpn, ports: [1194], check: { type: exec, command: [/bin/true] } }\n\
            - { name: none, ports: [99] }\n\
            - { name: default, check: { type: tcp, port: 22 } }\n";
        let config = onemac_config::parse("a.yaml", text).unwrap();
        let job = |index: usize| {
            Job::for_service(
                &config,
                &config.hosts[0],
                &config.services[index],
                Path::new("/etc/onemac"),
            )
            .pop()
        };
        let (dns, web) = (job(0).unwrap(), job(1).unwrap());
        assert_eq!(
            (
                dns.service.as_str(),
                dns.target.port,
                dns.target.addresses.len()
            ),
            ("dns", 5353, 2)
        );
        assert_eq!(dns.target.protocols, [Protocol::Udp]);
        assert_eq!(
            (web.target.port, web.target.base.as_path()),
            (8080, Path::new("/etc/onemac"))
        );
        assert_eq!(job(2).unwrap().target.port, 1194);
        assert_eq!(job(3), None);
        let default = job(4).unwrap().target;
        assert_eq!(
            (default.port, default.protocols),
            (22, vec![Protocol::Tcp, Protocol::Udp])
        );
    }
}
