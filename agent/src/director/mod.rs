//! Director mode, in which the owner of each slice forwards a service's traffic to real servers.
//!
//! [`pool`] determines which servers of a service currently take clients, and with what weights. [`virtual_services`]
//! turns that into IPVS entries, and [`forwards`] turns it into nftables rules using the slots from [`maglev`].
//! [`changes`] holds the runtime changes that operators have made with a [`command`], and [`saved`] holds the state
//! that the next agent needs. All of these are pure and depend only on their arguments.
//!
//! [`client_probe`] checks something that the health checks cannot: whether clients would get a reply.
//!
//! [`judge`], which is also pure, evaluates the servers from check results, the state of their machines and the current
//! time. [`worker`] is a normal-priority thread that supplies those inputs, tracks MAC addresses and counts
//! connections. It updates the kernel rules itself, and sends [`updates`] on the servers' states to the event loop.

pub mod advice;
pub mod changes;
pub mod client_probe;
pub mod command;
mod connections;
pub mod engine;
#[cfg(test)]
mod example;
pub mod forwards;
mod handshake;
pub mod ipvs;
pub mod maglev;
mod meters;
pub mod neighbours;
pub mod pinned;
pub mod pool;
pub mod saved;
mod segment;
mod selector;
mod server_health;
pub mod shares;
pub mod synchronisation;
pub mod timeouts;
pub mod updates;
pub mod virtual_services;
pub mod worker;
