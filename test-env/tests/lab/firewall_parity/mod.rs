//! Tests that the host's firewall applies to the VIPs as it does to the host's own address.
//!
//! Each flow is opened twice, once to a VIP and once to an address of h1, and the outcomes must
//! agree. Nothing here predicts what a firewall does. `differences` lists the exceptions.
//!
//! The VIP is also compared with the host's address as a forged source. The labs send no fragments,
//! and have no clients on the hosts themselves.

mod comparison;
mod differences;
mod draw;
mod flow;
mod forged;
mod programs;
mod ruleset;
mod seeded;
mod server;
mod site;
mod switching_on;
