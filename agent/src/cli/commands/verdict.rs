//! `onemac status --check`: reports whether this host is serving, as one line of output and an exit code.

use std::path::Path;

use super::inspect::{check_service_exists, query};
use crate::control::messages::{Service, Status};
use crate::util::error::{Failure, Result};
use crate::util::names::join_abbreviated;

/// Longest membership disagreement that a single host failing or starting can cause, in multiples of the expiry time.
const MAX_DISAGREEMENT_EXPIRIES: u64 = 2;

/// Prints whether this host is serving `service` (or any service, if `None`), and returns an error if it is not.
pub fn check(run_dir: &Path, service: Option<&str>) -> Result<()> {
    // Monitoring systems read standard output, so print errors there too.
    let status: Status = query(run_dir, "/status").inspect_err(|why| println!("{why}"))?;
    check_service_exists(&status, service)?;
    let (line, code) = match verdict(&status, service) {
        Ok(line) => (line, Ok(())),
        Err(line) => (line, Err(Failure::AlreadyReported)),
    };
    println!("{line}");
    code
}

/// Returns a one-line summary of what this host is serving, or the reason why it is not serving.
fn verdict(status: &Status, service: Option<&str>) -> std::result::Result<String, String> {
    let host = &status.host;
    let asked = || status.services.iter().filter(|s| service.is_none_or(|name| s.name == name));
    let served: Vec<&Service> = asked().filter(|s| s.owned > 0).collect();
    let what = service.unwrap_or("anything");
    match status {
        s if s.state != "serving" && s.state != "draining" => {
            Err(format!("{host} does not serve {what}: it is {}", s.state))
        }
        s if s.lease_ms == 0 => Err(format!("{host} does not serve {what}: its lease has expired")),
        s if s.view.disagreed_ms > MAX_DISAGREEMENT_EXPIRIES * s.expiry_ms => Err(format!(
            "{host} has not agreed with the other hosts on the membership for {} ms",
            s.view.disagreed_ms
        )),
        s if served.is_empty() => {
            let me = s.hosts.iter().find(|h| h.name == *host);
            let why = asked().find_map(|s| me?.services.get(&s.name)?.why.clone());
            let why = why.map(|why| format!(": {why}")).unwrap_or_default();
            Err(format!("{host} does not serve {what}{why}"))
        }
        _ if let Some((service, who)) = served.iter().find_map(|s| Some((s, s.last_resort.as_ref()?))) => {
            let name = &service.name;
            Err(format!(
                "{host} serves {name}, but too few of its real servers are healthy: new connections go to {who}"
            ))
        }
        s => {
            let share = |service: &&Service| format!("{} {} of {}", service.name, service.owned, s.slices);
            Ok(format!(
                "{host} serves {} slices",
                join_abbreviated(&served.iter().map(share).collect::<Vec<_>>())
            ))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status(change: &str) -> Status {
        let mut status = serde_json::json!({
            "cluster": "c", "host": "a", "state": "serving", "view": {"id": "1", "agreed": true, "disagreed_ms": 0},
            "lease_ms": 500, "expiry_ms": 870, "problems": [], "incarnation": 1, "run": 1, "definition": "d",
            "staged": null, "moving": [], "slices": 1024, "mac": "", "vips": [],
            "hosts": [{"name": "a", "state": "serving", "alive": true, "weight": 1, "heard_ms": 0, "slices": {},
                "services": {"dns": {"eligible": true, "healthy": false, "why": "unhealthy: SERVFAIL"}}}],
            "services": [
                {"name": "dns", "owned": 0, "moving": 0, "healthy": false},
                {"name": "web", "owned": 512, "moving": 0, "healthy": true}],
        });
        for (path, value) in change.split_whitespace().filter_map(|part| part.split_once('=')) {
            *status.pointer_mut(path).unwrap() = serde_json::from_str(value).unwrap();
        }
        serde_json::from_value(status).unwrap()
    }

    #[test]
    fn check_requires_owned_slices_and_agreement() {
        assert_eq!(verdict(&status(""), None), Ok("a serves web 512 of 1024 slices".into()));
        assert_eq!(verdict(&status(""), Some("web")), Ok("a serves web 512 of 1024 slices".into()));
        assert_eq!(
            verdict(&status(""), Some("dns")),
            Err("a does not serve dns: unhealthy: SERVFAIL".into())
        );
        // A host failure causes a brief disagreement, which must not fail the check.
        assert!(verdict(&status("/view/agreed=false /view/disagreed_ms=1740"), None).is_ok());
        assert!(verdict(&status("/view/agreed=false /view/disagreed_ms=1741"), None).is_err());
        let mut failed = status("");
        failed.services[1].last_resort = Some("the sorry server 192.0.2.99".into());
        assert!(verdict(&failed, Some("web")).unwrap_err().contains("the sorry server 192.0.2.99"));
        for change in ["/lease_ms=0", "/state=\"joining\"", "/state=\"leaving\"", "/services/1/owned=0"] {
            assert!(verdict(&status(change), None).is_err(), "{change}");
        }
    }
}
