//! What one attempt of a health check has revealed about the server, apart from its error message.

use core::time::Duration;

/// The number of replies or connections at which counting stops. It shows more than a stray client.
pub const SEVERAL: u8 = 4;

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
}
