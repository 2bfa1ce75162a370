//! Validates and applies operator commands for real servers.

use std::net::{Ipv4Addr, Ipv6Addr};

use onemac_config::{Backends, Method, Quorum, ServerAddress, Service};
use onemac_core::delivery::IpVersion;
use onemac_decisions::refusal::Refusal;
use serde::{Deserialize, Serialize};

use super::changes::{Change, Changes, Drain, parse};
use super::names;
use super::pool::{self, Server};
use super::status::Servers;

/// The change to apply to a real server.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BackendCommand {
    /// Sets the server's weight.
    Weight(u16),
    /// Sets the weight to 0.
    Drain,
    /// Sets the weight to 0, and moves the server's UDP and persistent clients to other servers.
    DrainAndMove,
    /// Restores the weight that the server had before it was drained.
    Resume,
    /// Adds a server with this weight.
    Add(u16),
    /// Removes the server, which keeps its existing connections.
    Remove,
    /// Undoes the runtime changes to all servers of a service. The request does not name a server.
    Reset,
}

impl Changes {
    /// Records an operator command as a change by this host, `me`, which applies to all hosts.
    /// Returns a message describing what was done, or the reason for rejecting the command.
    /// `reported` holds the servers' health as seen by this host.
    pub fn apply_command(
        &mut self,
        me: &str,
        service: &Service,
        reported: &Servers,
        server: &str,
        command: BackendCommand,
    ) -> Result<String, Refusal> {
        let name = &service.name;
        let Some(backends) = &service.backends else {
            return Err(Refusal::Usage(format!(
                "service {name} has no real servers; the cluster hosts serve it directly"
            )));
        };
        if command == BackendCommand::Reset {
            return Ok(with_full_table_warning(self.reset(me, service), reported));
        }

        let (address, port) = parse(server).ok_or_else(|| {
            Refusal::Usage(format!(
                "`{server}` is not a valid server; specify an address, an address with a port, or \
                 `local`"
            ))
        })?;

        let service_port = service.ports.first().map(|range| range.first);
        let mut servers = self.servers(service);
        for server in &mut servers {
            server.healthy = !reported.is_unhealthy(server, service_port);
        }

        let existing = find_server(&servers, address, port, service_port);
        let port = existing.map_or(port, |server| server.port);
        let server = pool::format_server(address, port);
        let label = names::label(
            existing.and_then(|existing| names::name_of(service, existing)),
            &server,
        );

        let change = match (command, existing) {
            // Handled above.
            (BackendCommand::Reset, _) => return Ok(String::new()),
            (BackendCommand::Add(_), Some(_)) => {
                return Err(Refusal::Usage(format!(
                    "{server} is already a real server of {name}; use `onemac backend weight` to \
                     change its weight"
                )));
            }
            (BackendCommand::Add(weight), None) => {
                ensure_addable(backends, address, port).map_err(Refusal::Usage)?;
                Change::Weight(weight)
            }
            (_, None) => return Err(unknown_server(name, &server, &servers)),
            (BackendCommand::Weight(weight), Some(_)) => Change::Weight(weight),
            (BackendCommand::Drain | BackendCommand::DrainAndMove, Some(_)) => Change::Weight(0),
            (BackendCommand::Resume, Some(existing)) if existing.weight > 0 => {
                return Ok(format!(
                    "{label} is not drained in {name}; its weight is {}",
                    existing.weight
                ));
            }
            (BackendCommand::Resume, Some(existing)) => self.change_to_resume(service, existing)?,
            (BackendCommand::Remove, Some(_)) => Change::Removed,
        };

        if let Some(existing) = existing
            && matches!(change, Change::Weight(0) | Change::Removed)
        {
            ensure_removable(service, backends, &servers, existing)?;
            ensure_connections_survive(name, reported, existing)?;
        }

        let drain = match existing {
            Some(existing) if change == Change::Weight(0) => Some(Drain {
                previous_weight: self.undrained_weight(service, existing),
                moves_clients: existing.moves_clients || command == BackendCommand::DrainAndMove,
            }),
            _ => None,
        };
        self.set(me, service, server, change, drain)?;

        let reply = confirmation(command, change, name, &label);
        Ok(with_full_table_warning(reply, reported))
    }

    fn change_to_resume(&self, service: &Service, server: &Server) -> Result<Change, Refusal> {
        match self.undrained_weight(service, server) {
            0 => Err(Refusal::Failed(format!(
                "{} has no earlier weight in {} to restore; set one with `onemac backend weight`",
                server.text(),
                service.name
            ))),
            weight => Ok(Change::Weight(weight)),
        }
    }
}

/// Finds the server that an operator has named, unless it has been removed.
fn find_server(
    servers: &[Server],
    address: ServerAddress,
    port: Option<u16>,
    service_port: Option<u16>,
) -> Option<&Server> {
    let mut listed = servers.iter().filter(|server| !server.removed);
    let exact = listed.clone().find(|server| server.is_at(address, port));

    // `onemac backend list` shows the service's port for a server that has no port of its own, so
    // accept both forms.
    exact.or_else(|| {
        listed.find(|server| {
            server.address == address && server.port.or(service_port) == port.or(service_port)
        })
    })
}

fn unknown_server(service: &str, server: &str, servers: &[Server]) -> Refusal {
    let listed = servers.iter().filter(|server| !server.removed);
    let names: Vec<String> = listed.map(Server::text).collect();
    Refusal::Usage(format!(
        "service {service} has no real server {server}; its servers are {}",
        names.join(", ")
    ))
}

/// Describes what a command has done.
fn confirmation(command: BackendCommand, change: Change, service: &str, server: &str) -> String {
    if let BackendCommand::Add(weight) = command {
        return format!("added {server} to {service} with weight {weight}");
    }

    match change {
        Change::Weight(weight) if command == BackendCommand::Resume => {
            format!("resumed {server} in {service} with weight {weight}")
        }
        Change::Weight(0) if command == BackendCommand::DrainAndMove => format!(
            "drained {server} in {service}: it keeps its TCP connections, and all other clients \
             move to other servers"
        ),
        Change::Weight(0) => format!(
            "drained {server} in {service}: it gets no new connections and keeps its existing ones"
        ),
        Change::Weight(weight) => format!("set the weight of {server} in {service} to {weight}"),
        Change::Removed => format!(
            "removed {server} from {service}; its existing connections are kept until they close"
        ),
    }
}

/// Rejects draining or removing a server that has clients while the connection table is full. Its
/// connections that did not fit would be sent to other servers, which would reset them.
fn ensure_connections_survive(
    service: &str,
    reported: &Servers,
    server: &Server,
) -> Result<(), Refusal> {
    if !(reported.table_full && server.healthy && server.weight > 0) {
        return Ok(());
    }

    Err(Refusal::Failed(format!(
        "this director's connection table is full, so taking {} out of {service} would break its \
         connections that did not fit; nothing was changed. Wait until the load drops or add a \
         director. To accept the loss, change the server in the config file instead",
        server.text()
    )))
}

fn with_full_table_warning(message: String, reported: &Servers) -> String {
    if !reported.table_full {
        return message;
    }

    format!(
        "{message}\nwarning: this director's connection table is full, so some connections that \
         did not fit may break"
    )
}

/// Rejects draining or removing a server unless another server, other than the sorry server, can
/// take its clients. If there is a sorry server, also rejects a change that would lose the quorum.
fn ensure_removable(
    service: &Service,
    backends: &Backends,
    servers: &[Server],
    target: &Server,
) -> Result<(), Refusal> {
    let server = target.text();
    let mut others = servers.to_vec();
    others.retain(|other| other != target && !other.removed && other.weight > 0);

    let substitutes = substitutes_per_version(service, backends.method, target, &others);
    let service = &service.name;
    if others.is_empty() || (target.weight > 0 && substitutes.iter().any(Vec::is_empty)) {
        return Err(Refusal::Failed(format!(
            "{server} is the last server of {service} that accepts new connections; add another \
             server or give one a non-zero weight first"
        )));
    }

    // The remaining checks only concern a server that gets clients.
    if !target.healthy || target.weight == 0 {
        return Ok(());
    }

    for group in substitutes {
        if group.iter().all(|other| !other.healthy) {
            let unhealthy: Vec<String> = group.into_iter().map(Server::text).collect();
            return Err(Refusal::Failed(format!(
                "{server} is the last healthy server of {service} (the health check is failing on \
                 {}); fix that or add another server first",
                unhealthy.join(", ")
            )));
        }
    }

    // Below the quorum, the sorry server would also take the clients of the remaining servers.
    if backends.sorry.is_some()
        && pool::has_quorum(backends, servers)
        && !pool::has_quorum(backends, &others)
    {
        return Err(quorum_refusal(service, &server, backends.quorum, &others));
    }
    Ok(())
}

/// Returns, for each IP version that `target` serves, those of `others` that serve it too. An IPv4
/// client cannot be forwarded to an IPv6-only server, except through a tunnel.
fn substitutes_per_version<'a>(
    service: &Service,
    method: Method,
    target: &Server,
    others: &'a [Server],
) -> Vec<Vec<&'a Server>> {
    IpVersion::BOTH
        .into_iter()
        .filter(|&version| has_vip(service, version))
        .filter(|&version| pool::serves(method, target.address, version))
        .map(|version| pool::serving(method, others, version).collect())
        .collect()
}

fn has_vip(service: &Service, version: IpVersion) -> bool {
    // The cluster's VIPs are not known here, so assume that it has both IP versions.
    let cluster_vips = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let vips = service.vips_among(&cluster_vips);

    let is_ipv4 = version == IpVersion::V4;
    vips.iter().any(|vip| vip.is_ipv4() == is_ipv4)
}

fn quorum_refusal(service: &str, server: &str, quorum: Quorum, others: &[Server]) -> Refusal {
    let setting = match quorum {
        Quorum::Servers(least) => least.to_string(),
        Quorum::Weight { weight, .. } => format!("{{ weight: {weight} }}"),
    };

    let healthy = others.iter().filter(|other| other.healthy);
    let remainder = match quorum {
        Quorum::Servers(_) => format!("{} would remain", healthy.count()),
        Quorum::Weight { .. } => {
            let sum: u32 = healthy.map(|other| u32::from(other.weight)).sum();
            format!("a total weight of {sum} would remain")
        }
    };

    Refusal::Failed(format!(
        "without {server}, {service} would fall below its `quorum: {setting}` ({remainder}) and \
         all new connections would go to the sorry server; fix or add another server first, or \
         lower the quorum"
    ))
}

fn ensure_addable(
    backends: &Backends,
    address: ServerAddress,
    port: Option<u16>,
) -> Result<(), String> {
    if port.is_some() && backends.method != Method::Nat {
        return Err(format!(
            "a real server can have its own port only with method nat, not with {}",
            backends.method
        ));
    }

    let Some(ip) = pool::ip(address) else {
        return Ok(());
    };
    if ip.is_loopback() || ip.is_unspecified() || ip.is_multicast() {
        return Err(format!(
            "{ip} is not a valid real server address; use `local` for the directors themselves"
        ));
    }

    let configured: Vec<_> = backends
        .servers
        .iter()
        .filter_map(|server| pool::ip(server.address))
        .collect();
    let has_same_version = configured
        .iter()
        .any(|other| other.is_ipv4() == ip.is_ipv4());
    if !configured.is_empty() && !has_same_version {
        return Err(format!(
            "{ip} is of a different IP version from all configured real servers"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use onemac_core::unhealthy::Unhealthy;

    use super::super::changes::tests::{service, weights};
    use super::*;
    use crate::status::Backend;

    #[test]
    fn accepts_server_name_as_listed() {
        let (web, mut changes) = (service(5), Changes::default());
        changes
            .run_command("a", &web, "10.0.0.2:80", BackendCommand::Weight(7))
            .unwrap();
        assert_eq!(weights(&changes, &web)[1], ("10.0.0.2".to_owned(), 7));
        assert!(
            changes
                .run_command("a", &web, "10.0.0.1:80", BackendCommand::Weight(7))
                .is_err(),
            "it has the port 8080"
        );
    }

    #[test]
    fn rejects_drain_that_would_activate_sorry_server() {
        let mut web = service(5);
        let mut changes = Changes::default();
        let backends = web.backends.as_mut().unwrap();
        (backends.quorum, backends.sorry) = (
            Quorum::Servers(2),
            Some(onemac_config::SorryServer {
                address: ServerAddress::Local,
                port: None,
            }),
        );
        for command in [
            BackendCommand::Drain,
            BackendCommand::Weight(0),
            BackendCommand::Remove,
        ] {
            let why = changes
                .run_command("a", &web, "10.0.0.2", command)
                .unwrap_err()
                .to_string();
            assert!(
                why.contains("quorum: 2") && why.contains("1 would remain"),
                "{why}"
            );
        }
        changes
            .run_command("a", &web, "10.0.0.3", BackendCommand::Add(1))
            .unwrap();
        changes
            .run_command("a", &web, "10.0.0.2", BackendCommand::Drain)
            .unwrap();
    }

    /// An unhealthy server cannot take over clients, but one that has not been checked yet can.
    #[test]
    fn rejects_draining_last_healthy_server() {
        let (web, changes) = (service(5), Changes::default());
        let drain = |server: &str, why: Option<&str>| {
            let unhealthy = Backend {
                address: "10.0.0.2".into(),
                port: Some(80),
                weight: 1,
                healthy: why.is_none(),
                why: why.map(str::to_owned),
                ..Backend::default()
            };
            let reported = Servers {
                listed: vec![unhealthy],
                ..Servers::default()
            };
            changes
                .clone()
                .apply_command("a", &web, &reported, server, BackendCommand::Drain)
        };
        let why = drain("10.0.0.1:8080", Some("no answer"))
            .unwrap_err()
            .to_string();
        assert!(
            why.contains("10.0.0.1:8080") && why.contains("failing on 10.0.0.2"),
            "{why}"
        );
        assert!(
            drain("10.0.0.1:8080", Some(&Unhealthy::Pending.encode())).is_ok()
                && drain("10.0.0.1:8080", None).is_ok()
        );
        assert!(
            drain("10.0.0.2", Some("no answer")).is_ok(),
            "it has no clients"
        );
    }

    #[test]
    fn full_table_prevents_drains_and_warns_of_other_changes() {
        let reported = Servers {
            table_full: true,
            ..Servers::default()
        };
        let run = |command| {
            Changes::default().apply_command("a", &service(5), &reported, "10.0.0.2", command)
        };
        for command in [
            BackendCommand::Drain,
            BackendCommand::Weight(0),
            BackendCommand::Remove,
        ] {
            assert!(
                matches!(run(command), Err(Refusal::Failed(why)) if why.contains("table is full"))
            );
        }
        assert!(
            run(BackendCommand::Weight(2))
                .unwrap()
                .contains("\nwarning: ")
        );
    }

    #[test]
    fn rejects_invalid_or_unsafe_commands() {
        let (web, mut changes) = (service(5), Changes::default());
        changes
            .run_command("a", &web, "10.0.0.2", BackendCommand::Drain)
            .unwrap();
        // Exit code 1 means that the current state forbids the command, and 2 means that it is
        // invalid.
        for (server, command, code) in [
            ("10.0.0.2:80", BackendCommand::Add(1), 2),
            ("10.0.0.1:8080", BackendCommand::Drain, 1),
            ("10.0.0.1:8080", BackendCommand::Remove, 1),
            ("10.0.0.1", BackendCommand::Weight(1), 2),
            ("10.0.0.2", BackendCommand::Add(1), 2),
            ("2001:db8::1", BackendCommand::Add(1), 2),
            ("127.0.0.1", BackendCommand::Add(1), 2),
            ("example.org", BackendCommand::Weight(1), 2),
        ] {
            let before = changes.clone();
            let refused = changes
                .run_command("a", &web, server, command)
                .map_err(|refusal| match refusal {
                    Refusal::Failed(_) | Refusal::Unconfirmed(_) => 1,
                    Refusal::Usage(_) => 2,
                });
            assert_eq!(refused.err(), Some(code), "{server} {command:?}");
            assert_eq!(changes, before);
        }
    }
}
