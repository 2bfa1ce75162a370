//! All that an agent decides, pure: time, bytes, commands and results come in; messages and actions go out.
//!
//! [`agent::Agent`] composes the core (`onemac-core`: who owns what) with [`frames`] and the [`exchange`] of messages between hosts,
//! an operator's [`commands`], the [`definitions`] the [`health`] of services and the [`reachability`] of the router. The program and the simulator drive it in the same
//! way: tell it what happened, [`agent::Agent::poll`] until nothing is left to do, then sleep until the next deadline.
#![forbid(unsafe_code)]

pub mod agent;
pub mod commands;
pub mod definitions;
pub mod exchange;
pub mod for_core;
pub mod frames;
pub mod health;
pub mod message;
pub mod operator;
pub mod reachability;
pub mod refusal;
