//! Director mode: services that are forwarded to real servers by the owner of each slice.
//!
//! [`pool`] says which servers of a service take clients now, and with which weights. [`virtual_services`] makes entries of
//! the kernel's IPVS of that; [`forwards`] tells the nftables rules the same, with the slots of [`maglev`]. [`changes`] is what
//! operators have changed at run time by each [`command`], [`saved`] what the next agent must know. All these are pure: they
//! know only their arguments.
//!
//! [`as_client`] tests what the servers' checks do not tell: whether clients would get an answer.
//!
//! [`judge`] decides about the servers by the results of checks, the state of their machines and the time; it is pure too.
//! [`worker`] is a thread of ordinary priority that gets it these, follows MAC addresses and counts connections. It updates
//! the kernel's rules by itself, and sends the loop [`updates`] of the servers' states.

pub mod advice;
pub mod as_client;
pub mod astray;
pub mod changes;
pub mod command;
mod connections;
pub mod engine;
#[cfg(test)]
mod example;
pub mod forwards;
mod handshake;
pub mod ipvs;
mod judge;
pub mod maglev;
mod meters;
pub mod neighbours;
pub mod pool;
pub mod saved;
mod segment;
mod server_health;
pub mod shares;
pub mod synchronisation;
pub mod timeouts;
pub mod updates;
pub mod virtual_services;
pub mod worker;
