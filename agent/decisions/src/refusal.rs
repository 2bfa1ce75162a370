//! Errors with which an agent rejects an operator's request.

use std::fmt;

/// A request that did not succeed, with a message that gives the reason and how to resolve it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The request is not allowed in the cluster's current state.
    Failed(String),
    /// The command or the file is invalid.
    Usage(String),
    /// Unlike with the other variants, the command may have taken effect, or may still do so.
    Unconfirmed(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Refusal::Failed(why) | Refusal::Usage(why) | Refusal::Unconfirmed(why)) = self;
        f.write_str(why)
    }
}

/// Result of a request, with a message for the operator.
pub type CommandResult = Result<String, Refusal>;
