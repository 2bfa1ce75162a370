//! TCP clients and servers, and the test scenarios that try to break their connections.
//!
//! An [`EchoServer`] runs on every host and sends the host's number as its first byte, so every
//! connection knows which host serves it. A [`ConnectionPool`] is a pool of long-lived connections
//! that continuously exchange single bytes, which detects any operation that breaks a connection or
//! delays or duplicates a byte. [`ConnectionGenerator`] opens a hundred short-lived connections per
//! second, each with a single request. The retransmission counter of the client's kernel reveals
//! any operation that delays one of them. A [`Session`] sends only when a test tells it to.
//!
//! All of these run as threads of the test process in the lab's namespaces, independently of the
//! agents.

mod connection;
mod echo;
mod pool;
mod report;
mod session;
mod short_lived;
mod socket;
pub mod trial;

pub use connection::{CloseReason, ConnectionStats, Termination};
pub use echo::EchoServer;
pub use pool::{ConnectionPool, Load};
pub use report::Report;
pub use session::Session;
pub use short_lived::{AttemptLog, ConnectionAttempt, ConnectionGenerator, Failure, Phase};

/// The port that the echo servers listen on at the VIPs.
pub const PORT: u16 = 7008;
