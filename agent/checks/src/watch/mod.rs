//! Gathers the evidence that tells a busy server from a broken one, since both make a check time
//! out. `onemac_decisions::overload` draws the conclusions. A quick attempt causes no work here.

mod activity;
mod replies;
mod retry;

use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use onemac_config::{CheckKind, Protocol};
use onemac_core::attempt::{Attempt, Ending, TcpRetry, TimeoutSeries};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::activity::{Observation, observe};
use self::retry::Outcome;
use crate::checker::Checker;
use crate::failure::Failure;
use crate::runner::Job;

/// Maximum number of sockets for all observations and retries together.
pub(crate) const SOCKETS: usize = 128;
/// Number of [`SOCKETS`] permits that an observation takes, so that 32 threads can run at once.
const OBSERVATION_PERMITS: u32 = 4;
const STACK_BYTES: usize = 128 * 1024;

/// Maximum number of endpoints that a retry covers.
const RETRIED_ENDPOINTS: usize = 8;

const MAX_OBSERVATION: Duration = Duration::from_secs(1);
/// How long a result waits for an observation that is late because the host is short of CPU time.
const OBSERVATION_GRACE: Duration = Duration::from_secs(2);

/// Watches the server during the attempts of one check.
pub(crate) struct Watch {
    job: Job,
    sockets: Arc<Semaphore>,
    /// The retry that is running, if any.
    retry: JoinSet<Outcome>,
    /// When it was started, if it uses only TCP.
    tcp_retry_started_at: Option<Instant>,
    timeouts: TimeoutSeries,
}

impl Watch {
    pub(crate) fn new(job: Job, sockets: Arc<Semaphore>) -> Self {
        Watch {
            job,
            sockets,
            retry: JoinSet::new(),
            tcp_retry_started_at: None,
            timeouts: TimeoutSeries::default(),
        }
    }

    /// Runs one attempt, and returns its result with the evidence. The server is only observed once
    /// the attempt has used a quarter of its timeout.
    pub(crate) async fn check(&mut self, checker: &mut Checker) -> (Result<(), Failure>, Attempt) {
        let mut observer = None;
        let result = {
            let mut check = pin!(checker.check_once());
            match timeout(self.job.target.timeout / 4, &mut check).await {
                Ok(result) => result,
                Err(_) => {
                    observer = self.start_observer();
                    check.await
                }
            }
        };

        let mut attempt = Attempt {
            ending: match &result {
                Ok(()) if checker.has_retransmitted() => Ending::Retransmitted,
                Ok(()) => Ending::Passed,
                Err(failure) => failure.ending,
            },
            ..Attempt::default()
        };
        self.report_retry(&mut attempt);

        if matches!(attempt.ending, Ending::TimedOut | Ending::Retransmitted)
            && let Some(observer) = observer
            && let Ok(Ok(observation)) = timeout(OBSERVATION_GRACE, observer).await
        {
            attempt.activity = observation.explaining(slow_protocol(&result));
        }

        self.timeouts.record(attempt);
        if let Err(failure) = &result
            && self.needs_retry(attempt, failure)
        {
            self.start_retry(failure);
        }
        (result, attempt)
    }

    /// Adds the progress of the retry to an attempt.
    fn report_retry(&mut self, attempt: &mut Attempt) {
        // A retry that still waits for a stopped server would delay the first one of its successor.
        if attempt.ending == Ending::Refused {
            self.retry.abort_all();
        }

        let Some(joined) = self.retry.try_join_next() else {
            let elapsed = self.tcp_retry_started_at.map(|at| at.elapsed());
            attempt.tcp_retry = elapsed.map(TcpRetry::Running);
            return;
        };

        let is_tcp = self.tcp_retry_started_at.take().is_some();
        if let Ok(outcome) = joined {
            attempt.retry_passed_after = outcome.has_passed.then_some(outcome.duration);
            attempt.tcp_retry = is_tcp.then_some(TcpRetry::Ended(outcome.duration));
        }
    }

    /// Returns whether a failed attempt calls for a patient retry. That runs in the background, and
    /// a later attempt reports it.
    fn needs_retry(&self, attempt: Attempt, failure: &Failure) -> bool {
        let is_tcp = is_tcp_only(failure);
        let is_comparable = is_tcp && self.job.watched.is_some();

        self.timeouts.needs_proof(attempt.activity, is_tcp)
            || (is_comparable && self.timeouts.needs_timing(self.job.check.fall))
    }

    /// Starts an observation that ends shortly before the attempt times out, or later if its
    /// thread has to wait for CPU time.
    fn start_observer(&self) -> Option<oneshot::Receiver<Observation>> {
        // Such a check always lasts until its timeout, and then passes.
        if matches!(self.job.check.kind, CheckKind::Udp { reply: None, .. }) {
            return None;
        }

        if !self.timeouts.needs_observation(self.job.check.fall) {
            return None;
        }

        let service = self.job.watched.clone()?;
        let permits = Arc::clone(&self.sockets)
            .try_acquire_many_owned(OBSERVATION_PERMITS)
            .ok()?;
        let port = self.job.target.port;
        let window = MAX_OBSERVATION.min(self.job.target.timeout * 5 / 8);

        let (sender, receiver) = oneshot::channel();
        let builder = thread::Builder::new()
            .name("observer".into())
            .stack_size(STACK_BYTES);
        let spawned = builder.spawn(move || {
            match observe(&service, port, window) {
                Ok(observation) => {
                    let _ = sender.send(observation);
                }
                Err(error) => tracing::debug!("cannot observe the server on port {port}: {error}"),
            }
            drop(permits);
        });
        spawned.is_ok().then_some(receiver)
    }

    fn start_retry(&mut self, failure: &Failure) {
        // A command has no endpoints. It may have side effects, so it is not repeated.
        let endpoints: Vec<_> = failure.endpoints().take(RETRIED_ENDPOINTS).collect();
        if endpoints.is_empty() || !self.retry.is_empty() {
            return;
        }
        let Ok(permits) = Arc::clone(&self.sockets).try_acquire_many_owned(endpoints.len() as u32)
        else {
            return;
        };

        self.tcp_retry_started_at = is_tcp_only(failure).then(Instant::now);

        let job = self.job.clone();
        self.retry.spawn(async move {
            let outcome = retry::retry(&job.check.kind, &job.target, &endpoints).await;
            drop(permits);
            outcome
        });
    }
}

/// Returns UDP if a datagram went unanswered.
fn slow_protocol(result: &Result<(), Failure>) -> Protocol {
    match result {
        Err(failure) if is_tcp_only(failure) => Protocol::Tcp,
        _ => Protocol::Udp,
    }
}

fn is_tcp_only(failure: &Failure) -> bool {
    failure
        .endpoints()
        .all(|(_, protocol)| protocol == Protocol::Tcp)
}
