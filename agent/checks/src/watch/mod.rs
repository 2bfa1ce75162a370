//! Gathers the evidence that tells a busy server from a broken one, since both make a check time
//! out. `onemac_decisions::overload` draws the conclusions. A quick attempt causes no work here.

mod activity;
mod replies;
mod retry;

use std::pin::pin;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use onemac_config::{CheckKind, Protocol};
use onemac_core::attempt::{Attempt, Ending};
use tokio::sync::{Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

use self::activity::{Observation, observe};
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

/// A server that has failed its check without replying to any client is observed only during one
/// of this many attempts. It has probably lost its clients, and every tap slows other traffic.
const SILENT_SERVER_STRIDE: u32 = 16;

/// Watches the server during the attempts of one check.
pub(crate) struct Watch {
    job: Job,
    sockets: Arc<Semaphore>,
    /// The retry that is running, if any.
    retry: JoinSet<Option<Duration>>,
    /// Number of consecutive timeouts during which no reply was seen and no retry passed.
    silent_timeouts: u32,
    /// Whether the server has replied to clients during the current series of timeouts.
    has_replied: bool,
}

impl Watch {
    pub(crate) fn new(job: Job, sockets: Arc<Semaphore>) -> Self {
        Watch {
            job,
            sockets,
            retry: JoinSet::new(),
            silent_timeouts: 0,
            has_replied: false,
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
            retry_passed_after: self.retry.try_join_next().and_then(Result::ok).flatten(),
            ..Attempt::default()
        };

        if matches!(attempt.ending, Ending::TimedOut | Ending::Retransmitted)
            && let Some(observer) = observer
            && let Ok(Ok(observation)) = timeout(OBSERVATION_GRACE, observer).await
        {
            attempt.activity = observation.explaining(slow_protocol(&result));
        }

        self.record_signs_of_life(attempt);
        if let Err(failure) = &result
            && self.needs_retry(attempt, slow_protocol(&result))
        {
            self.start_retry(failure);
        }
        (result, attempt)
    }

    fn record_signs_of_life(&mut self, attempt: Attempt) {
        let has_timed_out = attempt.ending == Ending::TimedOut;
        let has_replies = attempt.activity.replies > 0;
        self.has_replied = has_timed_out && (self.has_replied || has_replies);

        // `start_observer` observes a server less often while it stays silent.
        if has_timed_out && !has_replies && attempt.retry_passed_after.is_none() {
            self.silent_timeouts = self.silent_timeouts.wrapping_add(1);
        } else {
            self.silent_timeouts = 0;
        }
    }

    /// Returns whether a failed attempt calls for a patient retry. That runs in the background, and
    /// a later attempt reports it.
    fn needs_retry(&self, attempt: Attempt, protocol: Protocol) -> bool {
        // A server that replies to clients and has no backlog may be busy, or may have lost its
        // upstream.
        if attempt.activity.replies > 0 {
            return !attempt.activity.has_backlog;
        }

        // One that has since lost its clients may be needed again, if it is slow but correct.
        self.has_replied && protocol == Protocol::Tcp
    }

    /// Starts an observation that ends shortly before the attempt times out, or later if its
    /// thread has to wait for CPU time.
    fn start_observer(&self) -> Option<oneshot::Receiver<Observation>> {
        // Such a check always lasts until its timeout, and then passes.
        if matches!(self.job.check.kind, CheckKind::Udp { reply: None, .. }) {
            return None;
        }

        let is_silent = self.silent_timeouts >= u32::from(self.job.check.fall);
        if is_silent && !self.silent_timeouts.is_multiple_of(SILENT_SERVER_STRIDE) {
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

        let job = self.job.clone();
        self.retry.spawn(async move {
            let duration = retry::retry(&job.check.kind, &job.target, &endpoints).await;
            drop(permits);
            duration
        });
    }
}

/// Returns UDP if a datagram went unanswered.
fn slow_protocol(result: &Result<(), Failure>) -> Protocol {
    match result {
        Err(failure)
            if failure
                .endpoints()
                .all(|(_, protocol)| protocol == Protocol::Tcp) =>
        {
            Protocol::Tcp
        }
        _ => Protocol::Udp,
    }
}
