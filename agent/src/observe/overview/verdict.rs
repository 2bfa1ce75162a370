//! Sums up in one line whether clients are being served. It claims only what the checks and probes
//! show.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    Role, Standing, active_hosts, group_by, host_role, main_services, sees_no_active_host,
};
use crate::config::setup::DEFAULT_SERVICE;
use crate::observe::conditions::codes::{Code, cluster, config, host, network, service};
use crate::observe::status::{CheckState, Host, Service, State, Status, Warning};
use crate::util::names::join_with_and;

/// Warnings that, unless they are urgent, leave the clients of the active hosts alone. Any other
/// warning casts doubt on whether they are served.
const HARMLESS_TO_CLIENTS: &[&Code] = &[
    &cluster::HOST_DOWN,
    &cluster::HOST_LEFT,
    &cluster::HOST_NEVER_SEEN,
    &cluster::HOST_JOINING,
    &cluster::HOST_SLOW,
    &cluster::HOST_CANNOT_RECEIVE,
    &cluster::STARTING,
    &cluster::HELD_DOWN,
    &config::CONFIG_MISMATCH,
    &config::CONFIG_PENDING,
    &config::HOST_NOT_IN_CONFIG,
    &config::SECRET_ROTATION,
    &config::SECRET_REUSED,
    &service::SERVICE_UNHEALTHY,
    &service::LAST_RESORT,
    &service::REAL_SERVER_UNHEALTHY,
    &service::IPVS_SYNC_FAILED,
    &network::GOSSIP_REJECTED,
    &network::BACKUP_HEARTBEAT_FAILED,
    &host::EVENT_HOOK_FAILED,
    &host::LOG_LINES_DROPPED,
    &host::MEMORY_NOT_LOCKED,
    &host::METRICS_UNAVAILABLE,
    &host::RECORDING_STOPPED,
    &host::RUN_DIRECTORY_SLOW,
    &host::STATE_NOT_SAVED,
];

/// Maximum number of different sets of hosts that the verdict lists.
const MAX_GROUPS: usize = 2;

/// The overall state, in the terms of monitoring systems.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Level {
    Ok,
    /// Something needs attention, but no client is known to fail.
    Warning,
    Critical,
    /// This host is cut off from hosts that may be serving.
    Unknown,
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Ok => "OK",
            Self::Warning => "WARNING",
            Self::Critical => "CRITICAL",
            Self::Unknown => "UNKNOWN",
        })
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub level: Level,
    pub text: String,
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.level, self.text)
    }
}

impl Verdict {
    pub fn of(status: &Status) -> Self {
        let (level, text) = cut_off(status)
            .or_else(|| outage(status))
            .unwrap_or_else(|| in_service(status));
        Verdict { level, text }
    }
}

fn cut_off(status: &Status) -> Option<(Level, String)> {
    let is_unseen = |host: &&Host| !host.alive && host.state != State::Left;
    let unseen: Vec<&str> = status
        .hosts
        .iter()
        .filter(is_unseen)
        .map(|host| host.name.as_str())
        .collect();
    (sees_no_active_host(status) && !unseen.is_empty()).then(|| {
        let (me, unseen) = (&status.host, join_with_and(&unseen));
        (
            Level::Unknown,
            format!("{me} is not serving clients, and cannot tell whether {unseen} can"),
        )
    })
}

/// Returns a verdict if some service has no host, or none that works.
fn outage(status: &Status) -> Option<(Level, String)> {
    let services = |is_affected: &dyn Fn(&Service) -> bool| {
        let affected: Vec<&Service> = main_services(status)
            .filter(|service| is_affected(service))
            .collect();
        (!affected.is_empty()).then(|| names(status, &affected))
    };
    let is_everywhere =
        |service: &Service, check| active_checks(status, service).all(|it| it == Some(check));
    let has_gap = |service: &Service| {
        status
            .hosts
            .iter()
            .filter_map(|host| host.slices.get(&service.name))
            .sum::<u32>()
            < status.slices
    };
    let lacks_servers = |service: &Service| {
        service.last_resort.is_some()
            || !service.backends.is_empty() && service.backends.iter().all(|it| !it.healthy)
    };
    let critical = |text| Some((Level::Critical, text));
    if main_services(status).next().is_none() {
        let which = if status.services.len() == 1 {
            "the"
        } else {
            "every"
        };
        return Some((
            Level::Warning,
            format!("no clients are served, because {which} service has `mode: off`"),
        ));
    }
    // During a handover, the hosts' reports can be a moment apart.
    let is_moving = |service: &Service| service.unsettled > 0 && status.view.agreed;
    if let Some(names) = services(&|it| active_hosts(status, it).is_empty() && !is_moving(it)) {
        return critical(format!("no host is serving {names}"));
    }
    if let Some(names) = services(&|it| has_gap(it) && !is_moving(it)) {
        return critical(format!(
            "some clients of {names} have no host to serve them"
        ));
    }
    if let Some(names) = services(&has_gap) {
        return Some((
            Level::Warning,
            format!("clients of {names} are moving between hosts"),
        ));
    }
    if let Some(names) = services(&lacks_servers) {
        return critical(format!(
            "too few real servers of {names} are healthy, so clients may fail"
        ));
    }
    if let Some(names) = services(&|it| is_everywhere(it, CheckState::Failing)) {
        return critical(format!(
            "no healthy host is serving {names}, so clients probably fail"
        ));
    }
    services(&|it| is_everywhere(it, CheckState::Pending)).map(|names| {
        (
            Level::Warning,
            format!("the first health check of {names} has not finished"),
        )
    })
}

/// Returns the verdict for a cluster in which every client has a host.
fn in_service(status: &Status) -> (Level, String) {
    let is_about_router = |warning: &&Warning| warning.code == network::GATEWAY_UNREACHABLE.id;
    if let Some(urgent) = status
        .warnings
        .iter()
        .filter(|warning| warning.urgent)
        .min_by_key(is_about_router)
    {
        if is_about_router(&urgent) {
            // A router may forward packets although it ignores the probes.
            let text = "a router answers no probes, so it is unknown whether the clients behind \
                        it are served";
            return (Level::Critical, text.into());
        }
        let cause = match urgent.code == cluster::HOST_DOWN.id {
            true => "the network may be partitioned".into(),
            false => title(urgent),
        };
        return (Level::Critical, format!("clients may be failing: {cause}"));
    }
    let is_harmless = |warning: &&Warning| {
        HARMLESS_TO_CLIENTS
            .iter()
            .any(|code| code.id == warning.code)
    };
    if let Some(doubt) = status.warnings.iter().find(|warning| !is_harmless(warning)) {
        return (
            Level::Warning,
            format!(
                "{}, but some may be failing: {}",
                assignment(status, "go to"),
                title(doubt)
            ),
        );
    }
    let is_unchecked =
        |it: &&Service| active_checks(status, it).any(|check| check != Some(CheckState::Passing));
    let unchecked: Vec<&Service> = main_services(status).filter(is_unchecked).collect();
    let is_any_checked = unchecked.len() < main_services(status).count();
    let mut text = match (status.has_seen_a_peer(), is_any_checked) {
        (true, true) => assignment(status, "are served by"),
        (true, false) => assignment(status, "go to"),
        // Only another host's probes can show that VIP traffic arrives.
        (false, _) => {
            assignment(status, "should reach") + ", but that is untested until a second host runs"
        }
    };
    if !unchecked.is_empty() {
        text += &match is_any_checked {
            true => format!(" (no health check for {})", names(status, &unchecked)),
            false => " (no health check)".into(),
        };
    }
    if let Some(cause) = cause(status) {
        text += &format!("; {cause}");
    }
    (
        if status.warnings.is_empty() {
            Level::Ok
        } else {
            Level::Warning
        },
        text,
    )
}

/// Says which hosts have the clients, with a verb that claims no more than the evidence shows.
fn assignment(status: &Status, verb: &str) -> String {
    let groups =
        group_by(main_services(status).map(|service| (active_hosts(status, service), service)));
    let phrase = |(hosts, services): &(Vec<&str>, Vec<&Service>)| {
        format!(
            "clients of {} {verb} {}",
            names(status, services),
            join_with_and(hosts)
        )
    };
    match &groups[..] {
        [(hosts, _)] => format!("clients {verb} {}", join_with_and(hosts)),
        _ if groups.len() <= MAX_GROUPS => groups.iter().map(phrase).collect::<Vec<_>>().join("; "),
        _ => format!(
            "clients of all {} services {verb} the hosts below",
            main_services(status).count()
        ),
    }
}

/// Returns the most important thing that differs from normal operation.
fn cause(status: &Status) -> Option<String> {
    let hosts_in = |role: Role| {
        let hosts = status
            .hosts
            .iter()
            .filter(|host| host_role(status, host) == role);
        let hosts: Vec<&str> = hosts.map(|host| host.name.as_str()).collect();
        let verb = match (role, hosts.len()) {
            (_, 0) => return None,
            (Role::NeverSeen, 1) => "was",
            (Role::NeverSeen, _) => "were",
            (_, 1) => "is",
            _ => "are",
        };
        Some(format!("{} {verb} {role}", join_with_and(&hosts)))
    };
    let unhealthy = || {
        let failing = status
            .warnings
            .iter()
            .filter(|warning| warning.code == service::SERVICE_UNHEALTHY.id);
        let places = failing
            .filter_map(|it| it.about.as_ref())
            .filter_map(|it| it.on.as_deref().zip(it.service.as_deref()));
        let by_host = group_by(places);
        let hosts = join_with_and(&by_host.iter().map(|(host, _)| host).collect::<Vec<_>>());
        let (_, first) = by_host.first()?;
        Some(
            match by_host.iter().all(|(_, services)| *services == first[..1]) {
                true => format!("{} is unhealthy on {hosts}", first[0]),
                false => format!("services are unhealthy on {hosts}"),
            },
        )
    };
    let is_explained_by_role = |it: &&Warning| {
        [
            cluster::HOST_LEFT.id,
            cluster::HOST_JOINING.id,
            cluster::STARTING.id,
        ]
        .contains(&&*it.code)
    };
    let warning = || {
        status
            .warnings
            .iter()
            .find(|it| !is_explained_by_role(it))
            .map(title)
    };
    [Role::Down, Role::Isolated, Role::NeverSeen]
        .into_iter()
        .find_map(hosts_in)
        .or_else(unhealthy)
        .or_else(warning)
        .or_else(|| {
            [
                Role::HeldDown,
                Role::Stopped,
                Role::Leaving,
                Role::Joining,
                Role::Drained,
            ]
            .into_iter()
            .find_map(hosts_in)
        })
}

fn active_checks<'a>(
    status: &'a Status,
    service: &'a Service,
) -> impl Iterator<Item = Option<CheckState>> {
    let standings = status
        .hosts
        .iter()
        .filter_map(|host| Standing::of(status, service, host));
    standings
        .filter(|standing| standing.percent > 0)
        .map(|standing| standing.check)
}

fn names(status: &Status, services: &[&Service]) -> String {
    match services {
        [only] if only.name == DEFAULT_SERVICE && status.services.len() == 1 => "the VIP".into(),
        _ => join_with_and(
            &services
                .iter()
                .map(|service| &service.name)
                .collect::<Vec<_>>(),
        ),
    }
}

/// Returns the title of a warning's code as part of a sentence.
fn title(warning: &Warning) -> String {
    let title = Code::find(&warning.code).map_or("see the warning below", |code| code.title);
    match title.split_at_checked(1) {
        Some((first, rest)) if !rest.starts_with(char::is_uppercase) => first.to_lowercase() + rest,
        _ => title.into(),
    }
}
