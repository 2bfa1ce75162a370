//! An XDP program that drops other hosts' packets before the kernel processes them.
//!
//! The nftables rules remain authoritative. The program drops only packets that they would
//! certainly drop, and passes everything once its deadline expires, even if no agent is running.
//! [`XdpFilter`] manages the program's maps, and the caller attaches the program to an interface.
//!
//! The program must start passing a slice before the rules accept it, and may start dropping it
//! only after the rules drop it. Call [`XdpFilter::prepare`], then update the rules, then call
//! [`XdpFilter::commit`].

#![cfg_attr(
    not(test),
    warn(
        clippy::match_bool,
        clippy::needless_for_each,
        clippy::manual_let_else,
        clippy::semicolon_if_nothing_returned
    )
)]

mod program;
mod table;

/// Name prefix of our programs in the kernel.
pub const NAME: &str = "onemac_";

/// Whether this build includes the XDP program, which requires clang.
pub const BUILT: bool = cfg!(has_program);

/// Errors from building, loading or updating the XDP program.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// clang was missing when this binary was built.
    #[error("this binary was built without clang, so it has no XDP program")]
    NotBuilt,
    /// The kernel rejected the program.
    #[error("the kernel rejected the XDP program: {0}")]
    Load(String),
    /// A map could not be written or read.
    #[error("cannot {what} of the XDP program: {why}")]
    Map {
        /// The action that failed.
        what: &'static str,
        /// The error reported by the kernel.
        why: String,
    },
}

type Result<T> = std::result::Result<T, Error>;

pub use self::program::{Program, XdpFilter, is_ours};
