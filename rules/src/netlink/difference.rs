//! A difference between the desired and the installed rules.

use std::fmt;

/// One way in which the kernel's table differs from the desired table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    /// Location of the difference, in the order used by `nft list ruleset`, e.g. "table netdev
    /// onemac, chain ingress, rule 3".
    pub place: String,
    /// The desired object in nft syntax, or `None` if it should not exist.
    pub wanted: Option<String>,
    /// The object found in the kernel, or `None` if it is missing. Our own objects are shown in nft
    /// syntax, others as kernel expressions.
    pub found: Option<String>,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.wanted, &self.found) {
            (Some(wanted), Some(found)) => {
                write!(f, "{}: wanted `{wanted}`, found `{found}`", self.place)
            }
            (Some(wanted), None) => {
                write!(f, "{}: wanted `{wanted}`, but it is missing", self.place)
            }
            (None, Some(found)) => {
                write!(f, "{}: found `{found}`, which is not wanted", self.place)
            }
            (None, None) => f.write_str(&self.place),
        }
    }
}
