//! What one attempt of a health check has revealed about the server, apart from its error message.

use core::time::Duration;

/// The number of replies or connections at which counting stops. It shows more than a stray client.
pub const SEVERAL: u8 = 4;

/// How much longer than the check's timeout a retry over TCP waits.
pub const TCP_PATIENCE: Duration = Duration::from_secs(15);

/// A server that has failed its check without replying to any client is observed only during one
/// of this many attempts. It has probably lost its clients, and every tap slows other traffic.
const SILENT_SERVER_STRIDE: u32 = 16;

/// How an attempt ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ending {
    /// The check passed.
    #[default]
    Passed,
    /// The check passed, but its first datagram was lost.
    Retransmitted,
    /// Every endpoint that failed ran out of time.
    TimedOut,
    /// The server turned the request away with HTTP status 503 or 429, as it may if it is full.
    Rejected,
    /// Every endpoint's port is closed.
    Refused,
    /// The check failed in another way, such as with a wrong answer.
    Failed,
}

/// What the server did for its clients while an attempt was waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Packets with data that it sent to clients, up to [`SEVERAL`].
    pub replies: u8,
    /// Open connections of clients, up to [`SEVERAL`]. `None` for UDP, or if the server's sockets
    /// are in another network namespace.
    pub connections: Option<u8>,
    /// Whether it was working through a long queue at the port from which it replied.
    pub has_backlog: bool,
}

/// One attempt of a health check.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempt {
    /// How it ended.
    pub ending: Ending,
    /// The server's activity, which is only observed during a slow attempt.
    pub activity: Activity,
    /// After a timeout, the check is repeated with more patience. If such a retry has passed since
    /// the previous attempt, this is how long it took.
    pub retry_passed_after: Option<Duration>,
    /// The progress of that retry, if it uses only TCP.
    pub tcp_retry: Option<TcpRetry>,
}

/// A retry over TCP. It waits in the same queues as the clients, so its duration shows how slow the
/// server is. That of a retry over UDP only shows how many datagrams happened to be dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TcpRetry {
    /// It has been waiting for this long.
    Running(Duration),
    /// It has passed, failed or timed out since the previous attempt, and took this long.
    Ended(Duration),
}

/// The current series of timeouts of one check, which decides what evidence is worth gathering.
#[derive(Clone, Copy, Debug, Default)]
pub struct TimeoutSeries {
    length: u8,
    /// Number of consecutive timeouts during which no reply was seen and no retry passed.
    silent_timeouts: u32,
    /// Whether the server has replied to clients during the series.
    has_replied: bool,
}

impl TimeoutSeries {
    /// Continues the series with an attempt, or ends it.
    pub fn record(&mut self, attempt: Attempt) {
        if attempt.ending != Ending::TimedOut {
            *self = TimeoutSeries::default();
            return;
        }

        let has_replies = attempt.activity.replies > 0;
        self.length = self.length.saturating_add(1);
        self.has_replied |= has_replies;

        if has_replies || attempt.retry_passed_after.is_some() {
            self.silent_timeouts = 0;
        } else {
            self.silent_timeouts = self.silent_timeouts.wrapping_add(1);
        }
    }

    /// Returns whether to observe the server if the next attempt is slow.
    pub fn needs_observation(&self, fall: u8) -> bool {
        self.silent_timeouts < u32::from(fall)
            || self.silent_timeouts.is_multiple_of(SILENT_SERVER_STRIDE)
    }

    /// Returns whether a retry must show that the server works, after a timeout with this activity.
    pub fn needs_proof(&self, activity: Activity, is_tcp: bool) -> bool {
        // A server that replies to clients and has no backlog may be busy, or may have lost its
        // upstream.
        if activity.replies > 0 {
            return !activity.has_backlog;
        }

        // One that has since lost its clients may be needed again, if it is slow but correct.
        self.has_replied && is_tcp
    }

    /// Returns whether a [`TcpRetry`] must measure how slow the server is, so that hosts can
    /// compare themselves. An earlier one could keep a host in service that would have dropped out.
    pub fn needs_timing(&self, fall: u8) -> bool {
        self.length >= fall
    }
}
