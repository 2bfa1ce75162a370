//! Exhaustive model checker that explores every execution of a handover and its reversal, with two hosts and one slice.
//!
//! The model runs two instances of the daemon's real core ([`onemac_core::node::Node`]), each with a simulated kernel,
//! connected by two one-way links. Time advances in ticks of half a heartbeat. Within a tick, all due events are
//! explored in every order: reports arrive or are overtaken, kernels apply requests, and agents wake up. At any time,
//! an operator may drain the first host and then resume it. Faults may start and end at any time, up to the configured
//! limit. Equivalent states are merged (see [`fingerprint`]), so no depth limit is needed: the search terminates when
//! no transition leads to a new state.
//!
//! `test-env/sim` samples thousands of random clusters, whereas this search covers the smallest one completely.
#![forbid(unsafe_code)]

pub mod config;
pub mod fingerprint;
pub mod host;
pub mod search;
pub mod step;
pub mod store;
pub mod world;
