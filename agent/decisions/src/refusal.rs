//! Errors with which an agent rejects an operator's request.

use std::fmt;

/// A rejected request, with a message that gives the reason and how to resolve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The request is not allowed in the cluster's current state.
    Failed(String),
    /// The command or the file is invalid.
    Usage(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Refusal::Failed(why) | Refusal::Usage(why)) = self;
        f.write_str(why)
    }
}

/// Result of a request, with a message for the operator.
pub type CommandResult = Result<String, Refusal>;
