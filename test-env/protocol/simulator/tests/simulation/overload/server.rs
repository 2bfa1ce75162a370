//! A server with a limited capacity, and what its agent measures in each second.

use std::time::Duration;

use onemac_core::attempt::{Activity, Attempt, Ending, SEVERAL, TcpRetry};
use onemac_decisions::overload::SocketReading;
use onemac_sim::rng::SimRng;

/// Requests per second that a server normally answers.
pub const CAPACITY: u64 = 6400;
/// A client gives up after this long in a queue.
const PATIENCE_SECONDS: u64 = 5;

/// What a server does with the requests that exceed its capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Excess {
    /// The kernel drops them, as for a nameserver.
    Dropped,
    /// They wait, as for a web server. The agent cannot measure the loss.
    Queued,
    /// They get the status 503.
    Rejected,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    Running,
    /// It has a third of its capacity.
    Slow,
    /// It also takes longer than the check's timeout for each request.
    VerySlow,
    /// It is very slow, and returns only errors.
    SlowErrors,
    /// One of its two sockets is not read.
    HungThread,
    Hung,
    Stopped,
    WrongAnswers,
}

pub struct Server {
    pub state: State,
    /// How long a retry takes, if it uses TCP.
    pub tcp_retry_time: Option<Duration>,
    excess: Excess,
    queued: u64,
    rng: SimRng,
}

/// The outcome of one second.
pub struct Second {
    pub failed: u64,
    pub attempt: Attempt,
    pub sockets: SocketReading,
}

impl Server {
    pub fn new(excess: Excess, rng: SimRng) -> Self {
        Server {
            state: State::Running,
            tcp_retry_time: None,
            excess,
            queued: 0,
            rng,
        }
    }

    pub fn serve(&mut self, requests: u64) -> Second {
        let capacity = self.capacity(requests);
        let waiting = self.queued + requests;
        let replies = waiting.min(capacity);
        if self.excess == Excess::Queued {
            self.queued = (waiting - replies).min(capacity * PATIENCE_SECONDS);
        }
        let lost = waiting - replies - self.queued;

        let has_backlog = lost > 0 || self.queued > capacity / 2;
        let retry_time = self.tcp_retry_time.unwrap_or(Duration::from_secs(1));
        let attempt = Attempt {
            ending: self.check(has_backlog, lost * 1000 / requests.max(1)),
            activity: Activity {
                replies: replies.min(SEVERAL.into()) as u8,
                connections: None,
                has_backlog,
            },
            retry_passed_after: (self.state == State::VerySlow).then_some(retry_time),
            tcp_retry: self.tcp_retry_time.map(TcpRetry::Ended),
        };

        let sockets = SocketReading {
            dropped: if self.excess == Excess::Dropped {
                lost
            } else {
                0
            },
            accepted: Some(requests),
            has_listen_overflow: false,
        };
        let failed = match self.state {
            State::SlowErrors | State::WrongAnswers => requests,
            _ => lost,
        };
        Second {
            failed,
            attempt,
            sockets,
        }
    }

    fn capacity(&self, requests: u64) -> u64 {
        match self.state {
            State::Running | State::WrongAnswers => CAPACITY,
            State::Slow | State::VerySlow | State::SlowErrors => CAPACITY / 3,
            State::HungThread => requests.min(CAPACITY) / 2,
            State::Hung | State::Stopped => 0,
        }
    }

    fn check(&mut self, has_backlog: bool, lost_per_mille: u64) -> Ending {
        let (failure, per_mille) = match self.state {
            State::Stopped => return Ending::Refused,
            State::WrongAnswers => return Ending::Failed,
            State::Hung | State::VerySlow | State::SlowErrors => return Ending::TimedOut,
            // Both the UDP and the TCP query must reach the other thread.
            State::HungThread => (Ending::TimedOut, 750),
            _ if self.excess == Excess::Rejected => (Ending::Rejected, lost_per_mille),
            _ if has_backlog => return Ending::TimedOut,
            _ => return Ending::Passed,
        };

        if self.rng.chance(per_mille) {
            failure
        } else {
            Ending::Passed
        }
    }
}
