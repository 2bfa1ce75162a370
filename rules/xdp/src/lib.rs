//! Drops other hosts' packets before the kernel processes them.
//!
//! The rules in nftables have the last word: the program drops only packets that they would certainly drop, and passes everything
//! when its time is over, even without an agent. [`Reject`] has the program's maps; the caller attaches the program to a device.
//!
//! A slice opens here before the rules accept it, and closes after them: [`Reject::prepare`], then the rules, then
//! [`Reject::follow`].

mod program;
mod table;

/// Prefix of the names of our programs in the kernel.
pub const NAME: &str = "onemac_";

/// Whether this build has the program: it needs clang.
pub const BUILT: bool = cfg!(has_program);

/// Errors of building, loading and updating the program.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// clang was missing when this program was built.
    #[error("this binary was built without clang, so it has no XDP program")]
    NotBuilt,
    /// The kernel refused the program.
    #[error("the kernel rejected the XDP program: {0}")]
    Load(String),
    /// A map could not be written or read.
    #[error("cannot {what} of the XDP program: {why}")]
    Map {
        /// The action that failed.
        what: &'static str,
        /// The kernel's reason.
        why: String,
    },
}

type Result<T> = std::result::Result<T, Error>;

pub use self::program::{Program, Reject, is_ours};
