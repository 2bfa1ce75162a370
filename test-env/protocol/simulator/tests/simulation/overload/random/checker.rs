//! Runs a health check and its retries against a model server, as `onemac_checks` does.

use std::time::Duration;

use onemac_core::attempt::{Activity, Attempt, Ending, TCP_PATIENCE, TcpRetry, TimeoutSeries};
use onemac_sim::rng::SimRng;

use super::server::{Request, Sender, Server};
use crate::overload::site::CHECK;

const INTERVAL_MS: u64 = CHECK.interval.as_millis() as u64;
pub const TIMEOUT_MS: u64 = CHECK.timeout.as_millis() as u64;
const OBSERVATION_MS: u64 = TIMEOUT_MS * 5 / 8;
pub const RETRY_TIMEOUT_MS: u64 = TIMEOUT_MS + TCP_PATIENCE.as_millis() as u64;

/// Whether the agents learn how long their retries take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Retries {
    Timed,
    /// The control: the hosts have nothing to compare.
    Untimed,
}

/// A request of the agent that it has not reported yet.
struct Pending {
    sent_at_ms: u64,
    deadline_ms: u64,
    elapsed: Duration,
    ending: Option<Ending>,
}

impl Pending {
    fn send(server: &mut Server, sender: Sender, now_ms: u64, timeout_ms: u64) -> Self {
        let deadline_ms = now_ms + timeout_ms;
        server.receive(Request {
            sender,
            deadline_ms,
        });

        Pending {
            sent_at_ms: now_ms,
            deadline_ms,
            elapsed: Duration::ZERO,
            ending: None,
        }
    }

    fn update(&mut self, now_ms: u64, response: Option<Ending>) {
        if self.ending.is_none() {
            let timeout = (now_ms >= self.deadline_ms).then_some(Ending::TimedOut);
            self.ending = response.or(timeout);
            self.elapsed = Duration::from_millis(now_ms - self.sent_at_ms);
        }
    }
}

pub struct Checker {
    retries: Retries,
    due_at_ms: u64,
    check: Option<Pending>,
    retry: Option<Pending>,
    timeouts: TimeoutSeries,
    rng: SimRng,
}

impl Checker {
    pub fn new(retries: Retries, mut rng: SimRng) -> Self {
        Checker {
            retries,
            due_at_ms: rng.below(INTERVAL_MS),
            check: None,
            retry: None,
            timeouts: TimeoutSeries::default(),
            rng,
        }
    }

    /// Takes in the server's responses, and returns the attempt that has just ended, if any.
    pub fn step(
        &mut self,
        now_ms: u64,
        server: &mut Server,
        responses: &[(Sender, Ending)],
    ) -> Option<Attempt> {
        for (sender, pending) in [
            (Sender::Check, &mut self.check),
            (Sender::Retry, &mut self.retry),
        ] {
            if let Some(pending) = pending {
                let response = responses.iter().find(|(to, _)| *to == sender);
                pending.update(now_ms, response.map(|(_, ending)| *ending));
            }
        }

        if now_ms >= self.due_at_ms {
            self.due_at_ms += INTERVAL_MS * self.rng.between(90, 110) / 100;
            self.check = Some(Pending::send(server, Sender::Check, now_ms, TIMEOUT_MS));
        }

        let ending = self.check.as_ref()?.ending?;
        self.check = None;
        Some(self.finish(now_ms, server, ending))
    }

    fn finish(&mut self, now_ms: u64, server: &mut Server, ending: Ending) -> Attempt {
        let mut attempt = Attempt {
            ending,
            ..Attempt::default()
        };
        self.report_retry(&mut attempt);
        if ending == Ending::TimedOut && self.timeouts.needs_observation(CHECK.fall) {
            attempt.activity = observe(now_ms, server);
        }
        self.timeouts.record(attempt);

        let needs_retry = self.timeouts.needs_proof(attempt.activity, true)
            || (self.retries == Retries::Timed && self.timeouts.needs_timing(CHECK.fall));
        if needs_retry && self.retry.is_none() {
            self.retry = Some(Pending::send(
                server,
                Sender::Retry,
                now_ms,
                RETRY_TIMEOUT_MS,
            ));
        }
        attempt
    }

    fn report_retry(&mut self, attempt: &mut Attempt) {
        let Some(Pending {
            elapsed, ending, ..
        }) = self.retry
        else {
            return;
        };

        attempt.retry_passed_after = (ending == Some(Ending::Passed)).then_some(elapsed);
        attempt.tcp_retry = match (self.retries, ending) {
            (Retries::Untimed, _) => None,
            (Retries::Timed, None) => Some(TcpRetry::Running(elapsed)),
            (Retries::Timed, Some(_)) => Some(TcpRetry::Ended(elapsed)),
        };
        if ending.is_some() {
            self.retry = None;
        }
    }
}

fn observe(now_ms: u64, server: &Server) -> Activity {
    if now_ms - server.replied_at_ms >= OBSERVATION_MS {
        return Activity::default();
    }

    Activity {
        replies: 1,
        connections: Some(server.connections(now_ms)),
        has_backlog: server.has_backlog(),
    }
}
