//! Puts the status into the operator's terms. `onemac status`, `onemac top`, the web page and the
//! log all use these.

mod verdict;

use std::fmt;

use onemac_config::{ClusterConfig, Mode};

pub use self::verdict::{Level, Verdict};
use crate::config::setup::DEFAULT_SERVICE;
use crate::observe::conditions::codes::{Code, network};
use crate::observe::status::{CheckState, Exclusion, Host, Service, ServiceMode, State, Status};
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
    /// The result of the health check, or `None` if the host is not running.
    pub check: Option<CheckState>,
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
        // An older agent does not say whether a healthy service has a check.
        let fallback = if state.is_none_or(|it| it.healthy) {
            CheckState::Unchecked
        } else {
            CheckState::Failing
        };
        let check = state.and_then(|state| state.check).unwrap_or(fallback);
        let slices = host.slices.get(&service.name).copied().unwrap_or(0);
        let role = match (presence(status, host), excluded, check) {
            _ if slices > 0 => Role::Active,
            (Some(role), ..) => role,
            _ if host.drained.contains(&service.name) => Role::Drained,
            (_, Some(Exclusion::WeightZero), _) => Role::WeightZero,
            (_, Some(Exclusion::Absent | Exclusion::NoDelivery), _) | (.., CheckState::Failing) => {
                Role::OutOfService
            }
            (_, Some(Exclusion::LinkedService), _) => Role::OutOfService,
            (_, Some(Exclusion::HeldDown), _) => Role::HeldDown,
            (.., CheckState::Pending) => Role::Joining,
            _ if service.mode == ServiceMode::Single => Role::Standby,
            _ => Role::Active,
        };
        let needs_reason = match excluded {
            Some(Exclusion::Check) => !matches!(check, CheckState::Failing | CheckState::Pending),
            _ => {
                matches!(role, Role::OutOfService | Role::HeldDown) && check != CheckState::Failing
            }
        };
        let held_down = service
            .held_down_s
            .filter(|_| host.name == status.host && slices == 0);
        let remark = match held_down {
            Some(seconds) if check == CheckState::Failing => {
                Some(format!("held down for another {seconds} s"))
            }
            Some(seconds) => Some(format!("`preempt_delay` expires in {seconds} s")),
            None => state
                .and_then(|state| state.why.clone())
                .filter(|_| needs_reason && host.alive),
        };
        Some(Standing {
            role,
            percent: percent(slices, status.slices),
            check: host.alive.then_some(check),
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
        self.remark.as_ref().map_or(self.health().into(), |remark| {
            format!("{}; {remark}", self.health())
        })
    }

    pub fn health(&self) -> &'static str {
        match self.check {
            Some(CheckState::Passing) => "healthy",
            Some(CheckState::Failing) => "unhealthy",
            Some(CheckState::Pending) => "not checked yet",
            Some(CheckState::NotPrimary) => "not the primary",
            Some(CheckState::Unchecked) => "no health check",
            None => "-",
        }
    }
}

/// Returns the role of a host that is not a serving member of the cluster.
fn presence(status: &Status, host: &Host) -> Option<Role> {
    let is_local_fault = |code: &Code| {
        host.name == status.host && status.warnings.iter().any(|it| it.code == code.id)
    };
    match host.state {
        State::Down if host.heard_ms.is_some_and(|ms| ms < status.expiry_ms) => {
            Some(Role::Isolated)
        }
        State::Down if sees_no_active_host(status) => Some(Role::Unreachable),
        State::Down => Some(Role::Down),
        State::Unknown => Some(Role::NeverSeen),
        State::Left => Some(Role::Stopped),
        State::Leaving => Some(Role::Leaving),
        State::Joining if is_local_fault(&network::NO_CARRIER) => Some(Role::NoCarrier),
        State::Joining if is_local_fault(&network::NOTHING_RECEIVED) => Some(Role::Isolated),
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
        .or(presence(status, host))
        .unwrap_or(Role::Unused)
}

/// Returns the services that are meant to have clients.
pub fn main_services(status: &Status) -> impl Iterator<Item = &Service> {
    status
        .services
        .iter()
        .filter(|service| service.mode != ServiceMode::Off && !service.incidental)
}

/// Returns the names of the hosts that accept new clients of a service.
pub fn active_hosts<'a>(status: &'a Status, service: &Service) -> Vec<&'a str> {
    let is_active = |host: &&Host| {
        host.slices
            .get(&service.name)
            .is_some_and(|slices| *slices > 0)
    };
    status
        .hosts
        .iter()
        .filter(is_active)
        .map(|host| host.name.as_str())
        .collect()
}

/// Returns whether a service is a `default` that merely takes what the other services leave. It is
/// not if the operator checks it, has hooks for it, or routes traffic through it.
pub fn is_incidental(config: &ClusterConfig, service: &str) -> bool {
    let is_watched = |it: &onemac_config::Service| {
        !it.check.is_empty() || !it.required_interfaces().is_empty() || !it.role_hooks.is_empty()
    };
    service == DEFAULT_SERVICE
        && !config.router
        && !config.service(service).is_some_and(is_watched)
        && config
            .services
            .iter()
            .any(|other| other.name != service && other.mode != Mode::Off)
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
    let of_host = |host: &&Host| {
        let rates = host.packets_per_second.as_ref()?;
        services
            .iter()
            .try_fold(0.0, |sum, service| Some(sum + rates.get(&service.name)?))
    };
    match hosts
        .iter()
        .map(of_host)
        .sum::<Option<f64>>()
        .map(|sum| sum / hosts.len() as f64)
    {
        None => "unknown".into(),
        Some(rate) if rate > 0.0 && rate < 10.0 => format!("{rate:.1}"),
        Some(rate) => format!("{rate:.0}"),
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
    let Some(me) = me.filter(|_| status.state == State::Serving) else {
        return match status.state {
            State::Draining => "drained".into(),
            State::Joining => {
                format!(
                    "not serving clients ({})",
                    me.and_then(|me| presence(status, me))
                        .unwrap_or(Role::Joining)
                )
            }
            State::Serving => "serving (removed from the configuration)".into(),
            state => state.to_string(),
        };
    };
    let standings = main_services(status)
        .filter_map(|service| Some((service, Standing::of(status, service, me)?)));
    let (mut active, mut standby) = (Vec::new(), Vec::new());
    for (service, standing) in standings {
        match standing.role {
            Role::Active => active.push((
                (service.mode == ServiceMode::Single, standing.percent),
                &*service.name,
            )),
            Role::Standby => standby.push(&*service.name),
            _ => {}
        }
    }
    let for_services = |services: &[&str]| match status.services.len() {
        1 => String::new(),
        _ => format!(" for {}", join_with_and(services)),
    };
    let phrase = |((is_single, percent), services): &((bool, u32), Vec<&str>)| match is_single {
        true => format!("as the active host{}", for_services(services)),
        false => format!(
            "{percent} % of {}",
            clients_of(services, status.services.len())
        ),
    };
    let count = active.len();
    let duties = group_by(active);
    let serving = match &duties[..] {
        [] => "no clients".into(),
        [_] | [_, _] => duties.iter().map(phrase).collect::<Vec<_>>().join(", and "),
        _ => format!("clients of {}", pluralize(count as u64, "service")),
    };
    match (&duties[..], &standby[..]) {
        ([], []) => format!("serving {serving} ({})", host_role(status, me)),
        (_, []) => format!("serving {serving}"),
        _ => format!("serving {serving} (standby{})", for_services(&standby)),
    }
}

/// Something that an operator has done or is waiting for. It is not a fault, so it has no code.
pub struct Info {
    pub what: String,
    pub advice: Option<String>,
}

/// Describes the drained hosts, and the connections that remain on hosts whose clients have moved.
pub fn infos(status: &Status) -> Vec<Info> {
    let connections = |host: &Host| {
        let oldest = if host.oldest_s > 0 {
            format!(" (oldest: {})", format_age(host.oldest_s.into()))
        } else {
            String::new()
        };
        format!("{}{oldest}", pluralize(host.connections, "open connection"))
    };
    let info = |host: &Host| {
        let name = &host.name;
        if host.drained.is_empty() {
            let what = format!(
                "{name} still has {} of clients that have moved to other hosts",
                connections(host)
            );
            return (host.connections > 0).then_some(Info { what, advice: None });
        }
        let mut what = format!("{name} is drained");
        if host.drained.len() < status.services.len() {
            what += &format!(" for {}", join_with_and(&host.drained));
        }
        if *name == status.host {
            let persists = status
                .services
                .iter()
                .filter(|it| it.drained)
                .all(|it| it.persistent_drain);
            what += if persists {
                ", even after a reboot,"
            } else {
                " until it is resumed or rebooted,"
            };
        }
        what += &match host.connections {
            _ if !host.alive => " and its agent is not running".into(),
            0 if host.still_relaying => {
                " but still relays traffic that the router sends to it".into()
            }
            0 => " and has no connections left".into(),
            _ => format!(" and still has {}", connections(host)),
        };
        let first = if host.alive { "" } else { "start it and " };
        let advice = format!("to put it back in service, {first}run `onemac resume --host {name}`");
        Some(Info {
            what,
            advice: Some(advice),
        })
    };
    status.hosts.iter().filter_map(info).collect()
}
