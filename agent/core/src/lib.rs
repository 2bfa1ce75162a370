//! The decision logic of onemac, free of I/O.
//!
//! This crate determines the owner of each slice ([`ownership`]), which hosts may serve a
//! [`service`], the service's [`health`] on each host, the [`view`] that the hosts agree on, the
//! [`report`]s that they exchange, and when a kernel may accept a flow ([`node`]). Everything that
//! a test needs to control is passed in as an argument: the time, incoming reports and responses
//! from the kernel. The crate is `no_std`, so the compiler rules out clocks, sockets, files and
//! threads.
//!
//! A daemon passes inputs to [`node::Node::handle`], executes the actions returned by
//! [`node::Node::poll_action`], and sleeps until [`node::Node::next_deadline`]. A simulator does
//! the same with simulated clocks.
#![no_std]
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

extern crate alloc;

pub mod attempt;
pub mod connection_lists;
pub mod delivery;
mod eligibility;
pub mod generation;
pub mod grade;
pub mod health;
pub mod layout;
pub mod load;
pub mod node;
pub mod ownership;
pub mod probe_results;
pub mod recording;
pub mod report;
pub mod service;
pub mod slice_states;
pub mod slices;
pub mod switch;
pub mod time;
pub mod unhealthy;
pub mod view;
