//! Puts the status into the operator's terms. `onemac status`, `onemac top`, the web page and the
//! log all use these.

mod verdict;

use std::fmt;

use onemac_config::{ClusterConfig, Mode};

pub use self::verdict::{Level, Verdict};
use crate::config::setup::DEFAULT_SERVICE;
use crate::observe::conditions::Unhealthy;
use crate::observe::conditions::codes::{Code, network};
use crate::observe::status::{
    Backend, CheckState, Exclusion, Host, Overload, ReducedShare, Service, ServiceMode, State,
    Status,
};
use crate::util::names::{format_age, join_with_and, pluralize};

/// What a host is doing for a service. When a host has several roles, the first in this order
/// describes it best.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    Active,
    Standby,
    /// The host is running, but a fault keeps clients away from it.
    OutOfService,
    /// The host has had repeated faults, and gets clients only if no other host can serve them.
    HeldDown,
    /// The local host's interface has no carrier.
    NoCarrier,
    Joining,
    /// The host was alive when the local agent was restarted, and has not been heard since.
    NotHeardYet,
    Drained,
    WeightZero,
    Leaving,
    Stopped,
    /// The host sends heartbeats, but reports that it has lost its network.
    Isolated,
    Down,
    /// No heartbeats arrive from the host, but the fault may be that of the local host.
    Unreachable,
    NeverSeen,
    /// The configuration gives the host no service, as for a witness.
    Unused,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Active => "active",
            Self::Standby => "standby",
            Self::OutOfService => "out of service",
            Self::HeldDown => "held down",
            Self::NoCarrier => "no carrier",
            Self::Joining => "joining",
            Self::NotHeardYet => "not heard yet",
            Self::Drained => "drained",
            Self::WeightZero => "weight 0",
            Self::Leaving => "leaving",
            Self::Stopped => "stopped",
            Self::Isolated => "isolated",
            Self::Down => "down",
            Self::Unreachable => "unreachable",
            Self::NeverSeen => "never seen",
            Self::Unused => "no services",
        })
    }
}

/// The state of a service on one host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    pub role: Role,
    /// The host's share of the service's clients.
    pub percent: u32,
    /// The result of the health check, or `None` if the host is not running or not heard yet.
    pub check: Option<CheckState>,
    pub overload: Option<Overload>,
    /// An explanation that neither the role nor a warning gives.
    pub remark: Option<String>,
}

impl Standing {
    /// Returns the state of a service on a host, or `None` if the configuration does not let the
    /// host serve it.
    pub fn of(status: &Status, service: &Service, host: &Host) -> Option<Self> {
        let state = host.services.get(&service.name);
        let excluded = state.and_then(|state| state.excluded);
        if service.mode == ServiceMode::Off
            || matches!(excluded, Some(Exclusion::NotListed | Exclusion::Off))
        {
            return None;
        }

        let check = state.map_or(CheckState::Unchecked, |state| state.check);
        let slices = host.slices.get(&service.name).copied().unwrap_or(0);

        let role = if slices > 0 {
            Role::Active
        } else if let Some(role) = non_member_role(status, host) {
            role
        } else if host.drained.contains(&service.name) {
            Role::Drained
        } else {
            role_without_slices(service.mode, excluded, check)
        };

        let is_heard = host.alive && !host.unheard;
        // The status has the hold-down time only for the local host.
        let remark = if host.name == status.host
            && slices == 0
            && let Some(seconds) = service.held_down_s
        {
            Some(hold_down_remark(service, check, seconds))
        } else if is_heard && check == CheckState::Waiting {
            state.map(|state| boot_wait_remark(&state.waits_for))
        } else if is_heard && needs_reason(role, excluded, check) {
            state.and_then(|state| state.why.clone())
        } else {
            state
                .and_then(|state| state.reduced_share)
                .map(share_remark)
        };

        Some(Standing {
            role,
            percent: percent(slices, status.slices),
            check: is_heard.then_some(check),
            overload: state.and_then(|state| state.overload),
            remark,
        })
    }

    /// Describes the role, share, traffic and health in one phrase. `rate` comes from
    /// [`packet_rate`].
    pub fn describe(&self, rate: &str) -> String {
        let share = if self.percent > 0 {
            format!(", {} % ({rate} packets/s)", self.percent)
        } else {
            String::new()
        };
        format!("{}{share}, {}", self.role, self.health_with_remark())
    }

    pub fn health_with_remark(&self) -> String {
        let mut parts = vec![self.health().to_owned()];
        parts.extend(self.overload.map(|overload| overload.to_string()));
        parts.extend(self.remark.clone());
        parts.join("; ")
    }

    pub fn health(&self) -> &'static str {
        match self.check {
            Some(CheckState::Passing) => "healthy",
            Some(CheckState::Failing) => "unhealthy",
            Some(CheckState::Pending) => "not checked yet",
            Some(CheckState::NotPrimary) => "not the primary",
            Some(CheckState::Barred) => "barred as a second primary",
            Some(CheckState::Waiting) => "may be outdated",
            Some(CheckState::NoEndpoint) => "no local endpoint",
            Some(CheckState::Unchecked) => "no health check",
            None => "-",
        }
    }
}

/// Returns the role of a cluster member that is not drained, but has no slices of a service.
fn role_without_slices(mode: ServiceMode, excluded: Option<Exclusion>, check: CheckState) -> Role {
    match (excluded, check) {
        (Some(Exclusion::WeightZero), _) => Role::WeightZero,
        (Some(Exclusion::Absent | Exclusion::NoDelivery | Exclusion::LinkedService), _)
        | (_, CheckState::Failing | CheckState::Barred) => Role::OutOfService,
        (Some(Exclusion::HeldDown), _) => Role::HeldDown,
        (_, CheckState::NoEndpoint) => Role::Standby,
        (_, CheckState::Pending) => Role::Joining,
        _ if mode == ServiceMode::Single => Role::Standby,
        _ => Role::Active,
    }
}

/// Returns whether the role and the health leave it unclear why a host gets no clients.
fn needs_reason(role: Role, excluded: Option<Exclusion>, check: CheckState) -> bool {
    match excluded {
        Some(Exclusion::Check) => !matches!(
            check,
            CheckState::Failing | CheckState::Pending | CheckState::Barred
        ),
        _ => matches!(role, Role::OutOfService | Role::HeldDown) && check != CheckState::Failing,
    }
}

fn boot_wait_remark(awaited: &[String]) -> String {
    format!("waiting for {} after a boot", join_with_and(awaited))
}

fn share_remark(share: ReducedShare) -> String {
    format!(
        "weight reduced to {} % ({})",
        share.percent,
        share.reason.label()
    )
}

fn hold_down_remark(service: &Service, check: CheckState, seconds: u64) -> String {
    let reason = service.why.as_deref().map(Unhealthy::decode);

    match (check, reason) {
        (CheckState::Failing, Some(Unhealthy::Flapping)) => {
            format!("held down for another {seconds} s")
        }
        (CheckState::Failing, _) => {
            format!("the last check failed (the hold-down ends in {seconds} s)")
        }
        _ => format!("`preempt_delay` expires in {seconds} s"),
    }
}

fn has_warning(status: &Status, code: &Code) -> bool {
    status
        .warnings
        .iter()
        .any(|warning| warning.code == code.id)
}

/// Returns the role of a host that is not a serving member of the cluster.
fn non_member_role(status: &Status, host: &Host) -> Option<Role> {
    let is_local = host.name == status.host;

    match host.state {
        _ if host.unheard => Some(Role::NotHeardYet),
        State::Down if host.heard_ms.is_some_and(|ms| ms < status.expiry_ms) => {
            Some(Role::Isolated)
        }
        State::Down if sees_no_active_host(status) => Some(Role::Unreachable),
        State::Down => Some(Role::Down),
        State::Unknown => Some(Role::NeverSeen),
        State::Left => Some(Role::Stopped),
        State::Leaving => Some(Role::Leaving),
        State::Joining if is_local && has_warning(status, &network::NO_CARRIER) => {
            Some(Role::NoCarrier)
        }
        State::Joining if is_local && has_warning(status, &network::NOTHING_RECEIVED) => {
            Some(Role::Isolated)
        }
        State::Joining => Some(Role::Joining),
        _ => None,
    }
}

/// Returns whether the local host is outside the cluster and knows of no host that serves. It then
/// cannot tell whether a silent host has failed.
fn sees_no_active_host(status: &Status) -> bool {
    status.state == State::Joining
        && status
            .services
            .iter()
            .all(|service| active_hosts(status, service).is_empty())
}

/// Returns the role that describes a host across all services.
pub fn host_role(status: &Status, host: &Host) -> Role {
    let roles =
        main_services(status).filter_map(|service| Some(Standing::of(status, service, host)?.role));
    roles
        .min()
        .or(non_member_role(status, host))
        .unwrap_or(Role::Unused)
}

/// Returns the overload of the service that loses the most on this host.
pub fn worst_overload(host: &Host) -> Option<Overload> {
    let overloads = host.services.values().filter_map(|state| state.overload);
    overloads.max_by_key(|overload| overload.loss_percent)
}

/// Returns the services that are meant to have clients.
pub fn main_services(status: &Status) -> impl Iterator<Item = &Service> {
    status
        .services
        .iter()
        .filter(|service| service.mode != ServiceMode::Off && !service.incidental)
}

/// Returns the text that follows a service's ports if its checks cover only some of them.
pub fn checked_ports_remark(service: &Service) -> String {
    let ports = Vec::from_iter(service.checked_ports.iter().map(ToString::to_string));
    match &ports[..] {
        [] => String::new(),
        [port] => format!("; only port {port} is checked"),
        ports => format!("; only ports {} are checked", join_with_and(ports)),
    }
}

/// Returns the names of the hosts that accept new clients of a service.
pub fn active_hosts<'a>(status: &'a Status, service: &Service) -> Vec<&'a str> {
    let active = status.hosts.iter().filter(|host| {
        host.slices
            .get(&service.name)
            .is_some_and(|slices| *slices > 0)
    });
    active.map(|host| host.name.as_str()).collect()
}

/// Returns whether a service is a `default` that merely takes what the other services leave. It is
/// not if the operator checks it, has hooks for it, or routes traffic through it.
pub fn is_incidental(config: &ClusterConfig, service: &str) -> bool {
    if service != DEFAULT_SERVICE || config.router {
        return false;
    }

    let is_watched = config.service(service).is_some_and(|default| {
        !default.check.is_empty()
            || !default.track_interfaces.is_empty()
            || !default.addresses.is_empty()
            || !default.role_hooks.is_empty()
    });
    let has_other_services = config
        .services
        .iter()
        .any(|other| other.name != service && other.mode != Mode::Off);
    has_other_services && !is_watched
}

/// Converts a number of slices to a percentage, which is 0 or 100 only if that is exact.
pub fn percent(slices: u32, total: u32) -> u32 {
    match slices {
        0 => 0,
        _ if slices >= total => 100,
        _ => ((slices * 100 + total / 2) / total).clamp(1, 99),
    }
}

/// Formats the packets per second that a host accepts for these services together. Several hosts
/// give their average.
pub fn packet_rate(hosts: &[&Host], services: &[&Service]) -> String {
    let rates = hosts.iter().map(|host| host_packet_rate(host, services));
    let Some(total) = rates.sum::<Option<f64>>() else {
        return "unknown".into();
    };

    format_rate(total / hosts.len() as f64)
}

/// Formats a rate, with a decimal place only if it is low.
pub fn format_rate(rate: f64) -> String {
    if rate > 0.0 && rate < 10.0 {
        format!("{rate:.1}")
    } else {
        format!("{rate:.0}")
    }
}

pub fn host_packet_rate(host: &Host, services: &[&Service]) -> Option<f64> {
    let rates = host.packets_per_second.as_ref()?;
    services
        .iter()
        .try_fold(0.0, |sum, service| Some(sum + rates.get(&service.name)?))
}

/// Returns a real server's address, with its port if it has one of its own.
pub fn endpoint(backend: &Backend) -> String {
    match backend.port {
        Some(port) if backend.address.contains(':') => format!("[{}]:{port}", backend.address),
        Some(port) => format!("{}:{port}", backend.address),
        None => backend.address.clone(),
    }
}

/// Returns "the clients of web". If `default` is the only one of `service_count` services, it needs
/// no name.
pub fn clients_of(services: &[&str], service_count: usize) -> String {
    match (services, service_count) {
        ([DEFAULT_SERVICE], 1) => "the clients".into(),
        _ => format!("the clients of {}", join_with_and(services)),
    }
}

/// Groups values by their key, in the order in which the keys first appear.
pub fn group_by<K: PartialEq, V>(pairs: impl IntoIterator<Item = (K, V)>) -> Vec<(K, Vec<V>)> {
    let mut groups: Vec<(K, Vec<V>)> = Vec::new();
    for (key, value) in pairs {
        match groups.iter_mut().find(|(known, _)| *known == key) {
            Some((_, values)) => values.push(value),
            None => groups.push((key, vec![value])),
        }
    }
    groups
}

/// Describes what the local host is doing. The text starts with `serving ` exactly if that is the
/// host's state, because scripts control BGP announcements with it.
pub fn local_activity(status: &Status) -> String {
    let me = status.hosts.iter().find(|host| host.name == status.host);
    match (status.state, me) {
        (State::Serving, Some(me)) => serving_activity(status, me),
        (State::Serving, None) => "serving (removed from the configuration)".into(),
        (State::Draining, _) => "drained".into(),
        (State::Joining, _) => {
            let role = me.and_then(|me| non_member_role(status, me));
            format!("not serving clients ({})", role.unwrap_or(Role::Joining))
        }
        (state, _) => state.to_string(),
    }
}

/// How much of a service an active host serves.
#[derive(PartialEq)]
struct Share {
    is_single: bool,
    percent: u32,
}

fn serving_activity(status: &Status, me: &Host) -> String {
    let mut active = Vec::new();
    let mut standby = Vec::new();
    for service in main_services(status) {
        let Some(Standing { role, percent, .. }) = Standing::of(status, service, me) else {
            continue;
        };
        let is_single = service.mode == ServiceMode::Single;
        match role {
            Role::Active => active.push((Share { is_single, percent }, service.name.as_str())),
            Role::Standby => standby.push(service.name.as_str()),
            _ => {}
        }
    }

    let remark = if !standby.is_empty() {
        format!(" (standby{})", for_services(status, &standby))
    } else if active.is_empty() {
        format!(" ({})", host_role(status, me))
    } else {
        String::new()
    };
    format!("serving {}{remark}", describe_shares(status, active))
}

/// Describes a host's share of each service, or only counts the services if the shares vary a lot.
fn describe_shares(status: &Status, shares: Vec<(Share, &str)>) -> String {
    let service_count = shares.len() as u64;

    let mut phrases = Vec::new();
    for (share, services) in group_by(shares) {
        let phrase = if share.is_single {
            format!("as the active host{}", for_services(status, &services))
        } else {
            let clients = clients_of(&services, status.services.len());
            format!("{} % of {clients}", share.percent)
        };
        phrases.push(phrase);
    }

    match phrases.len() {
        0 => "no clients".into(),
        1 | 2 => phrases.join(", and "),
        _ => format!("clients of {}", pluralize(service_count, "service")),
    }
}

/// Returns " for web", or nothing if the cluster has only one service.
fn for_services(status: &Status, services: &[&str]) -> String {
    match status.services.len() {
        1 => String::new(),
        _ => format!(" for {}", join_with_and(services)),
    }
}

/// Something that an operator has done or is waiting for. It is not a fault, so it has no code.
pub struct Info {
    pub what: String,
    pub advice: Option<String>,
}

/// Describes the drained hosts, and the connections that remain on hosts whose clients have moved.
pub fn infos(status: &Status) -> Vec<Info> {
    let mut infos = Vec::new();
    for host in &status.hosts {
        if !host.drained.is_empty() {
            infos.push(drain_info(status, host));
        } else if host.connections > 0 {
            let name = &host.name;
            let what = format!(
                "{name} still has {} of clients that have moved to other hosts",
                open_connections(host)
            );
            infos.push(Info { what, advice: None });
        }
    }
    infos
}

fn drain_info(status: &Status, host: &Host) -> Info {
    let name = &host.name;
    let mut what = format!("{name} is drained");
    if host.drained.len() < status.services.len() {
        what += &format!(" for {}", join_with_and(&host.drained));
    }

    if *name == status.host {
        let persists = status
            .services
            .iter()
            .filter(|service| service.drained)
            .all(|service| service.persistent_drain);
        what += if persists {
            ", even after a reboot,"
        } else {
            " until it is resumed or rebooted,"
        };
    }

    if !host.alive {
        what += " and its agent is not running";
    } else if host.connections > 0 {
        what += &format!(" and still has {}", open_connections(host));
    } else if host.still_relaying {
        what += " but still relays traffic that the router sends to it";
    } else {
        what += " and has no connections left";
    }

    let first = if host.alive { "" } else { "start it and " };
    let advice = format!("to put it back in service, {first}run `onemac resume --host {name}`");
    Info {
        what,
        advice: Some(advice),
    }
}

fn open_connections(host: &Host) -> String {
    let oldest = if host.oldest_s > 0 {
        format!(" (oldest: {})", format_age(host.oldest_s.into()))
    } else {
        String::new()
    };
    format!("{}{oldest}", pluralize(host.connections, "open connection"))
}
