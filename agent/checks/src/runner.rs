//! Runs many checks on a schedule, on a separate thread.
//!
//! The agent's threads have real-time priority; this one has not, so that no server and no certificate can keep them from
//! renewing the lease. A thread of ordinary priority may be stopped at any instant, also while it holds a lock. So the two
//! sides share no lock: results go by a bounded queue that this side never waits for.

use std::collections::HashMap;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use fastrand::Rng;
use nix::libc;
use onemac_config::{Check, Definition, Protocol, Service};
use onemac_core::time::Time;
use tokio::runtime;
use tokio::sync::Semaphore;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::mpsc::{Receiver, Sender, UnboundedReceiver, UnboundedSender, channel, unbounded_channel};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

use crate::trier::{Target, Trier};

/// Sockets that all checks may have open at once. By default the agent may open 1,024 files, and has some dozens open
/// itself.
const SOCKETS: usize = 256;
/// Share of a command in [`SOCKETS`], so that 32 run at once.
const COMMAND: usize = SOCKETS / 32;

/// Maximum number of results that wait for the agent; with fewer than a hundred checks, those of several seconds.
const QUEUE: usize = 1024;

/// Fraction of the interval by which a try may be early or late, so that hosts and services do not check in step.
const JITTER: f64 = 0.1;

/// One service's check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Job {
    /// The service's name, unique within a list of jobs.
    pub service: String,
    /// The check with its interval.
    pub check: Check,
    /// The addresses to check.
    pub target: Target,
}

impl Job {
    /// The check of a service as the definition has it; `None` without one. `base` is the directory of the definition's
    /// file.
    #[must_use]
    pub fn new(definition: &Definition, service: &Service, base: &Path) -> Option<Self> {
        let check = service.check.clone()?;
        let all = |vips: &[_]| if vips.is_empty() { definition.vips.clone() } else { vips.to_vec() };
        let protocols = match &service.protocols[..] {
            // The service `default` takes all.
            [] => vec![Protocol::Tcp, Protocol::Udp],
            some => some.to_vec(),
        };
        let target = Target {
            addresses: all(&service.vips),
            elsewhere: false,
            port: check.port.or(service.port_to_try(None)).unwrap_or(0),
            protocols,
            timeout: check.timeout,
            base: base.to_owned(),
        };
        Some(Job { service: service.name.clone(), check, target })
    }
}

/// The result of one try.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The service's name.
    pub service: String,
    /// `Err` holds one short sentence that says why the try failed.
    pub result: Result<(), String>,
    /// When the try ended.
    pub at: Time,
    /// As [`Trier::percentage`].
    pub percentage: Option<u8>,
}

/// The thread that checks. It stops when this is dropped.
#[derive(Debug)]
pub struct Runner {
    jobs: UnboundedSender<Vec<Job>>,
    lost: Arc<AtomicU64>,
}

impl Runner {
    /// Starts to check these services.
    ///
    /// `seed` spreads the tries; each host should have another. `clock` tells the time of results. Receive the results in
    /// the future that the runtime's `block_on` drives itself, so that waking it takes no lock of the runtime's. The
    /// receiver ends when the thread does.
    ///
    /// # Errors
    /// When the thread or its runtime cannot be had.
    pub fn start(jobs: Vec<Job>, seed: u64, clock: fn() -> Time) -> io::Result<(Runner, Receiver<Outcome>)> {
        let runtime = runtime::Builder::new_current_thread().enable_all().build()?;
        let (orders, ordered) = unbounded_channel();
        let (results, receiver) = channel(QUEUE);
        let lost = Arc::default();
        let all =
            Everyone { results, lost: Arc::clone(&lost), sockets: Arc::new(Semaphore::new(SOCKETS)), clock };
        thread::Builder::new().name("checks".into()).spawn(move || {
            if let Err(error) = take_ordinary_priority() {
                tracing::error!("health checks are not running because their thread cannot drop its real-time priority: {error}");
                return;
            }
            runtime.block_on(all.serve(ordered, Rng::with_seed(seed)));
        })?;
        let runner = Runner { jobs: orders, lost };
        runner.replace(jobs);
        Ok((runner, receiver))
    }

    /// Replaces the jobs. Unchanged jobs keep their schedule; a result of a former job of the same service may still
    /// come.
    pub fn replace(&self, jobs: Vec<Job>) {
        // Sending fails if the thread has ended; the receiver of results reports that.
        let _ = self.jobs.send(jobs);
    }

    /// Number of results that were dropped because the queue was full.
    #[must_use]
    pub fn lost(&self) -> u64 {
        self.lost.load(Ordering::Relaxed)
    }
}

/// Resources that all jobs share.
#[derive(Clone)]
struct Everyone {
    results: Sender<Outcome>,
    lost: Arc<AtomicU64>,
    sockets: Arc<Semaphore>,
    clock: fn() -> Time,
}

impl Everyone {
    async fn serve(self, mut orders: UnboundedReceiver<Vec<Job>>, mut random: Rng) {
        // A set of one task ends it when it is dropped.
        let mut running: HashMap<String, (Job, JoinSet<()>)> = HashMap::new();
        while let Some(jobs) = orders.recv().await {
            running.retain(|_, (job, _)| jobs.contains(job));
            for job in jobs {
                running.entry(job.service.clone()).or_insert_with(|| {
                    let mut task = JoinSet::new();
                    task.spawn(self.clone().keep_trying(job.clone(), random.fork()));
                    (job, task)
                });
            }
        }
    }

    async fn keep_trying(self, job: Job, mut random: Rng) {
        let interval = job.check.interval;
        let mut trier = Trier::new(job.check.kind, job.target);
        let places = match trier.sockets() {
            0 => COMMAND,
            sockets => sockets.min(SOCKETS),
        };
        // The first try is made at once, since a service is not served before it; the second is delayed at random, to spread the
        // services.
        let mut due = Instant::now();
        let mut wait = interval.mul_f64(random.f64());
        loop {
            sleep_until(due).await;
            due = Instant::now() + wait;
            wait = gap(interval, &mut random);
            // Waiting for sockets does not count as time of the try: broken servers of other services take none of it.
            let Ok(held) = self.sockets.acquire_many(u32::try_from(places).unwrap_or(u32::MAX)).await else {
                return;
            };
            let result = trier.try_once().await.map_err(|failure| failure.to_string());
            drop(held);
            let percentage = trier.percentage();
            let outcome = Outcome { service: job.service.clone(), result, at: (self.clock)(), percentage };
            match self.results.try_send(outcome) {
                Ok(()) => {}
                Err(TrySendError::Full(_)) => drop(self.lost.fetch_add(1, Ordering::Relaxed)),
                Err(TrySendError::Closed(_)) => return,
            }
        }
    }
}

/// Time from one try to the next.
fn gap(interval: Duration, random: &mut Rng) -> Duration {
    interval.mul_f64(1.0 - JITTER + 2.0 * JITTER * random.f64())
}

/// Gives up the real-time priority that this thread has inherited.
///
/// # Errors
/// When the kernel refuses.
pub fn take_ordinary_priority() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 0 };
    // SAFETY: the parameters are initialised and live through the call, which keeps no pointer to them.
    match unsafe { libc::sched_setscheduler(0, libc::SCHED_OTHER, &raw const parameters) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tries_are_an_interval_apart_on_average_and_never_far_from_it() {
        let (mut random, mut sum) = (Rng::with_seed(1), Duration::ZERO);
        let gaps: Vec<_> = (0..10_000).map(|_| gap(Duration::from_secs(1), &mut random)).collect();
        for gap in &gaps {
            assert!((900..=1100).contains(&gap.as_millis()), "{gap:?}");
            sum += *gap;
        }
        assert!((9_950..=10_050).contains(&sum.as_secs()), "{sum:?}");
        assert!(
            gaps.iter().any(|gap| gap.as_millis() < 920) && gaps.iter().any(|gap| gap.as_millis() > 1080)
        );
    }

    #[test]
    fn hosts_with_different_seeds_do_not_check_in_step() {
        let times = |seed| -> Vec<Duration> {
            let mut random = Rng::with_seed(seed);
            (0..10).map(|_| gap(Duration::from_secs(1), &mut random)).collect()
        };
        assert_eq!(times(1), times(1));
        assert_ne!(times(1), times(2));
    }

    #[test]
    fn a_job_has_the_addresses_port_and_protocols_of_its_service() {
        let text = "cluster: a\nsecret_file: s\nvips: [192.0.2.53, 192.0.2.54]\n\
            hosts: [{ name: a, gossip: \"192.0.2.11:7946\", interface: eth0 }]\n\
            services:\n\
            - { name: dns, ports: [5353, 53], protocols: [udp], check: { type: dns, query: example.org } }\n\
            - { name: web, ports: [80, 443], check: { type: http, port: 8080 } }\n\
            - { name: vpn, ports: [1194], check: { type: exec, command: [/bin/true] } }\n\
            - { name: none, ports: [99] }\n\
            - { name: default, check: { type: tcp, port: 22 } }\n";
        let definition = onemac_config::parse("a.yaml", text).unwrap();
        let job = |index: usize| Job::new(&definition, &definition.services[index], Path::new("/etc/onemac"));
        let (dns, web) = (job(0).unwrap(), job(1).unwrap());
        assert_eq!((dns.service.as_str(), dns.target.port, dns.target.addresses.len()), ("dns", 5353, 2));
        assert_eq!(dns.target.protocols, [Protocol::Udp]);
        assert_eq!((web.target.port, web.target.base.as_path()), (8080, Path::new("/etc/onemac")));
        assert_eq!(job(2).unwrap().target.port, 1194);
        assert_eq!(job(3), None);
        let default = job(4).unwrap().target;
        assert_eq!((default.port, default.protocols), (22, vec![Protocol::Tcp, Protocol::Udp]));
    }
}
