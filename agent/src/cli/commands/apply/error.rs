//! The errors of `onemac apply`, which record whether another change has caused them.

use onemac_decisions::configs::{Contention, LOCK_TIMEOUT};

use crate::util::error::Failure;

pub(super) type ApplyResult = Result<(), ApplyError>;

#[derive(Debug, thiserror::Error)]
#[error("{failure}")]
pub(super) struct ApplyError {
    pub failure: Failure,
    pub conflict: Option<Conflict>,
}

/// How another change has got in the way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conflict {
    /// Another `onemac apply` has locked a host.
    Locked(Contention),
    /// Another file has become active or has replaced this one.
    Superseded,
}

impl ApplyError {
    /// Parses a host's refusal, which arrives as text.
    pub fn from_reply(failure: Failure) -> Self {
        let conflict = match &failure {
            Failure::Failed(reply) => Contention::from_reply(reply).map(Conflict::Locked),
            _ => None,
        };
        ApplyError { failure, conflict }
    }

    pub fn superseded(message: &str) -> Self {
        ApplyError {
            failure: Failure::failed(message),
            conflict: Some(Conflict::Superseded),
        }
    }

    /// Whether the host may have carried out the command.
    pub fn is_unconfirmed(&self) -> bool {
        matches!(self.failure, Failure::Unconfirmed(_))
    }
}

impl From<Failure> for ApplyError {
    fn from(failure: Failure) -> Self {
        ApplyError {
            failure,
            conflict: None,
        }
    }
}

impl Conflict {
    pub fn advice(self) -> String {
        let advice = "Merge the other change into your file, and apply it again";
        match self {
            Self::Superseded => advice.into(),
            Self::Locked(_) => format!(
                "{advice}. A command that was interrupted blocks others for {} s",
                LOCK_TIMEOUT.as_secs()
            ),
        }
    }
}
