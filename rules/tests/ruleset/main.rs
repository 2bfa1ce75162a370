//! Tests of the generated ruleset. Those that load it into a kernel require root and are marked
//! `#[ignore]`.
#![allow(
    clippy::unwrap_used,
    reason = "clippy allows it only in functions marked #[test], not in their helpers"
)]

mod affinity;
mod commits;
mod common;
mod comparison;
mod connection_timeouts;
mod connections;
mod dns_notify;
mod duplicates;
mod early_takeover;
mod firewall;
mod handover;
mod host_firewall;
mod jhash;
mod kernel;
mod lease;
mod marks;
mod missing_slices;
mod packets;
mod priority_tags;
mod probes;
mod ranges;
mod relay;
mod reset_guard;
mod saved;
mod service_addresses;
mod services;
mod shortcuts;
mod slice_states;
mod structure;
mod successor;
mod text;
mod verification;
mod vip_sources;
