//! Health checks of the services on this host: a client's request, sent to the shared addresses from the host itself.
//!
//! [`Trier::try_once`] tries one check once and says why it failed. [`Runner`] tries many of them on a schedule, on a
//! thread of ordinary priority. What the results mean is decided elsewhere (`onemac_core::health`).
//!
//! The server on the other side may be broken in any way. So each try ends at its timeout, reads a bounded number of
//! bytes, and takes a bounded number of sockets or processes.
//!
//! Deliberately absent: name resolution (addresses and users come from the definition and `/etc/passwd`), a
//! second runtime's worker threads, and `fork`, which would hold the whole process's memory locks.

mod bounded;
mod clock;
mod dns;
mod exec;
mod failure;
mod feedback;
mod http;
mod md5;
mod own_address;
mod runner;
mod sandbox;
mod smtp;
mod tls;
mod trier;
mod udp;

pub use exec::Hook;
pub use failure::Failure;
pub use own_address::{GROUP, HERE};
pub use runner::{Job, Outcome, Runner, take_ordinary_priority};
pub use trier::{Target, Trier, try_once};
