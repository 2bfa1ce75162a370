//! The onemac agent: everything around the decisions of `onemac-core`.
//!
//! Inputs and outputs: a command line in [`cli`] and [`command`]; a gossip datagram in `gossip`; the kernel's state in `kernel`;
//! an operator's request in `control`. `daemon` is the one loop that ties them to the core. A client's packet never passes
//! through here at all: the kernel's rules, which [`onemac_rules`] describes, decide about it.

// First, since their macros are for all modules after them.
#[macro_use]
mod failure;
#[macro_use]
mod output;

pub mod cli;
mod clock;
pub mod command;
mod conditions;
mod control;
mod daemon;
#[cfg(test)]
mod damaged;
mod director;
mod doctor;
mod events;
mod files;
mod gossip;
mod instance;
mod journal;
mod kernel;
mod log;
mod messages;
mod metrics;
mod names;
mod observers;
mod plan;
mod priority;
mod random;
mod realserver;
mod record;
mod remembered;
mod runtime;
mod secret;
mod setup;
mod traffic;
mod troubles;
mod warnings;
