//! Converts conditions to the problems and warnings of the status.

use super::codes::network::{GOSSIP_ADDRESS_MISSING, RETURN_PATH_LOST};
use super::{ClientFault, Condition, LoadFault, Severity, Text};
use crate::observe::status::{Problem, Status, Subject, Warning};

impl Status {
    /// Makes a lost route or address an ordinary warning if the affected hosts have no clients left.
    #[must_use]
    pub fn downgrade_losses_without_clients(mut self) -> Self {
        let with_clients: Vec<&String> = self
            .hosts
            .iter()
            .filter(|host| host.slices.values().any(|count| *count > 0))
            .map(|host| &host.name)
            .collect();

        let spares_clients = |code: &str, reported_by: &[String]| {
            let affected = match reported_by {
                [] => std::slice::from_ref(&self.host),
                peers => peers,
            };
            let is_loss = [RETURN_PATH_LOST.id, GOSSIP_ADDRESS_MISSING.id].contains(&code);
            is_loss && !affected.iter().any(|host| with_clients.contains(&host))
        };

        for problem in &mut self.problems {
            let code = problem.cause.as_ref().unwrap_or(&problem.code);
            problem.urgent &= !spares_clients(code, &problem.reported_by);
        }
        for warning in &mut self.warnings {
            let code = warning.cause.as_ref().unwrap_or(&warning.code);
            warning.urgent &= !spares_clients(code, &warning.reported_by);
        }
        self
    }
}

impl Condition {
    /// Returns the affected host, service or real server, for conditions that can apply to several
    /// of them at once.
    fn subject(&self) -> Option<Subject> {
        let state = self.kind();
        match self {
            Self::HostDown { host, .. } => Some(Subject::host(host, state)),
            Self::ServiceUnserved { service, .. }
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
