//! Reasons why an agent does not do what its operator asks.

use std::fmt;

/// Sentence with the reason and the way out.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The state of the cluster forbids it.
    Failed(String),
    /// The command or the file is wrong.
    Usage(String),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Refusal::Failed(why) | Refusal::Usage(why)) = self;
        f.write_str(why)
    }
}

/// Outcome of a request: a sentence for the operator.
pub type Said = Result<String, Refusal>;
