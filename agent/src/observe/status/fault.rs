//! Problems and warnings as they appear in the status.

use serde::{Deserialize, Serialize};

use super::reason::Reason;

/// Subject of a fault that can affect many services, hosts or real servers at once. Clients use it
/// to summarise such faults in one sentence (see [`crate::observe::summary`]).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subject {
    /// The affected service, if the fault is specific to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The affected host or real server, if the fault is specific to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// State of the subject: `ill`, `gone`, `overloaded` or `served by no host`.
    pub state: String,
    /// Reason reported by the health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<Reason>,
}

impl Subject {
    /// Creates a subject for a service as a whole, on any host.
    pub fn service(name: &str, state: &str) -> Self {
        Subject {
            service: Some(name.into()),
            on: None,
            state: state.into(),
            why: None,
        }
    }

    /// Creates a subject for an entire host.
    pub fn host(name: &str, state: &str) -> Self {
        Subject {
            service: None,
            on: Some(name.into()),
            state: state.into(),
            why: None,
        }
    }

    /// Narrows the subject to one host or real server.
    pub fn on(self, place: &str) -> Self {
        Subject {
            on: Some(place.into()),
            ..self
        }
    }

    pub fn with_reason(self, reason: Reason) -> Self {
        Subject {
            why: Some(reason),
            ..self
        }
    }
}

/// An entry of `problems` in the status, describing a cluster-wide condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Stable code (see `onemac explain`).
    pub code: String,
    pub what: String,
    /// Advice for the operator.
    pub advice: String,
    /// A coarser classification than the code. Empty for rare problems.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Whether clients get no replies or duplicate replies while the problem persists.
    #[serde(default, skip_serializing_if = "is_false")]
    pub urgent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<Subject>,
    /// For `peer-warning`, the code of the problem on the other host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    /// For `peer-warning`, the hosts that report it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reported_by: Vec<String>,
    /// When this host first saw the problem, in RFC 3339 format and UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
}

/// An entry of `warnings` or `notes` in the status. It has the same fields as [`Problem`], but the
/// advice is serialised as `do`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    pub code: String,
    pub what: String,
    #[serde(rename = "do")]
    pub advice: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "is_false")]
    pub urgent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<Subject>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cause: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reported_by: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<String>,
    /// Services whose traffic is dropped by a firewall on this host.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_services: Vec<String>,
}

#[cfg(test)]
impl Warning {
    /// Creates a warning with arbitrary text, to test how warnings are displayed.
    pub fn example(what: impl Into<String>, advice: impl Into<String>) -> Self {
        let (code, what, advice) = ("other".into(), what.into(), advice.into());
        Problem {
            code,
            what,
            advice,
            kind: String::new(),
            urgent: false,
            about: None,
            cause: None,
            reported_by: Vec::new(),
            since: None,
        }
        .into()
    }
}

impl From<Problem> for Warning {
    fn from(problem: Problem) -> Self {
        let Problem {
            code,
            what,
            advice,
            kind,
            urgent,
            about,
            cause,
            reported_by,
            since,
        } = problem;

        Warning {
            code,
            what,
            advice,
            kind,
            urgent,
            about,
            cause,
            reported_by,
            since,
            blocked_services: Vec::new(),
        }
    }
}

#[allow(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_false(value: &bool) -> bool {
    !value
}
