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
//!
//! The model assumes that:
//! - a second fault comes within the minute in which the damper counts it as a repeat;
//! - no host receives nothing for the 10 s after which it gives up although it has no live peer;
//! - states that differ only in how long ago an agent resumed from a pause behave alike;
//! - there are no router probes, tracked connections or clock drift, and no host forwards another
//!   host's reports.
//!
//! With three hosts, one fault can cut a host off from one peer in one direction, or from both
//! peers in either or both directions. Those links recover together. Only clusters of three or more
//! hosts use the quorum lease and the takeover announcements. One fault is not enough to show the
//! need for `probation`, so a scenario of the simulator covers that rule.
//!
//! Two owners are tolerated for four heartbeats after a two-way partition of those hosts.
//! `tests/explore/timelines.rs` covers the rules that matter only within that time.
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
