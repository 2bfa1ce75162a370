//! Operator commands. This module decides which host executes a command, whether it is rejected, and which core input
//! it produces.

pub(crate) mod pending;

use std::fmt;

use onemac_config::{Protocol, Service, Track};
use onemac_core::node::{HostStatus, Input, Node};
use onemac_core::service::Ineligible;
use onemac_core::time::Time;
use serde::{Deserialize, Serialize};

use crate::definitions::Definitions;
use crate::for_core::{self, host_named, no_host};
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
        definition: String,
        /// Whether to accept a config under which no host would serve.
        force: bool,
    },
    /// Restore and reload the previous config file if the current one contains this text.
    TakeBack {
        /// The contents of the config file to roll back.
        definition: String,
    },
}

impl fmt::Display for AdminCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (what, service) = match self {
            AdminCommand::Drain { service } => ("drain", service),
            AdminCommand::Resume { service } => ("resume", service),
            AdminCommand::Weight { weight } => return write!(f, "weight {weight}"),
            AdminCommand::Apply { .. } => return f.write_str("apply a configuration"),
            AdminCommand::TakeBack { .. } => return f.write_str("roll back a configuration"),
        };
        match service {
            Some(service) => write!(f, "{what} --service {service}"),
            None => f.write_str(what),
        }
    }
}

/// An edit to the config file, which is then reloaded as with `onemac reload --force`. The same command may arrive
/// twice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Edit {
    /// Replace the file with this text unless it already matches, and keep the previous file as a backup.
    Replace(String),
    /// Restore the previous file if the current one contains this text.
    TakeBack(String),
}

/// The effect of a command on this host.
pub(crate) enum Effect {
    /// An input for the core, and the reply to the operator.
    Core(Input, String),
    Edit(Edit),
}

/// Returns the host that should execute a command, or the reason why none can. `wanted` is the host that the operator
/// named.
pub(crate) fn target(
    definitions: &Definitions,
    node: &Node,
    wanted: Option<&str>,
    command: &AdminCommand,
) -> Result<String, Refusal> {
    let (me, definition) = (definitions.me.name.as_str(), definitions.in_force());
    let unknown = |name| Refusal::Usage(no_host(definition, &format!("`{name}`")));
    let host = match wanted {
        None => me,
        // A removed host can still be sent a config that adds it back.
        Some(name) if definitions.knows(name) => name,
        Some(name) => &host_named(definition, name).ok_or_else(|| unknown(name))?.name,
    };
    check_service(definitions, command).map_err(Refusal::Usage)?;
    if host != me && !node.hears(host) {
        return Err(Refusal::Failed(format!(
            "cannot send the command to {host} because it is down or unreachable; other hosts are serving its clients"
        )));
    }
    Ok(host.into())
}

fn check_service(definitions: &Definitions, command: &AdminCommand) -> Result<(), String> {
    match command {
        AdminCommand::Drain { service: Some(name) } | AdminCommand::Resume { service: Some(name) } => {
            for_core::check_service(definitions.in_force(), name)
        }
        _ => Ok(()),
    }
}

/// Returns the effect of a command on this host, or the reason for rejecting it. `is_own` is true if the command came
/// from the local operator.
pub(crate) fn carry_out(
    definitions: &mut Definitions,
    node: &Node,
    now: Time,
    command: AdminCommand,
    is_own: bool,
) -> Result<Effect, String> {
    check_service(definitions, &command)?;
    let me = definitions.me.name.clone();
    let of = |service: &Option<String>| service.clone().unwrap_or_else(|| "all services".into());
    Ok(match command {
        AdminCommand::Drain { service } => {
            let name = service.as_deref();
            let nobodys = another_serves(definitions, node, now, name)?;
            let along = goes_along(definitions, name) + &leaves_sessions(definitions, name);
            let said =
                format!("{me} is drained ({}) and accepts no new connections{nobodys}{along}", of(&service));
            Effect::Core(Input::Drain { service }, said)
        }
        AdminCommand::Resume { service } => {
            definitions.ensure_member()?;
            let weightless = match node.as_member().weight {
                0 => {
                    format!("; it still gets no clients because its weight is 0 (run `onemac weight {me} 1`)")
                }
                _ => String::new(),
            };
            let said = format!("{me} is back in service ({}){weightless}", of(&service));
            Effect::Core(Input::Resume { service }, said)
        }
        AdminCommand::Weight { weight } if weight > 100 => {
            return Err(format!("the weight must be from 0 to 100, not {weight}"));
        }
        AdminCommand::Weight { weight } => {
            let cost = match weight {
                0 => another_serves(definitions, node, now, None)? + &leaves_sessions(definitions, None),
                _ => String::new(),
            };
            Effect::Core(Input::Weight(weight), format!("{me} now has weight {weight}{cost}"))
        }
        AdminCommand::Apply { definition, force } => {
            definitions.admit_text(node, &definition, force, is_own)?;
            Effect::Edit(Edit::Replace(definition))
        }
        AdminCommand::TakeBack { definition } => Effect::Edit(Edit::TakeBack(definition)),
    })
}

/// Describes the linked services that move off the host together with a drained service.
fn goes_along(definitions: &Definitions, service: Option<&str>) -> String {
    let cluster = definitions.start().cluster;
    let service = service.and_then(|name| cluster.service(name));
    let companions = service.into_iter().flat_map(|service| cluster.companions(service));
    let names: Vec<&str> = companions.map(|companion| companion.name.as_str()).collect();
    if names.is_empty() {
        String::new()
    } else {
        format!("; this also moves {} to another host", names.join(", "))
    }
}

/// UDP ports of session-based protocols: QUIC, IPsec, OpenVPN and SIP.
const SESSIONS: [u16; 5] = [443, 500, 1194, 4500, 5060];
/// TCP ports of protocols whose sessions open additional connections: FTP (with and without TLS) and PostgreSQL.
const FURTHER_CONNECTIONS: [u16; 3] = [21, 990, 5432];

/// Describes the sessions that draining or setting weight 0 will break. Their state stays on this host, while their
/// datagrams or new connections go to another one.
fn leaves_sessions(definitions: &Definitions, service: Option<&str>) -> String {
    let names = |protocol, ports: &[u16], is_safe: fn(&Service) -> bool| {
        let breaks = |s: &&Service| {
            let has = |port: &u16| !s.takes_all() && s.ports.iter().any(|range| range.has(*port));
            s.backends.is_none() && !is_safe(s) && s.protocols.contains(&protocol) && ports.iter().any(has)
        };
        let drained =
            definitions.in_force().services.iter().filter(|s| service.is_none_or(|name| name == s.name));
        let names: Vec<&str> = drained.filter(breaks).map(|service| service.name.as_str()).collect();
        (!names.is_empty()).then(|| names.join(", "))
    };
    let me = &definitions.me.name;
    let by_udp = names(Protocol::Udp, &SESSIONS, |s| s.track == Track::Sessions).map(|names| {
        format!(
            "; UDP sessions ({names}) are kept only with `track: sessions`, so restart the server on {me} to make its \
             clients reconnect immediately"
        )
    });
    let by_tcp = names(Protocol::Tcp, &FURTHER_CONNECTIONS, |s| s.cut_connections).map(|names| {
        format!(
            "; related connections of open sessions ({names}), such as passive FTP transfers or query cancellations, now \
             go to another host, so those clients must reconnect"
        )
    });
    by_udp.into_iter().chain(by_tcp).collect()
}

/// Returns an error if this is the last host that serves a service.
///
/// Draining all services is allowed even if the config assigns some of them only to this host. The returned text lists
/// those services.
fn another_serves(
    definitions: &Definitions,
    node: &Node,
    now: Time,
    service: Option<&str>,
) -> Result<String, String> {
    let (status, me) = (node.status(now), &definitions.me.name);
    let mut alone = Vec::new();
    let wanted =
        service.map_or_else(|| for_core::services(definitions.in_force()), |name| vec![name.to_owned()]);
    for name in wanted {
        let may = |h: &HostStatus| match h.ineligible.get(&name) {
            Some(Ineligible::NotListed | Ineligible::Off) => false,
            // A weight of 0 excludes a host if it comes from the config, but not if an operator set it.
            Some(Ineligible::NoWeight) => h.report.weight == 0,
            _ => true,
        };
        let able: Vec<&HostStatus> = status.hosts.iter().filter(|h| may(h)).collect();
        let Some(here) = able.iter().find(|h| h.name == *me) else { continue };
        if service.is_none() && status.hosts.len() > 1 && able.len() == 1 {
            alone.push(name);
            continue;
        }
        let is_well = |h: &HostStatus| !h.report.blind && !h.report.ill.contains_key(&name);
        let serves = |h: &HostStatus| h.report.state.serves() && !h.report.drained.contains(&name);
        let would = |h: &&&HostStatus| h.name != *me && h.alive && h.report.weight > 0 && serves(h);
        let others: Vec<&HostStatus> = able.iter().filter(would).copied().collect();
        if others.is_empty() {
            return Err(format!(
                "{me} is the last one serving {name}, and no other host could take over; start or resume another host first"
            ));
        }
        // If no host is healthy, all hosts serve.
        if is_well(here) && !others.iter().any(|h| is_well(h)) {
            let others: Vec<&str> = others.iter().map(|h| h.name.as_str()).collect();
            return Err(format!(
                "no other host can serve {name}: VIP traffic does not reach {others}, or the service is unhealthy there; \
                 fix that first (see `onemac status`)",
                others = others.join(", ")
            ));
        }
    }
    Ok(match alone.is_empty() {
        true => String::new(),
        false => format!("; no other host is configured to serve {}", alone.join(", ")),
    })
}
