//! The host and the service that `onemac drain` and `onemac resume` apply to.

use std::path::Path;

use clap::Args;

use super::inspect;
use crate::util::error::Result;
use crate::util::names::join_with_and;

/// Selects a host and a service.
#[derive(Args, Debug)]
pub struct ScopeArgs {
    /// A host or a service, as a short form of --host or --service.
    #[arg(value_name = "NAME")]
    host_or_service: Option<String>,
    /// The host; defaults to this one.
    #[arg(long, value_name = "NAME")]
    host: Option<String>,
    /// The service; defaults to all.
    #[arg(long, value_name = "NAME")]
    service: Option<String>,
}

#[derive(Debug)]
pub(super) struct Scope {
    /// `None` for this host.
    pub host: Option<String>,
    /// `None` for all services.
    pub service: Option<String>,
}

impl ScopeArgs {
    /// Asks the agent what a bare name refers to, if there is one.
    pub(super) fn resolve(self, run_dir: &Path) -> Result<Scope> {
        let scope = Scope {
            host: self.host,
            service: self.service,
        };
        let Some(name) = self.host_or_service else {
            return Ok(scope);
        };

        let status = inspect::status(run_dir)?;
        let hosts: Vec<&str> = status.hosts.iter().map(|host| &*host.name).collect();
        let services: Vec<&str> = status
            .services
            .iter()
            .map(|service| &*service.name)
            .collect();
        scope.with_name(name, &hosts, &services)
    }
}

impl Scope {
    fn with_name(self, name: String, hosts: &[&str], services: &[&str]) -> Result<Self> {
        let is_host = hosts.iter().any(|host| host.eq_ignore_ascii_case(&name));
        let is_service = services.contains(&name.as_str());
        if !is_host && !is_service {
            return Err(usage!(
                "`{name}` is neither a host ({}) nor a service ({}); for a real server, use \
                 `onemac backend`",
                join_with_and(hosts),
                join_with_and(services)
            ));
        }

        let fits_host = is_host && self.host.is_none();
        let fits_service = is_service && self.service.is_none();
        match (fits_host, fits_service) {
            (true, false) => Ok(Scope {
                host: Some(name),
                ..self
            }),
            (false, true) => Ok(Scope {
                service: Some(name),
                ..self
            }),
            (true, true) => Err(usage!(
                "`{name}` is both a host and a service; use `--host {name}` or `--service {name}`"
            )),
            (false, false) => Err(usage!(
                "give at most one host and one service, and run the command again for `{name}`"
            )),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolve(name: &str, host: Option<&str>) -> String {
        let scope = Scope {
            host: host.map(Into::into),
            service: None,
        };
        match scope.with_name(name.into(), &["web2", "mail"], &["web", "mail"]) {
            Ok(scope) => [scope.host, scope.service]
                .map(Option::unwrap_or_default)
                .join("/"),
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn bare_name_selects_a_host_or_a_service() {
        assert_eq!(resolve("web2", None), "web2/");
        assert_eq!(resolve("web", None), "/web");
        assert_eq!(resolve("mail", Some("web2")), "web2/mail");
    }

    #[test]
    fn unclear_name_is_refused() {
        assert!(resolve("mail", None).contains("both a host and a service"));
        assert!(resolve("web3", None).contains("neither a host (web2 and mail)"));
        assert!(resolve("web2", Some("mail")).contains("at most one host"));
    }
}
