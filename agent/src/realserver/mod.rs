//! Configures a real server, which runs no agent. Depending on the method, this sets up the VIPs on
//! the loopback interface with ARP suppressed, a tunnel endpoint, or the return route to the NAT
//! director.
//!
//! `plan` builds a pure description, which can be printed as commands for an operator to run.
//! `apply` executes the same plan through netlink and /proc and records its changes.

pub mod apply;
mod plan;
mod record;
mod routes;

pub use plan::{example_server, plan};
