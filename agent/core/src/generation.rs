//! Orders config versions, to decide which one wins when hosts start with different config files.

use serde::{Deserialize, Serialize};

/// A config's position in the sequence of changes that operators have made with `apply` and
/// `reload`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Generation {
    /// Number of changes since the first config of the lineage.
    pub number: u64,
    /// Identifies the sequence. A reinstalled host, or one whose file was edited without a reload,
    /// starts a new one.
    pub lineage: u64,
}

impl Generation {
    /// Returns whether this config is known to be a later version of `other`.
    pub fn supersedes(self, other: Generation) -> bool {
        self.lineage == other.lineage && self.number > other.number
    }
}
