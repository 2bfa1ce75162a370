//! Warnings in the form that the status has them.

use serde::{Deserialize, Serialize};

use crate::observe::conditions::{Code, codes};

/// Subject of a fault that many services, hosts or real servers can have at once. Readers tell such faults in one sentence
/// ([`crate::observe::summary`]).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct About {
    /// Service, if the fault is one of a service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Host or real server, if the fault is there alone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on: Option<String>,
    /// State of the subject: `ill`, `gone` or `served by no host`.
    pub state: String,
    /// Reason, as a check gave it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}

impl About {
    /// A service, wherever it is.
    pub fn service(name: &str, state: &str) -> Self {
        About { service: Some(name.into()), on: None, state: state.into(), why: None }
    }

    /// A whole host.
    pub fn host(name: &str, state: &str) -> Self {
        About { service: None, on: Some(name.into()), state: state.into(), why: None }
    }

    /// The service on this host or real server alone.
    pub fn on(self, place: &str) -> Self {
        About { on: Some(place.into()), ..self }
    }

    pub fn because(self, why: Option<String>) -> Self {
        About { why, ..self }
    }
}

/// An entry of `problems` in the status: a condition of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    /// Stable code (see `onemac explain`); empty if the agent is of a release without codes.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    pub what: String,
    /// Advice for the operator.
    pub advice: String,
    /// Older, coarser classification; empty for rare problems.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    /// Whether clients get no reply, or two, while this lasts.
    #[serde(default, skip_serializing_if = "is_false")]
    pub urgent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<About>,
}

/// An entry of `warnings` or `notes` in the status. It has the fields of [`Problem`], but calls the advice `do`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warning {
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub code: String,
    pub what: String,
    #[serde(rename = "do")]
    pub advice: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub kind: String,
    #[serde(default, skip_serializing_if = "is_false")]
    pub urgent: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<About>,
    /// Services whose clients a firewall on this host drops.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_services: Vec<String>,
}

impl Problem {
    /// Creates a problem with the code `other`. Use [`kind`](Self::kind) or [`code`](Self::code) to classify it.
    pub fn new(what: impl Into<String>, advice: impl Into<String>) -> Self {
        let (code, what, advice) = (codes::host::OTHER.id.into(), what.into(), advice.into());
        Problem { code, what, advice, kind: String::new(), urgent: false, about: None }
    }

    /// Sets the kind, and the code that belongs to it unless a code has been set.
    pub fn kind(self, kind: &str) -> Self {
        let classified =
            if self.code == codes::host::OTHER.id { self.code(Code::of_kind(kind)) } else { self };
        Problem { kind: kind.into(), ..classified }
    }

    pub fn code(self, code: &Code) -> Self {
        Problem { code: code.id.into(), ..self }
    }

    pub fn urgent_if(self, urgent: bool) -> Self {
        Problem { urgent, ..self }
    }
}

impl Warning {
    pub fn new(what: impl Into<String>, advice: impl Into<String>) -> Self {
        Problem::new(what, advice).into()
    }

    pub fn code(self, code: &Code) -> Self {
        Warning { code: code.id.into(), ..self }
    }
}

impl From<Problem> for Warning {
    fn from(Problem { code, what, advice, kind, urgent, about }: Problem) -> Self {
        Warning { code, what, advice, kind, urgent, about, blocked_services: Vec::new() }
    }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_false(value: &bool) -> bool {
    !value
}
