//! Kernel interfaces that several crates use. Nothing here knows about clusters or services.

#![deny(unsafe_code)]
#![cfg_attr(
    not(test),
    warn(
        clippy::match_bool,
        clippy::needless_for_each,
        clippy::manual_let_else,
        clippy::semicolon_if_nothing_returned
    )
)]

pub mod bpf;
pub mod local_address;
pub mod net_counters;
pub mod netlink;
pub mod processes;
pub mod release;
pub mod sock_diag;
#[allow(unsafe_code, reason = "the one module that wraps such calls")]
pub mod sys;
