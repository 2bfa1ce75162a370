//! Runs health checks against real servers on loopback, most of which are broken in a specific way.
#![forbid(unsafe_code)]
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

mod certificates;
mod dns;
mod exec;
mod hostile;
mod http;
mod killing;
mod runner;
mod smtp;
mod support;
mod tls;
mod tls_interop;
mod udp;
