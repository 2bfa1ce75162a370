//! Failures of commands, by the exit code that they mean.

use std::fmt::Display;

use onemac_decisions::refusal::Refusal;

/// Makes a [`Failure::Failed`] as `format!` makes a text.
macro_rules! failed {
    ($($text:tt)*) => { $crate::util::error::Failure::Failed(format!($($text)*)) };
}

/// Makes a [`Failure::Usage`] as `format!` makes a text.
macro_rules! usage {
    ($($text:tt)*) => { $crate::util::error::Failure::Usage(format!($($text)*)) };
}

/// Makes the function for `map_err` that says "cannot TEXT: ERROR".
macro_rules! cannot {
    ($($text:tt)*) => { |error| failed!("cannot {}: {error}", format_args!($($text)*)) };
}

/// Failure of a command.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// An attempt that failed: exit code 1.
    #[error("{0}")]
    Failed(String),
    /// An attempt that failed, explained on standard output: exit code 1.
    #[error("see standard output")]
    Told,
    /// Wrong usage or configuration: exit code 2.
    #[error("{0}")]
    Usage(String),
    /// Errors in a file, each of which begins with the file's name, line and column: exit code 2.
    #[error("{0}")]
    File(String),
    /// There is no agent to ask: exit code 3.
    #[error("{0}")]
    NoAgent(String),
}

impl Failure {
    pub fn code(&self) -> u8 {
        match self {
            Failure::Failed(_) | Failure::Told => 1,
            Failure::Usage(_) | Failure::File(_) => 2,
            Failure::NoAgent(_) => 3,
        }
    }

    /// Returns the text for standard error, if any.
    pub fn line(&self) -> Option<String> {
        // Editors and scripts find the place by the beginning of the line, which must be the file's name.
        let name = if matches!(self, Failure::File(_)) { "" } else { "onemac: " };
        (!matches!(self, Failure::Told)).then(|| format!("{name}{self}"))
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
        }
    }
}

pub type Result<T> = std::result::Result<T, Failure>;
