//! Model checker that explores the executions of a handover and its reversal, with two or three
//! hosts and one slice.
//!
//! The model runs one instance of the daemon's real core ([`onemac_core::node::Node`]) for each
//! host, each with a simulated kernel. Every pair of hosts is connected by two one-way links. Time
//! advances in ticks of half a heartbeat. Within a tick, the due events are explored in every order
//! that the [schedule](config::Schedule) allows: reports arrive or are overtaken, kernels apply
//! requests, and agents wake up. At any time, an operator may drain the owner and then resume it.
//! Faults may start and end at any time, up to the configured limit. Equivalent states are merged
//! (see [`fingerprint`] and [`numbering`]), so no depth limit is needed: the search terminates when
//! no transition leads to a new state.
//!
//! `test-env/sim` samples thousands of random clusters, whereas this search covers the smallest
//! ones systematically.
#![forbid(unsafe_code)]

pub mod config;
pub mod fingerprint;
pub mod host;
pub mod invariants;
pub mod network;
pub mod numbering;
pub mod search;
pub mod step;
pub mod store;
pub mod world;
