//! Converts the configuration of keepalived, or a saved ipvsadm table, into a onemac config.
//!
//! [`ipvsadm()`] and [`keepalived_cluster`] return an [`Imported`]: a config, with notes on values
//! to fill in and on every known difference in behaviour. Both readers produce LVS virtual
//! services, which `assemble` turns into onemac services. The crate does no I/O.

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

mod assemble;
mod given_hosts;
mod global_settings;
mod ipvsadm;
mod keepalived;
pub mod limits;
mod lvs;
mod notes;
mod ports;
pub mod scripts;
pub mod subnet;
#[cfg(test)]
mod tests;
mod words;

pub use given_hosts::GivenHost;
pub use ipvsadm::{ipvsadm, ipvsadm_cluster};
pub use keepalived::{ConfigFile, Machine, Options, keepalived, keepalived_cluster};
pub use notes::{ImportErrors, Note};

/// The result of an import.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Imported {
    /// The config in YAML, with comments that repeat the notes. `onemac check` accepts it once
    /// every gossip address that starts with [`onemac_config::GOSSIP_PLACEHOLDER`] has been filled
    /// in.
    pub yaml: String,
    /// Values to check or fill in, and settings that have no effect under either program.
    pub to_review: Vec<Note>,
    /// Settings that were not imported, or that behave differently in onemac.
    pub lost: Vec<Note>,
    /// Information that the correct config depends on but that the given files do not contain.
    pub unknown: Vec<Note>,
}

impl Imported {
    /// Returns the notes with their labels, the most important ones first.
    #[must_use]
    pub fn notes(&self) -> [(&'static str, &[Note]); 3] {
        [
            ("differs", &self.lost),
            ("unknown", &self.unknown),
            ("review", &self.to_review),
        ]
    }
}
