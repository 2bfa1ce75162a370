//! Operator commands. This module decides which host executes a command, whether it is rejected,
//! and which core input it produces.

pub(crate) mod pending;

use std::fmt;

use onemac_config::{Protocol, Service, Track};
use onemac_core::node::{HostStatus, Input, Node};
use onemac_core::service::Ineligible;
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use crate::configs::Configs;
use crate::core_config::{self, find_host, unknown_host_message};
use crate::refusal::Refusal;

/// An operator command for one host. It is sent to peers, so only append variants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AdminCommand {
    /// Stop accepting new flows for one or all services.
    Drain {
        /// The service, or `None` for all services.
        service: Option<String>,
    },
    /// Resume serving the host's share of one or all services.
    Resume {
        /// The service, or `None` for all services.
        service: Option<String>,
    },
    /// Change the host's weight.
    Weight {
        /// Weight from 0 to 100.
        weight: u8,
    },
    /// Replace the config file with this text and reload it.
    Apply {
        /// The contents of the config file.
        #[serde(rename = "definition")]
        config: String,
        /// Whether to accept a config under which no host would serve.
        force: bool,
    },
    /// Restore and reload the previous config file if the current one contains this text.
    #[serde(rename = "takeback")]
    Rollback {
        /// The contents of the config file to roll back.
        #[serde(rename = "definition")]
        config: String,
    },
    /// Like `Drain`, but the drain also outlasts a reboot.
    #[serde(rename = "persistent_drain")]
    PersistentDrain {
        /// The service, or `None` for all services.
        service: Option<String>,
    },
    /// Let a host take over a service although it is barred as a second primary, or waits after a
    /// boot.
    #[serde(rename = "lift_bar")]
    LiftBar {
        /// The service.
        service: String,
    },
}

impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, service) = match self {
            AdminCommand::Drain { service } => ("drain", service),
            AdminCommand::PersistentDrain { service } => ("drain --persist", service),
            AdminCommand::Resume { service } => ("resume", service),
            AdminCommand::Weight { weight } => return write!(f, "weight {weight}"),
            AdminCommand::LiftBar { service } => return write!(f, "lift the bar on {service}"),
            AdminCommand::Apply { .. } => return f.write_str("apply a configuration"),
            AdminCommand::Rollback { .. } => return f.write_str("roll back a configuration"),
        };

        match service {
            Some(service) => write!(f, "{what} --service {service}"),
            None => f.write_str(what),
        }
    }
}

/// An edit to the config file, which is then reloaded as with `onemac reload --force`. The same
/// command may arrive twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Replace the file with this text unless it already matches, and keep the previous file as a
    /// backup.
    Replace(String),
    /// Restore the previous file if the current one contains this text.
    Rollback(String),
}

/// The effect of a command on this host.
pub(crate) enum Effect {
    /// An input for the core, and the reply to the operator.
    Core(Input, String),
    Edit(Edit),
    LiftBar {
        service: String,
        reply: String,
    },
}

/// Returns the host that should execute a command, or the reason why none can. `wanted` is the host
/// that the operator named.
pub(crate) fn target(
    configs: &Configs,
    node: &Node,
    wanted: Option<&str>,
    command: &AdminCommand,
) -> Result<String, Refusal> {
    let me = configs.me.name.as_str();
    let config = configs.active();
    let host = match wanted {
        None => me,
        // A removed host can still be sent a config that adds it back.
        Some(name) if configs.is_known_host(name) => name,
        Some(name) => match find_host(config, name) {
            Some(host) => &host.name,
            None => {
                let message = unknown_host_message(config, &format!("`{name}`"));
                return Err(Refusal::Usage(message));
            }
        },
    };
    check_service(configs, command).map_err(Refusal::Usage)?;

    if host != me && !node.is_peer_alive(host) {
        return Err(Refusal::Failed(format!(
            "cannot send the command to {host} because it is down or unreachable; other hosts are \
             serving its clients"
        )));
    }
    Ok(host.into())
}

fn check_service(configs: &Configs, command: &AdminCommand) -> Result<(), String> {
    match command {
        AdminCommand::Drain {
            service: Some(name),
        }
        | AdminCommand::PersistentDrain {
            service: Some(name),
        }
        | AdminCommand::Resume {
            service: Some(name),
        }
        | AdminCommand::LiftBar { service: name } => {
            core_config::check_service(configs.active(), name)
        }
        _ => Ok(()),
    }
}

/// Returns the effect of a command on this host, or the reason for rejecting it. `is_own` is true
/// if the command came from the local operator.
pub(crate) fn execute(
    configs: &mut Configs,
    node: &Node,
    now: Time,
    command: AdminCommand,
    is_own: bool,
) -> Result<Effect, String> {
    check_service(configs, &command)?;

    match command {
        AdminCommand::Drain { service } | AdminCommand::PersistentDrain { service } => {
            drain(configs, node, now, service)
        }
        AdminCommand::Resume { service } => resume(configs, node, service),
        AdminCommand::Weight { weight } => set_weight(configs, node, now, weight),
        AdminCommand::LiftBar { service } => {
            let reply = format!("{} may take over {service}", configs.me.name);
            Ok(Effect::LiftBar { service, reply })
        }
        AdminCommand::Apply { config, force } => {
            configs.admit_text(now, node, &config, force, is_own)?;
            Ok(Effect::Edit(Edit::Replace(config)))
        }
        AdminCommand::Rollback { config } => {
            if !is_own {
                configs.ensure_accepts_apply()?;
            }
            Ok(Effect::Edit(Edit::Rollback(config)))
        }
    }
}

fn drain(
    configs: &Configs,
    node: &Node,
    now: Time,
    service: Option<String>,
) -> Result<Effect, String> {
    let name = service.as_deref();
    let unserved = ensure_other_host_serves(configs, node, now, name)?;

    let me = &configs.me.name;
    let scope = name.unwrap_or("all services");
    let mut reply = format!("{me} is drained ({scope}) and accepts no new connections{unserved}");
    reply += &describe_linked_services(configs, name);
    reply += &describe_broken_sessions(configs, name);
    Ok(Effect::Core(Input::Drain { service }, reply))
}

fn resume(configs: &Configs, node: &Node, service: Option<String>) -> Result<Effect, String> {
    configs.ensure_member()?;

    let me = &configs.me.name;
    let scope = service.as_deref().unwrap_or("all services");
    let mut reply = format!("{me} is back in service ({scope})");
    if node.as_member().weight == 0 {
        reply += &format!(
            "; it still gets no clients because its weight is 0 (run `onemac weight {me} 1`)"
        );
    }
    Ok(Effect::Core(Input::Resume { service }, reply))
}

fn set_weight(configs: &Configs, node: &Node, now: Time, weight: u8) -> Result<Effect, String> {
    if weight > 100 {
        return Err(format!("the weight must be from 0 to 100, not {weight}"));
    }

    let mut reply = format!("{} now has weight {weight}", configs.me.name);
    if weight == 0 {
        reply += &ensure_other_host_serves(configs, node, now, None)?;
        reply += &describe_broken_sessions(configs, None);
    }
    Ok(Effect::Core(Input::Weight(weight), reply))
}

/// Describes the linked services that move off the host together with a drained service.
fn describe_linked_services(configs: &Configs, service: Option<&str>) -> String {
    let cluster = configs.start_params().cluster;
    let service = service.and_then(|name| cluster.service(name));
    let companions = service
        .into_iter()
        .flat_map(|service| cluster.linked_services(service));
    let names: Vec<&str> = companions
        .map(|companion| companion.name.as_str())
        .collect();

    if names.is_empty() {
        String::new()
    } else {
        format!("; this also moves {} to another host", names.join(", "))
    }
}

/// UDP ports of session-based protocols: QUIC, IPsec, OpenVPN and SIP.
const UDP_SESSION_PORTS: [u16; 5] = [443, 500, 1194, 4500, 5060];
/// TCP ports of protocols whose sessions open additional connections: FTP (with and without TLS)
/// and PostgreSQL.
const MULTI_CONNECTION_PORTS: [u16; 3] = [21, 990, 5432];

/// Describes the sessions that draining or setting weight 0 will break. Their state stays on this
/// host, while their datagrams or new connections go to another one.
fn describe_broken_sessions(configs: &Configs, drained: Option<&str>) -> String {
    let mut udp_services = Vec::new();
    let mut tcp_services = Vec::new();
    for service in &configs.active().services {
        let is_drained = drained.is_none_or(|name| name == service.name);
        if !is_drained || service.backends.is_some() {
            continue;
        }

        if service.track != Track::Sessions
            && lists_any_port(service, Protocol::Udp, &UDP_SESSION_PORTS)
        {
            udp_services.push(service.name.as_str());
        }
        if !service.cut_connections
            && lists_any_port(service, Protocol::Tcp, &MULTI_CONNECTION_PORTS)
        {
            tcp_services.push(service.name.as_str());
        }
    }

    let mut text = String::new();
    if !udp_services.is_empty() {
        let me = &configs.me.name;
        let names = udp_services.join(", ");
        text += &format!(
            "; UDP sessions ({names}) are kept only with `track: sessions`, so restart the server \
             on {me} to make its clients reconnect immediately"
        );
    }
    if !tcp_services.is_empty() {
        let names = tcp_services.join(", ");
        text += &format!(
            "; related connections of open sessions ({names}), such as passive FTP transfers or \
             query cancellations, now go to another host, so those clients must reconnect"
        );
    }
    text
}

fn lists_any_port(service: &Service, protocol: Protocol, ports: &[u16]) -> bool {
    service.protocols.contains(&protocol)
        && !service.matches_all_traffic()
        && ports
            .iter()
            .any(|port| service.ports.iter().any(|range| range.contains(*port)))
}

/// Returns an error if this is the last host that serves a service.
///
/// Draining all services is allowed even if the config assigns some of them only to this host. The
/// returned text lists those services, and those that have no healthy host to move to.
fn ensure_other_host_serves(
    configs: &Configs,
    node: &Node,
    now: Time,
    service: Option<&str>,
) -> Result<String, String> {
    let hosts = node.status(now).hosts;
    let drained = match service {
        Some(name) => vec![name.to_owned()],
        None => core_config::services(configs.active()),
    };

    let mut only_here = Vec::new();
    let mut unhealthy_elsewhere = Vec::new();
    for name in drained {
        let configured: Vec<&HostStatus> = hosts
            .iter()
            .filter(|host| is_configured_for(host, &name))
            .collect();
        let Some(local) = configured.iter().find(|host| host.name == configs.me.name) else {
            continue;
        };

        if service.is_none() && hosts.len() > 1 && configured.len() == 1 {
            only_here.push(name);
        } else if successor_health(local, &configured, &name)? == SuccessorHealth::Unhealthy {
            unhealthy_elsewhere.push(name);
        }
    }

    let mut remarks = String::new();
    if !only_here.is_empty() {
        let names = only_here.join(", ");
        remarks += &format!("; no other host is configured to serve {names}");
    }
    if !unhealthy_elsewhere.is_empty() {
        let names = unhealthy_elsewhere.join(", ");
        remarks += &format!(
            "; warning: no other host is healthy and ready to serve {names} (see `onemac status`)"
        );
    }
    Ok(remarks)
}

/// The health of the best host that could take a service over.
#[derive(PartialEq)]
enum SuccessorHealth {
    Healthy,
    Unhealthy,
}

/// Returns an error unless one of the `configured` hosts can take a service over from `local`.
fn successor_health(
    local: &HostStatus,
    configured: &[&HostStatus],
    service: &str,
) -> Result<SuccessorHealth, String> {
    let me = &local.name;
    let mut others = configured.to_vec();
    others.retain(|host| host.name != *me && accepts_clients(host, service));
    if others.is_empty() {
        return Err(format!(
            "{me} is the last one serving {service}, and no other host could take over; start or \
             resume another host first, and make sure that its weight is above 0"
        ));
    }

    if others.iter().any(|host| is_healthy(host, service)) {
        return Ok(SuccessorHealth::Healthy);
    }

    // If no host is healthy, all hosts serve.
    if is_healthy(local, service) {
        let others: Vec<&str> = others.iter().map(|host| host.name.as_str()).collect();
        return Err(format!(
            "no other host can serve {service}: VIP traffic does not reach {others}, or the \
             service is unhealthy there; fix that first (see `onemac status`)",
            others = others.join(", ")
        ));
    }
    Ok(SuccessorHealth::Unhealthy)
}

fn is_configured_for(host: &HostStatus, service: &str) -> bool {
    match host.ineligible.get(service) {
        Some(Ineligible::NotListed | Ineligible::Off) => false,
        // A weight of 0 excludes a host if it comes from the config, but not if an operator set it.
        Some(Ineligible::NoWeight) => host.report.weight == 0,
        _ => true,
    }
}

fn accepts_clients(host: &HostStatus, service: &str) -> bool {
    let report = &host.report;
    host.alive
        && report.weight > 0
        && report.state.is_serving()
        && !report.drained.contains(service)
}

fn is_healthy(host: &HostStatus, service: &str) -> bool {
    !host.report.no_delivery && !host.report.health_failures.contains_key(service)
}
