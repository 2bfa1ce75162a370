//! Decides the results of `onemac status --check` and `--nagios`.

use serde::{Deserialize, Serialize};

use super::messages::{CheckState, Service, ServiceEligibility, State, Status};
use crate::observe::plugin::PluginOutput;
use crate::util::error::Result;
use crate::util::names::join_abbreviated;

/// Longest membership disagreement that a single host failing or starting can cause, in multiples
/// of the expiry time.
const MAX_DISAGREEMENT_EXPIRIES: u64 = 2;

/// Whether the results may quote the errors of health checks, which can contain command lines and
/// their output.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Errors {
    Shown,
    Hidden,
}

/// The results for the host as a whole and for each service.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckResults {
    any: CheckResult,
    services: Vec<(String, CheckResult)>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct CheckResult {
    pub is_serving: bool,
    /// What this host is serving, or why it is not.
    pub line: String,
    /// The verdict on the whole cluster.
    pub plugin: PluginOutput,
}

impl CheckResult {
    fn new(status: &Status, service: Option<&str>, errors: Errors, plugin: PluginOutput) -> Self {
        let verdict = verdict(status, service, errors);
        CheckResult {
            is_serving: verdict.is_ok(),
            line: verdict.unwrap_or_else(|line| line),
            plugin,
        }
    }
}

impl CheckResults {
    pub fn new(status: &Status, errors: Errors) -> Self {
        let mut services = Vec::new();
        for (service, plugin) in status.services.iter().zip(PluginOutput::by_service(status)) {
            let result = CheckResult::new(status, Some(&service.name), errors, plugin);
            services.push((service.name.clone(), result));
        }

        let any = CheckResult::new(status, None, errors, PluginOutput::of(status));
        CheckResults { any, services }
    }

    /// Returns the result for a service, or for any service if `None`.
    pub fn get(&self, service: Option<&str>) -> Result<&CheckResult> {
        let Some(service_name) = service else {
            return Ok(&self.any);
        };
        if let Some((_, result)) = self.services.iter().find(|(name, _)| name == service_name) {
            return Ok(result);
        }

        let known: Vec<&str> = self
            .services
            .iter()
            .map(|(name, _)| name.as_str())
            .collect();
        Err(usage!(
            "unknown service `{service_name}`; the services are {}",
            known.join(", ")
        ))
    }
}

/// Returns a one-line summary of what this host is serving, or the reason why it is not serving.
/// Without a `service_name`, all services are considered, and serving one of them is enough.
/// It is also an error if a served service has too few healthy real servers.
fn verdict(
    status: &Status,
    service_name: Option<&str>,
    errors: Errors,
) -> std::result::Result<String, String> {
    let host = &status.host;
    let what = service_name.unwrap_or("anything");
    ensure_active_member(status, what)?;

    let mut selected = status
        .services
        .iter()
        .filter(|service| service_name.is_none_or(|name| service.name == name));
    let served: Vec<&Service> = selected
        .clone()
        .filter(|service| service.owned > 0)
        .collect();
    if served.is_empty() {
        let me = status.hosts.iter().find(|entry| entry.name == *host);
        let why =
            selected.find_map(|service| why_not_serving(me?.services.get(&service.name)?, errors));
        let why = why.map(|why| format!(": {why}")).unwrap_or_default();
        return Err(format!("{host} does not serve {what}{why}"));
    }

    let mut shares = Vec::new();
    for service in served {
        let name = &service.name;
        if let Some(fallback) = &service.last_resort {
            return Err(format!(
                "{host} serves {name}, but too few of its real servers are healthy: new \
                 connections go to {fallback}"
            ));
        }
        shares.push(format!("{name} {} of {}", service.owned, status.slices));
    }
    Ok(format!(
        "{host} serves {} slices",
        join_abbreviated(&shares)
    ))
}

/// Returns an error unless this host has joined, holds a lease and agrees with the others. `what`
/// names the service in the message.
fn ensure_active_member(status: &Status, what: &str) -> std::result::Result<(), String> {
    let host = &status.host;
    if status.state != State::Serving && status.state != State::Draining {
        return Err(format!(
            "{host} does not serve {what}: it is {}",
            status.state
        ));
    }

    if status.lease_ms == 0 {
        return Err(format!(
            "{host} does not serve {what}: its lease has expired"
        ));
    }

    if status.view.disagreed_ms > MAX_DISAGREEMENT_EXPIRIES * status.expiry_ms {
        return Err(format!(
            "{host} has not agreed with the other hosts on the membership for {} ms",
            status.view.disagreed_ms
        ));
    }
    Ok(())
}

fn why_not_serving(standing: &ServiceEligibility, errors: Errors) -> Option<&str> {
    match (errors, standing.check) {
        (Errors::Hidden, CheckState::Failing) => {
            Some("unhealthy (`onemac status` shows the error to root)")
        }
        (Errors::Hidden, CheckState::NotPrimary) => Some("standby (its role check does not pass)"),
        (Errors::Hidden, CheckState::NoEndpoint) => Some("no local endpoint"),
        _ => standing.why.as_deref(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(status: &Status, service: Option<&str>) -> std::result::Result<String, String> {
        super::verdict(status, service, Errors::Shown)
    }

    #[test]
    fn hidden_errors_do_not_appear_in_any_result() {
        for check in [
            CheckState::Failing,
            CheckState::NotPrimary,
            CheckState::NoEndpoint,
        ] {
            let mut status = status("/services/1/owned=0");
            status.hosts[0]
                .services
                .values_mut()
                .for_each(|standing| standing.check = check);
            let json = |errors| serde_json::to_string(&CheckResults::new(&status, errors)).unwrap();
            assert!(
                json(Errors::Shown).contains("SERVFAIL")
                    && !json(Errors::Hidden).contains("SERVFAIL")
            );
        }
    }

    fn status(change: &str) -> Status {
        let mut status = serde_json::json!({
            "cluster": "c", "host": "a", "state": "serving", "view": {"id": "1", "agreed": true, "disagreed_ms": 0},
            "lease_ms": 500, "expiry_ms": 870, "problems": [], "incarnation": 1, "run": 1, "definition": "d",
            "staged": null, "moving": [], "slices": 1024, "mac": "", "vips": [],
            "hosts": [{"name": "a", "state": "serving", "alive": true, "weight": 1, "heard_ms": 0, "slices": {},
                "services": {"dns": {"eligible": true, "healthy": false, "why": "unhealthy: SERVFAIL",
                    "check": "failing", "moving": 0}}}],
            "services": [
                {"name": "dns", "owned": 0, "moving": 0, "healthy": false},
                {"name": "web", "owned": 512, "moving": 0, "healthy": true}],
        });
        for (path, value) in change
            .split_whitespace()
            .filter_map(|part| part.split_once('='))
        {
            *status.pointer_mut(path).unwrap() = serde_json::from_str(value).unwrap();
        }
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn check_requires_owned_slices_and_agreement() {
        assert_eq!(
            verdict(&status(""), None),
            Ok("a serves web 512 of 1024 slices".into())
        );
        assert_eq!(
            verdict(&status(""), Some("web")),
            Ok("a serves web 512 of 1024 slices".into())
        );
        assert_eq!(
            verdict(&status(""), Some("dns")),
            Err("a does not serve dns: unhealthy: SERVFAIL".into())
        );
        // A host failure causes a brief disagreement, which must not fail the check.
        assert!(verdict(&status("/view/agreed=false /view/disagreed_ms=1740"), None).is_ok());
        assert!(verdict(&status("/view/agreed=false /view/disagreed_ms=1741"), None).is_err());
        let mut failed = status("");
        failed.services[1].last_resort = Some("the sorry server 192.0.2.99".into());
        assert!(
            verdict(&failed, Some("web"))
                .unwrap_err()
                .contains("the sorry server 192.0.2.99")
        );
        for change in [
            "/lease_ms=0",
            "/state=\"joining\"",
            "/state=\"leaving\"",
            "/services/1/owned=0",
        ] {
            assert!(verdict(&status(change), None).is_err(), "{change}");
        }
    }
}
