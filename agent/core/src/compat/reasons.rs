//! The strings that stand for [`Unhealthy`] in reports, recordings and JSON. Released hosts compare
//! them, so they cannot be reworded.

use alloc::format;
use alloc::string::String;

use crate::unhealthy::Unhealthy;

const PENDING: &str = "its check has no result yet";
const FLAPPING: &str = "it answers again, but fails often: held out for a while";
const PREEMPT_DELAY: &str = "it is well, and waits for `preempt_delay`";
const STANDBY_PREFIX: &str = "standby: ";

impl Unhealthy {
    /// Decodes a reason. Any string without a special meaning is the error of a health check.
    pub fn decode(reason: &str) -> Self {
        match (reason, reason.strip_prefix(STANDBY_PREFIX)) {
            (PENDING, _) => Self::Pending,
            (PREEMPT_DELAY, _) => Self::PreemptDelay,
            (FLAPPING, _) => Self::Flapping,
            (_, Some(error)) => Self::Standby(error.into()),
            (error, None) => Self::Failed(error.into()),
        }
    }

    /// Returns the string that stands for this reason.
    pub fn encode(self) -> String {
        match self {
            Self::Pending => PENDING.into(),
            Self::PreemptDelay => PREEMPT_DELAY.into(),
            Self::Flapping => FLAPPING.into(),
            Self::Standby(error) => format!("{STANDBY_PREFIX}{error}"),
            Self::Failed(error) => error,
        }
    }
}

impl From<String> for Unhealthy {
    fn from(reason: String) -> Self {
        Self::decode(&reason)
    }
}

impl From<&str> for Unhealthy {
    fn from(reason: &str) -> Self {
        Self::decode(reason)
    }
}

impl From<Unhealthy> for String {
    fn from(reason: Unhealthy) -> Self {
        reason.encode()
    }
}
