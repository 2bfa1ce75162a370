//! The agent's decision logic, free of I/O. It takes the time, received bytes, commands and results
//! as input, and produces messages and actions.
//!
//! [`agent::Agent`] combines the core (`onemac-core`, which decides slice ownership) with
//! [`frames`], the [`exchange`] of messages between hosts, operator [`commands`], configuration
//! handling ([`configs`]), the [`health`] of services, the [`reachability`] of the router, the
//! [`delivery`] and [`resolution`] probes, and [`relay`] mode. It runs them itself, so the binary
//! and the simulator only feed it, lend it their [`sensors`] and execute its outputs.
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

pub mod agent;
pub mod arp_budget;
pub mod auth;
pub mod commands;
pub mod comparison;
pub mod configs;
pub mod core_config;
pub mod defect;
pub mod delivery;
pub mod early_takeover;
pub mod exchange;
pub mod frames;
pub mod health;
pub mod message;
pub mod nameservers;
pub mod operator;
pub mod overload;
pub mod reachability;
pub mod refusal;
pub mod relay;
pub mod resolution;
pub mod roles;
pub mod sensors;
pub mod shares;
pub mod waking;
