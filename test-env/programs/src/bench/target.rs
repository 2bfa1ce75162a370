//! Speed targets. A benchmark prints whether it has met them, but its exit status does not depend
//! on that, because speed also depends on the machine. Only wrong behaviour, such as a duplicate
//! reply, makes a benchmark fail.

use std::fmt;

use serde::Serialize;

/// A measured figure and the highest value that meets the target.
#[derive(Debug, Serialize)]
pub struct Target {
    /// What was measured, and in which unit.
    description: String,
    measured: f64,
    at_most: f64,
}

impl Target {
    pub fn new(description: impl Into<String>, measured: f64, at_most: f64) -> Self {
        Self {
            description: description.into(),
            measured,
            at_most,
        }
    }

    pub fn is_met(&self) -> bool {
        self.measured <= self.at_most
    }
}

impl fmt::Display for Target {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.is_met() { "Met" } else { "MISSED" };
        let rounded = |value: f64| (value * 1e3).round() / 1e3;
        write!(
            out,
            "{verdict}: {}: {} (target: at most {})",
            self.description,
            rounded(self.measured),
            rounded(self.at_most)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_result_target_and_verdict() {
        let line = |measured| Target::new("outage in ms", measured, 20.0).to_string();
        assert_eq!(line(20.0), "Met: outage in ms: 20 (target: at most 20)");
        assert_eq!(
            line(20.12345),
            "MISSED: outage in ms: 20.123 (target: at most 20)"
        );
        assert!(line(f64::NAN).starts_with("MISSED"));
    }
}
