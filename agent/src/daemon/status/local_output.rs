//! Adds what failed commands have printed to the status, for an operator on this host.

use onemac_checks::{LocalOutputs, Source};
use onemac_decisions::overload::SignalError;

use crate::control::messages::Status;
use crate::daemon::services::checks::LOAD_COMMAND;
use crate::observe::conditions::{Condition, LoadFault, LocalFault};

pub(super) fn add_to_condition(outputs: &LocalOutputs, me: &str, condition: &mut Condition) {
    match condition {
        Condition::ServiceUnhealthy {
            service,
            host,
            reason,
            ..
        } if host == me => add_to_service(outputs, service, reason),
        Condition::RealServerUnhealthy {
            service,
            server,
            reason,
        } => {
            // The label is `[NAME at ]ADDRESS[ port PORT]`.
            let place = server.rsplit(" at ").next().unwrap_or_default();
            let (address, port) = place.split_once(" port ").unwrap_or((place, ""));
            add_to_server(outputs, service, (address, port.parse().ok()), reason);
        }
        Condition::Load(LoadFault::NoSignal {
            service,
            error: SignalError::CommandFailed(error),
        }) => outputs.reveal(&job(service, LOAD_COMMAND), error),
        Condition::Local(LocalFault::RoleHookFailed {
            service,
            program,
            error,
            ..
        }) => {
            let source = Source::RoleHook {
                service: service.clone(),
                program: program.clone(),
            };
            outputs.reveal(&source, error);
        }
        Condition::Local(LocalFault::EventHookFailed { error, .. }) => {
            outputs.reveal(&Source::EventHook, error);
        }
        _ => {}
    }
}

/// Adds the output to the reasons of this host's services and real servers.
pub(super) fn add_to_reasons(outputs: &LocalOutputs, status: &mut Status) {
    for service in &mut status.services {
        if let Some(why) = &mut service.why {
            add_to_service(outputs, &service.name, why);
        }
        for server in &mut service.backends {
            if let Some(why) = &mut server.why {
                add_to_server(outputs, &service.name, (&server.address, server.port), why);
            }
        }
    }

    let me = status.hosts.iter_mut().find(|it| it.name == status.host);
    for (service, standing) in me.into_iter().flat_map(|me| &mut me.services) {
        if let Some(why) = &mut standing.why {
            add_to_service(outputs, service, why);
        }
    }
}

fn add_to_service(outputs: &LocalOutputs, service: &str, reason: &mut String) {
    outputs.reveal(&job(service, check_index(reason)), reason);
}

/// If a service has several checks, a reason names the one that has failed as `check NUMBER: `.
fn check_index(reason: &str) -> usize {
    let number = reason.split("check ").skip(1).find_map(|rest| {
        let (number, _) = rest.split_once(": ")?;
        number.parse::<usize>().ok()
    });
    number.unwrap_or(1).saturating_sub(1)
}

/// The job of a real server has a port in its name only if the config gives the server its own.
fn add_to_server(
    outputs: &LocalOutputs,
    service: &str,
    (address, port): (&str, Option<u16>),
    reason: &mut String,
) {
    let with_port = match port {
        Some(port) if address.contains(':') => Some(format!("[{address}]:{port}")),
        Some(port) => Some(format!("{address}:{port}")),
        None => None,
    };
    for server in with_port.as_deref().into_iter().chain([address]) {
        outputs.reveal(&job(&format!("{service} {server}"), 0), reason);
    }
}

fn job(service: &str, index: usize) -> Source {
    Source::Job {
        service: service.into(),
        index,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_check_that_a_reason_names() {
        assert_eq!(check_index("standby (role check: exited with status 2)"), 0);
        assert_eq!(check_index("standby (role check: check 2: exited)"), 1);
    }
}
