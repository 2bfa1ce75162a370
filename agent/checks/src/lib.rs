//! Health checks for the services on this host. A check sends a request to the VIPs from the host itself, as a client
//! would.
//!
//! [`Trier::try_once`] runs a check once and reports why it failed. [`Runner`] runs many checks on a schedule, on a
//! thread with normal priority. The results are interpreted elsewhere (`onemac_core::health`).
//!
//! The server being checked may be broken in any way, so each attempt has a timeout, reads a bounded number of bytes,
//! and uses a bounded number of sockets or processes.
//!
//! This crate deliberately avoids name resolution (addresses and users come from the configuration and `/etc/passwd`),
//! worker threads for a second runtime, and `fork`, which would hold the memory locks of the whole process.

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
