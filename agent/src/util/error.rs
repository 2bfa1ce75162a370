//! Command errors, classified by exit code.

use std::fmt::Display;

use onemac_decisions::refusal::Refusal;

/// Creates a [`Failure::Failed`] from `format!` arguments.
macro_rules! failed {
    ($($text:tt)*) => { $crate::util::error::Failure::Failed(format!($($text)*)) };
}

/// Creates a [`Failure::Usage`] from `format!` arguments.
macro_rules! usage {
    ($($text:tt)*) => { $crate::util::error::Failure::Usage(format!($($text)*)) };
}

/// Creates a closure for `map_err` that formats the error as "cannot TEXT: ERROR".
macro_rules! cannot {
    ($($text:tt)*) => { |error| failed!("cannot {}: {error}", format_args!($($text)*)) };
}

/// An error returned by a command.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The operation failed (exit code 1).
    #[error("{0}")]
    Failed(String),
    /// A command was sent but not confirmed, so it may have taken effect or may still do so (exit
    /// code 1).
    #[error("{0}")]
    Unconfirmed(String),
    /// The operation failed, and the reason was already printed to standard output. This is the
    /// exit code.
    #[error("see standard output")]
    AlreadyReported(u8),
    /// Invalid usage or configuration (exit code 2).
    #[error("{0}")]
    Usage(String),
    /// Errors in a file, each prefixed with the file name, line and column (exit code 2).
    #[error("{0}")]
    File(String),
    /// No agent is running (exit code 3).
    #[error("{0}")]
    NoAgent(String),
}

impl Failure {
    pub fn code(&self) -> u8 {
        match self {
            Failure::Failed(_) | Failure::Unconfirmed(_) => 1,
            Failure::AlreadyReported(code) => *code,
            Failure::Usage(_) | Failure::File(_) => 2,
            Failure::NoAgent(_) => 3,
        }
    }

    /// Returns the message to print to standard error, if any.
    pub fn message(&self) -> Option<String> {
        match self {
            Failure::AlreadyReported(_) => None,
            // File errors get no prefix, because editors and scripts expect the line to start with
            // the file name.
            Failure::File(_) => Some(self.to_string()),
            _ => Some(format!("onemac: {self}")),
        }
    }

    pub fn failed(what: impl Display) -> Self {
        Failure::Failed(what.to_string())
    }

    pub fn usage(what: impl Display) -> Self {
        Failure::Usage(what.to_string())
    }
}

impl From<Refusal> for Failure {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::Failed(why) => Failure::Failed(why),
            Refusal::Usage(why) => Failure::Usage(why),
            Refusal::Unconfirmed(why) => Failure::Unconfirmed(why),
        }
    }
}

pub type Result<T> = std::result::Result<T, Failure>;
