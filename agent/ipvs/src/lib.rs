//! Manages the kernel's IP Virtual Server (IPVS) table.
//!
//! [`table`] defines the data types, using the kernel's terminology. [`difference()`] compares the
//! current table with the desired one and returns changes that break no connections and only affect
//! our own entries. [`command`] formats each change as the equivalent `ipvsadm` command. These
//! modules are pure, as is `codec`, which encodes changes as messages and decodes the kernel's
//! replies. [`Ipvs`] is the generic netlink socket that applies the changes.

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

mod codec;
pub mod command;
mod difference;
mod socket;
pub mod table;

pub use difference::{Change, ForeignServices, difference};
pub use socket::{Error, Ipvs};

#[cfg(fuzzing)]
#[path = "../../../fuzz/hooks/ipvs.rs"]
pub mod fuzz;
