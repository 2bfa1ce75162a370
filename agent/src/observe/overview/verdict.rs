//! Sums up in one line whether clients are being served. It claims only what the checks and probes
//! show.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{
    Role, Standing, active_hosts, group_by, host_role, main_services, sees_no_active_host,
};
use crate::config::setup::DEFAULT_SERVICE;
use crate::observe::conditions::codes::{Code, Effect, cluster, network, service};
use crate::observe::status::{CheckState, Service, State, Status, Warning};
use crate::util::names::join_with_and;

/// Warnings that say no more than the role of the host does.
const EXPLAINED_BY_ROLE: &[&Code] = &[
    &cluster::HOST_LEFT,
    &cluster::HOST_JOINING,
    &cluster::STARTING,
];

/// Roles that the verdict mentions in preference to any warning, most important first.
const FAILED_ROLES: &[Role] = &[Role::Down, Role::Isolated, Role::NeverSeen];
/// Roles that the verdict mentions if there is nothing else to report.
const INACTIVE_ROLES: &[Role] = &[
    Role::HeldDown,
    Role::Stopped,
    Role::Leaving,
    Role::Joining,
    Role::NotHeardYet,
    Role::Drained,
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
        cut_off(status)
            .or_else(|| all_services_off(status))
            .or_else(|| unserved_clients(status))
            .or_else(|| unhealthy_everywhere(status))
            .or_else(|| urgent_warning(status))
            .or_else(|| unheard_owners(status))
            .or_else(|| possibly_harmful_warning(status))
            .unwrap_or_else(|| in_service(status))
    }

    fn new(level: Level, text: String) -> Self {
        Verdict { level, text }
    }
}

fn cut_off(status: &Status) -> Option<Verdict> {
    let unseen: Vec<&str> = status
        .hosts
        .iter()
        .filter(|host| !host.alive && host.state != State::Left)
        .map(|host| host.name.as_str())
        .collect();
    if unseen.is_empty() || !sees_no_active_host(status) {
        return None;
    }

    let me = &status.host;
    let unseen = join_with_and(&unseen);
    let text = format!("{me} is not serving clients, and cannot tell whether {unseen} can");
    Some(Verdict::new(Level::Unknown, text))
}

fn all_services_off(status: &Status) -> Option<Verdict> {
    if main_services(status).next().is_some() {
        return None;
    }

    let which = if status.services.len() == 1 {
        "the"
    } else {
        "every"
    };
    let text = format!("no clients are served, because {which} service has `mode: off`");
    Some(Verdict::new(Level::Warning, text))
}

/// Returns a verdict if some or all clients of a service have no host.
fn unserved_clients(status: &Status) -> Option<Verdict> {
    let unserved = known_services_where(status, |service| {
        active_hosts(status, service).is_empty() && !is_in_handover(status, service)
    });
    if let Some(names) = unserved {
        let text = format!("no host is serving {names}");
        return Some(Verdict::new(Level::Critical, text));
    }

    let partly_served = known_services_where(status, |service| {
        has_unserved_slices(status, service) && !is_in_handover(status, service)
    });
    if let Some(names) = partly_served {
        let text = format!("some clients of {names} have no host to serve them");
        return Some(Verdict::new(Level::Critical, text));
    }

    let names = known_services_where(status, |service| has_unserved_slices(status, service))?;
    let text = format!("clients of {names} are moving between hosts");
    Some(Verdict::new(Level::Warning, text))
}

/// Returns a verdict if it depends on hosts that have not been heard yet whether clients are served.
fn unheard_owners(status: &Status) -> Option<Verdict> {
    let names = services_where(status, |service| may_have_unheard_owner(status, service))?;
    let unheard = status.hosts.iter().filter(|host| host.unheard);
    let unheard = join_with_and(&Vec::from_iter(unheard.map(|host| &host.name)));

    let me = &status.host;
    let text = format!(
        "{me} has not heard from {unheard} since its agent restarted, so it cannot tell yet whether \
         all clients of {names} are served"
    );
    Some(Verdict::new(Level::Warning, text))
}

/// Returns whether the slices that no host is known to accept may be on one that is not heard yet.
fn may_have_unheard_owner(status: &Status, service: &Service) -> bool {
    let mut unheard = status.hosts.iter().filter(|host| host.unheard);
    has_unserved_slices(status, service)
        && unheard.any(|host| Standing::of(status, service, host).is_some())
}

/// During a handover, the hosts' reports can be a moment apart.
fn is_in_handover(status: &Status, service: &Service) -> bool {
    service.unsettled > 0 && status.view.agreed
}

fn has_unserved_slices(status: &Status, service: &Service) -> bool {
    let served: u32 = status
        .hosts
        .iter()
        .filter_map(|host| host.slices.get(&service.name))
        .sum();
    served < status.slices
}

/// Returns a verdict if a service has hosts, but none that is known to work.
fn unhealthy_everywhere(status: &Status) -> Option<Verdict> {
    if let Some(names) = services_where(status, lacks_real_servers) {
        let text = format!("too few real servers of {names} are healthy, so clients may fail");
        return Some(Verdict::new(Level::Critical, text));
    }

    let failing = known_services_where(status, |service| {
        all_active_hosts_report(status, service, CheckState::Failing)
    });
    if let Some(names) = failing {
        let text = format!("no healthy host is serving {names}, so clients probably fail");
        return Some(Verdict::new(Level::Critical, text));
    }

    let names = known_services_where(status, |service| {
        all_active_hosts_report(status, service, CheckState::Pending)
    })?;
    let text = format!("the first health check of {names} has not finished");
    Some(Verdict::new(Level::Warning, text))
}

fn lacks_real_servers(service: &Service) -> bool {
    let servers = &service.backends;
    let are_all_unhealthy = !servers.is_empty() && servers.iter().all(|server| !server.healthy);
    service.last_resort.is_some() || are_all_unhealthy
}

fn urgent_warning(status: &Status) -> Option<Verdict> {
    let mut urgent = status.warnings.iter().filter(|warning| warning.urgent);
    if urgent.clone().count() == 0 {
        return None;
    }

    let text = match urgent.find(|warning| warning.code != network::GATEWAY_UNREACHABLE.id) {
        Some(warning) if warning.code == cluster::HOST_DOWN.id => {
            "clients may be failing: the network may be partitioned".into()
        }
        Some(warning) if warning.code == service::TWO_PRIMARIES.id => {
            format!("writes may be lost: {}", title(warning))
        }
        Some(warning) => format!("clients may be failing: {}", title(warning)),
        // A router may forward packets although it ignores the probes.
        None => "a router answers no probes, so it is unknown whether the clients behind it are \
                 served"
            .into(),
    };
    Some(Verdict::new(Level::Critical, text))
}

fn possibly_harmful_warning(status: &Status) -> Option<Verdict> {
    let warning = status
        .warnings
        .iter()
        .find(|warning| !is_harmless(warning))?;
    let text = format!(
        "{}, but some may be failing: {}",
        assignment(status, "go to"),
        title(warning)
    );
    Some(Verdict::new(Level::Warning, text))
}

/// Whether a warning that is not urgent leaves the clients of the active hosts alone. One with a
/// code from a later release may not.
fn is_harmless(warning: &Warning) -> bool {
    let code = warning.cause.as_ref().unwrap_or(&warning.code);
    Code::find(code).is_some_and(|code| code.effect == Effect::Harmless)
}

/// Returns the verdict for a cluster in which nothing suggests that clients fail.
fn in_service(status: &Status) -> Verdict {
    let (checked, unchecked): (Vec<&Service>, Vec<&Service>) = main_services(status)
        .partition(|service| all_active_hosts_report(status, service, CheckState::Passing));

    let mut text = if !status.has_seen_a_peer() {
        // Only another host's probes can show that VIP traffic arrives.
        assignment(status, "should reach") + ", but that is untested until a second host runs"
    } else if checked.is_empty() {
        assignment(status, "go to")
    } else {
        assignment(status, "are served by")
    };

    if checked.is_empty() {
        text += " (no health check)";
    } else if !unchecked.is_empty() {
        text += &format!(" (no health check for {})", names(status, &unchecked));
    }
    if let Some(cause) = cause(status) {
        text += &format!("; {cause}");
    }

    let level = if status.warnings.is_empty() {
        Level::Ok
    } else {
        Level::Warning
    };
    Verdict::new(level, text)
}

/// Says which hosts have the clients, with a verb that claims no more than the evidence shows.
fn assignment(status: &Status, verb: &str) -> String {
    let groups =
        group_by(main_services(status).map(|service| (active_hosts(status, service), service)));
    if let [(hosts, _)] = &groups[..] {
        return format!("clients {verb} {}", join_with_and(hosts));
    }
    if groups.len() > MAX_GROUPS {
        let count = main_services(status).count();
        return format!("clients of all {count} services {verb} the hosts below");
    }

    let phrases = groups.iter().map(|(hosts, services)| {
        format!(
            "clients of {} {verb} {}",
            names(status, services),
            join_with_and(hosts)
        )
    });
    phrases.collect::<Vec<_>>().join("; ")
}

/// Returns the most important thing that differs from normal operation.
fn cause(status: &Status) -> Option<String> {
    hosts_in_first_role(status, FAILED_ROLES)
        .or_else(|| unhealthy_services(status))
        .or_else(|| first_warning_except(status, EXPLAINED_BY_ROLE).map(title))
        .or_else(|| hosts_in_first_role(status, INACTIVE_ROLES))
}

/// Returns a phrase such as "a and b are down", for the first of the roles that some host has.
fn hosts_in_first_role(status: &Status, roles: &[Role]) -> Option<String> {
    roles.iter().find_map(|&role| {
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
    })
}

/// Says on which hosts services are unhealthy, and names the service if it is only one.
fn unhealthy_services(status: &Status) -> Option<String> {
    let failing = status
        .warnings
        .iter()
        .filter(|warning| warning.code == service::SERVICE_UNHEALTHY.id);
    let hosts_and_services = failing
        .filter_map(|warning| warning.about.as_ref())
        .filter_map(|subject| subject.on.as_deref().zip(subject.service.as_deref()));
    let by_host = group_by(hosts_and_services);

    let (_, first_services) = by_host.first()?;
    let service = first_services[0];
    let is_only_service = by_host.iter().all(|(_, services)| *services == [service]);

    let hosts = join_with_and(&by_host.iter().map(|(host, _)| host).collect::<Vec<_>>());
    if is_only_service {
        Some(format!("{service} is unhealthy on {hosts}"))
    } else {
        Some(format!("services are unhealthy on {hosts}"))
    }
}

fn first_warning_except<'a>(status: &'a Status, ignored: &[&Code]) -> Option<&'a Warning> {
    status
        .warnings
        .iter()
        .find(|warning| ignored.iter().all(|code| code.id != warning.code))
}

fn all_active_hosts_report(status: &Status, service: &Service, check: CheckState) -> bool {
    let standings = status
        .hosts
        .iter()
        .filter_map(|host| Standing::of(status, service, host));
    standings
        .filter(|standing| standing.percent > 0)
        .all(|standing| standing.check == Some(check))
}

/// Like [`services_where`], but leaves out the services whose active hosts are not all known.
fn known_services_where(status: &Status, is_affected: impl Fn(&Service) -> bool) -> Option<String> {
    services_where(status, |service| {
        !may_have_unheard_owner(status, service) && is_affected(service)
    })
}

/// Names the affected services, or returns `None` if there are none.
fn services_where(status: &Status, is_affected: impl Fn(&Service) -> bool) -> Option<String> {
    let affected: Vec<&Service> = main_services(status)
        .filter(|service| is_affected(service))
        .collect();
    (!affected.is_empty()).then(|| names(status, &affected))
}

fn names(status: &Status, services: &[&Service]) -> String {
    match services {
        [only] if only.name == DEFAULT_SERVICE && status.services.len() == 1 => "the VIP".into(),
        _ => {
            let names: Vec<&String> = services.iter().map(|service| &service.name).collect();
            join_with_and(&names)
        }
    }
}

/// Returns the title of a warning's code as part of a sentence.
fn title(warning: &Warning) -> String {
    let Some(cause) = &warning.cause else {
        return title_of_code(&warning.code);
    };

    let hosts = &warning.reported_by;
    let verb = if hosts.len() == 1 {
        "reports"
    } else {
        "report"
    };
    format!(
        "{} {verb} \"{}\"",
        join_with_and(hosts),
        title_of_code(cause)
    )
}

fn title_of_code(code: &str) -> String {
    let title = Code::find(code).map_or("see the warning below", |code| code.title);
    match title.split_at_checked(1) {
        Some((first, rest)) if !rest.starts_with(char::is_uppercase) => first.to_lowercase() + rest,
        _ => title.into(),
    }
}
