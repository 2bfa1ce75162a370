//! The onemac agent: the I/O layer around the decisions of `onemac-core` and `onemac-decisions`.
//!
//! Client packets never pass through this crate. The kernel filters them, using the ruleset that
//! [`onemac_rules`] describes. `docs/internals/architecture.md` has a map of the modules.

#![forbid(unsafe_code)]
#![cfg_attr(
    not(test),
    warn(
        clippy::match_bool,
        clippy::needless_for_each,
        clippy::manual_let_else,
        clippy::semicolon_if_nothing_returned
    )
)]

// Declared first because it defines macros for the other modules.
#[macro_use]
mod util;

pub mod cli;
mod config;
mod control;
mod daemon;
mod director;
mod doctor;
mod exporters;
mod gossip;
mod kernel;
#[cfg(test)]
mod layers;
#[cfg(test)]
mod malformed_input;
mod observe;
mod realserver;
mod storage;

#[cfg(fuzzing)]
#[path = "../../fuzz/hooks/agent.rs"]
pub mod fuzz;
