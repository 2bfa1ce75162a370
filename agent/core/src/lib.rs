//! The decisions of onemac, and nothing else.
//!
//! The owner of each slice ([`ownership`]), the hosts that may serve a [`service`], its [`health`] on each, the [`view`] that
//! the hosts agree on, their [`report`]s to each other, and when a kernel may accept a flow ([`node`]). Everything that a test
//! must control is an argument: the time, the reports that come in, the answers of the kernel. The crate is `no_std`, so the
//! compiler refuses clocks, sockets, files and threads.
//!
//! A daemon feeds [`node::Node::handle`], carries out what [`node::Node::poll_action`] returns, and sleeps
//! until [`node::Node::next_deadline`]. A simulator does the same with clocks of its own.
#![no_std]
#![forbid(unsafe_code)]

extern crate alloc;

pub mod connection_lists;
mod eligibility;
pub mod findings;
pub mod generation;
pub mod health;
pub mod node;
pub mod ownership;
pub mod report;
pub mod service;
pub mod sight;
pub mod slice_states;
pub mod slices;
pub mod time;
pub mod view;
