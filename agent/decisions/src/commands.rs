//! Operator commands. This module decides which host executes a command, whether it is rejected,
//! and which core input it produces.

pub(crate) mod pending;

use std::fmt;

use onemac_config::{Protocol, Service, Track};
use onemac_core::compat::Capability;
use onemac_core::node::{HostStatus, Input, Node};
use onemac_core::service::Ineligible;
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use crate::configs::Configs;
use crate::core_config::{self, find_host, unknown_host_message};
use crate::refusal::Refusal;

/// An operator command for one host.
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
    // Hosts with protocol version 7 do not support the variants below.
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
    // Hosts with protocol version 9 or older do not support the variants below.
    /// Like `Drain`, but the drain also outlasts a reboot.
    #[serde(rename = "persistent_drain")]
    PersistentDrain {
        /// The service, or `None` for all services.
        service: Option<String>,
    },
}

impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, service) = match self {
            AdminCommand::Drain { service } => ("drain", service),
            AdminCommand::PersistentDrain { service } => ("drain --persist", service),
            AdminCommand::Resume { service } => ("resume", service),
            AdminCommand::Weight { weight } => return write!(f, "weight {weight}"),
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
}

/// Returns the host that should execute a command, or the reason why none can. `wanted` is the host
/// that the operator named.
pub(crate) fn target(
    configs: &Configs,
    node: &Node,
    wanted: Option<&str>,
    command: &AdminCommand,
) -> Result<String, Refusal> {
    let (me, config) = (configs.me.name.as_str(), configs.active());
    let unknown = |name| Refusal::Usage(unknown_host_message(config, &format!("`{name}`")));
    let host = match wanted {
        None => me,
        // A removed host can still be sent a config that adds it back.
        Some(name) if configs.is_known_host(name) => name,
        Some(name) => &find_host(config, name).ok_or_else(|| unknown(name))?.name,
    };
    check_service(configs, command).map_err(Refusal::Usage)?;
    if host != me && !node.is_peer_alive(host) {
        return Err(Refusal::Failed(format!(
            "cannot send the command to {host} because it is down or unreachable; other hosts are \
             serving its clients"
        )));
    }
    let is_persistent = matches!(command, AdminCommand::PersistentDrain { .. });
    if is_persistent && host != me && !node.supports(host, Capability::PersistentDrain) {
        return Err(Refusal::Failed(format!(
            "{host} runs an older release, which cannot keep a drain across a reboot, so it was \
             not drained; upgrade it first, or drain it without --persist"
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
        } => core_config::check_service(configs.active(), name),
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
    let me = configs.me.name.clone();
    let of = |service: &Option<String>| service.clone().unwrap_or_else(|| "all services".into());
    Ok(match command {
        AdminCommand::Drain { service } | AdminCommand::PersistentDrain { service } => {
            let name = service.as_deref();
            let unserved = ensure_other_host_serves(configs, node, now, name)?;
            let along =
                describe_linked_services(configs, name) + &describe_broken_sessions(configs, name);
            let reply = format!(
                "{me} is drained ({}) and accepts no new connections{unserved}{along}",
                of(&service)
            );
            Effect::Core(Input::Drain { service }, reply)
        }
        AdminCommand::Resume { service } => {
            configs.ensure_member()?;
            let weightless = match node.as_member().weight {
                0 => {
                    format!(
                        "; it still gets no clients because its weight is 0 (run `onemac weight \
                         {me} 1`)"
                    )
                }
                _ => String::new(),
            };
            let reply = format!("{me} is back in service ({}){weightless}", of(&service));
            Effect::Core(Input::Resume { service }, reply)
        }
        AdminCommand::Weight { weight } if weight > 100 => {
            return Err(format!("the weight must be from 0 to 100, not {weight}"));
        }
        AdminCommand::Weight { weight } => {
            let cost = match weight {
                0 => {
                    ensure_other_host_serves(configs, node, now, None)?
                        + &describe_broken_sessions(configs, None)
                }
                _ => String::new(),
            };
            Effect::Core(
                Input::Weight(weight),
                format!("{me} now has weight {weight}{cost}"),
            )
        }
        AdminCommand::Apply { config, force } => {
            configs.admit_text(node, &config, force, is_own)?;
            Effect::Edit(Edit::Replace(config))
        }
        AdminCommand::Rollback { config } => {
            if !is_own {
                configs.ensure_accepts_apply()?;
            }
            Effect::Edit(Edit::Rollback(config))
        }
    })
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
fn describe_broken_sessions(configs: &Configs, service: Option<&str>) -> String {
    let names = |protocol, ports: &[u16], is_safe: fn(&Service) -> bool| {
        let breaks = |s: &&Service| {
            let has = |port: &u16| {
                !s.matches_all_traffic() && s.ports.iter().any(|range| range.contains(*port))
            };
            s.backends.is_none()
                && !is_safe(s)
                && s.protocols.contains(&protocol)
                && ports.iter().any(has)
        };
        let drained = configs
            .active()
            .services
            .iter()
            .filter(|s| service.is_none_or(|name| name == s.name));
        let names: Vec<&str> = drained
            .filter(breaks)
            .map(|service| service.name.as_str())
            .collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let me = &configs.me.name;
    let by_udp = names(Protocol::Udp, &UDP_SESSION_PORTS, |s| {
        s.track == Track::Sessions
    })
    .map(|names| {
        format!(
            "; UDP sessions ({names}) are kept only with `track: sessions`, so restart the server \
             on {me} to make its clients reconnect immediately"
        )
    });
    let by_tcp = names(Protocol::Tcp, &MULTI_CONNECTION_PORTS, |s| {
        s.cut_connections
    })
    .map(|names| {
        format!(
            "; related connections of open sessions ({names}), such as passive FTP transfers or \
             query cancellations, now go to another host, so those clients must reconnect"
        )
    });
    by_udp.into_iter().chain(by_tcp).collect()
}

/// Returns an error if this is the last host that serves a service.
///
/// Draining all services is allowed even if the config assigns some of them only to this host. The
/// returned text lists those services.
fn ensure_other_host_serves(
    configs: &Configs,
    node: &Node,
    now: Time,
    service: Option<&str>,
) -> Result<String, String> {
    let (status, me) = (node.status(now), &configs.me.name);
    let mut alone = Vec::new();
    let wanted = service.map_or_else(
        || core_config::services(configs.active()),
        |name| vec![name.to_owned()],
    );
    for name in wanted {
        let may = |h: &HostStatus| match h.ineligible.get(&name) {
            Some(Ineligible::NotListed | Ineligible::Off) => false,
            // A weight of 0 excludes a host if it comes from the config, but not if an operator set
            // it.
            Some(Ineligible::NoWeight) => h.report.weight == 0,
            _ => true,
        };
        let able: Vec<&HostStatus> = status.hosts.iter().filter(|h| may(h)).collect();
        let Some(here) = able.iter().find(|h| h.name == *me) else {
            continue;
        };
        if service.is_none() && status.hosts.len() > 1 && able.len() == 1 {
            alone.push(name);
            continue;
        }
        let is_healthy =
            |h: &HostStatus| !h.report.no_delivery && !h.report.health_failures.contains_key(&name);
        let serves =
            |h: &HostStatus| h.report.state.is_serving() && !h.report.drained.contains(&name);
        let would = |h: &&&HostStatus| h.name != *me && h.alive && h.report.weight > 0 && serves(h);
        let others: Vec<&HostStatus> = able.iter().filter(would).copied().collect();
        if others.is_empty() {
            return Err(format!(
                "{me} is the last one serving {name}, and no other host could take over; start or \
                 resume another host first"
            ));
        }
        // If no host is healthy, all hosts serve.
        if is_healthy(here) && !others.iter().any(|h| is_healthy(h)) {
            let others: Vec<&str> = others.iter().map(|h| h.name.as_str()).collect();
            return Err(format!(
                "no other host can serve {name}: VIP traffic does not reach {others}, or the \
                 service is unhealthy there; fix that first (see `onemac status`)",
                others = others.join(", ")
            ));
        }
    }
    Ok(match alone.is_empty() {
        true => String::new(),
        false => format!(
            "; no other host is configured to serve {}",
            alone.join(", ")
        ),
    })
}
