//! Converts conditions to the problems and warnings of the status.

use super::{ClientFault, Condition, LoadFault, Severity, Text};
use crate::observe::status::{Problem, Subject, Warning};

impl Condition {
    /// Returns the affected host, service or real server, for conditions that can apply to several
    /// of them at once.
    fn subject(&self) -> Option<Subject> {
        let state = self.kind();
        match self {
            Self::HostDown { host, .. } => Some(Subject::host(host, state)),
            Self::ServiceUnserved { service }
            | Self::Load(LoadFault::Overloaded { service, .. }) => {
                Some(Subject::service(service, state))
            }
            Self::FailsClients(failing) => {
                Some(Subject::service(&failing.port.service, state).on(&failing.host))
            }
            Self::ServiceUnhealthy {
                service,
                host: on,
                reason,
                ..
            }
            | Self::RealServerUnhealthy {
                service,
                server: on,
                reason,
            } => Some(
                Subject::service(service, state)
                    .on(on)
                    .with_reason(reason.clone().into()),
            ),
            _ => None,
        }
    }
}

impl From<Condition> for Problem {
    fn from(condition: Condition) -> Self {
        let Text { what, advice } = condition.text();
        let (cause, reported_by) = match &condition {
            Condition::Peer { fault, hosts } => (fault.code(), hosts.clone()),
            _ => (None, Vec::new()),
        };

        Problem {
            code: condition.code().id.into(),
            what,
            advice,
            kind: condition.kind().into(),
            urgent: condition.severity() == Severity::Critical,
            about: condition.subject(),
            cause: cause.map(|code| code.id.into()),
            reported_by,
            since: None,
        }
    }
}

impl From<Condition> for Warning {
    fn from(condition: Condition) -> Self {
        let blocked_services = match &condition {
            Condition::Client(ClientFault::Firewall {
                blocked_services, ..
            }) => blocked_services.clone(),
            _ => Vec::new(),
        };
        Warning {
            blocked_services,
            ..Problem::from(condition).into()
        }
    }
}
