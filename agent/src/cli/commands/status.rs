//! `onemac status`: prints the hosts, then the warnings with their advice (most urgent first), then the details. On a
//! terminal, the output is truncated to one screen.

use std::collections::BTreeMap;
use std::io::{self, IsTerminal};
use std::path::Path;

use ratatui::termion;

use super::inspect::{full_status, sorted_status};
use super::{admin, backend_table};
use crate::config::setup;
use crate::control::messages::{Host, Status, Warning, format_slice_count};
use crate::doctor;
use crate::observe::conditions::{Unhealthy, host_state};
use crate::observe::summary::{WarningGroup, group_warnings, with_code};
use crate::util::error::Result;
use crate::util::names::{MAX_NAMES, join_abbreviated, wrap_words};
use crate::util::stdout::print_json;

/// Width of a row in the host table when the output is a file or a pipe.
const WIDTH: usize = 120;

/// Runs `onemac status`.
pub fn status(run_dir: &Path, json: bool) -> Result<()> {
    if json {
        return print_json(&full_status(run_dir)?);
    }
    let mut status = sorted_status(run_dir)?;
    let notes = local_server_warnings(&status);
    status.notes.extend(notes);
    let screen = io::stdout().is_terminal().then(termion::terminal_size).and_then(io::Result::ok);
    print!(
        "{}",
        text(&status, screen.map(|(width, height)| Screen { width: width.into(), height: height.into() }))
    );
    Ok(())
}

/// Size of a terminal, in characters.
#[derive(Clone, Copy)]
struct Screen {
    width: usize,
    height: usize,
}

/// Returns warnings about server processes on this host, which the CLI can inspect but the agent may not be able to.
fn local_server_warnings(status: &Status) -> Vec<Warning> {
    let config = setup::load_config(&status.process.config).ok();
    let host = config.as_ref().and_then(|config| Some((config, config.host(&status.host)?)));
    host.map_or(Vec::new(), |(config, host)| doctor::check_servers(config, host, Some(status.process.pid)))
}

fn text(s: &Status, screen: Option<Screen>) -> String {
    let mut parts = vec![heading(s), table(s, screen)];
    let troubles = group_warnings(s);
    let lines = |trouble: &WarningGroup| -> Vec<String> {
        trouble.lines().map(|what| format!("! {what}")).chain([format!("  -> {}", trouble.remedy)]).collect()
    };
    let code = troubles.first().map(|trouble| &trouble.code).filter(|code| !code.is_empty());
    let hint = code.map(|code| format!("For details, run: onemac explain {code}"));
    parts.push(troubles.iter().flat_map(lines).chain(hint).collect());
    parts.push(details(s));
    parts.push(servers(s));
    parts.extend(s.notes.iter().map(|note| {
        vec![format!("note: {}", with_code(&note.what, &note.code)), format!("  -> {}", note.advice)]
    }));
    parts.push(counters(s));
    parts.retain(|lines| !lines.is_empty());
    let lines = parts.join(&String::new());
    let lines = match screen {
        Some(screen) => {
            truncate_to_screen(lines.iter().flat_map(|line| wrap_line(line, screen.width)).collect(), screen)
        }
        None => lines,
    };
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Word-wraps a line that is too long. Table rows, recognised by their runs of spaces, are not wrapped.
fn wrap_line(line: &str, width: usize) -> Vec<String> {
    if line.chars().count() <= width || line.trim_start().contains("  ") {
        return vec![line.into()];
    }
    wrap_words(line.split(' '), width, 5)
}

/// Truncates the output to fit on the screen above the next prompt, and appends the number of omitted lines.
fn truncate_to_screen(lines: Vec<String>, Screen { width, height }: Screen) -> Vec<String> {
    let rows = |line: &String| line.chars().count().div_ceil(width.max(1)).max(1);
    let room = height.saturating_sub(1);
    if lines.iter().map(rows).sum::<usize>() <= room {
        return lines;
    }
    let mut used = 1;
    let fits = |line: &&String| {
        used += rows(line);
        used <= room
    };
    let shown = lines.iter().take_while(fits).count();
    let more = format!("... {} more lines; see `onemac status | less`", lines.len() - shown);
    lines.into_iter().take(shown).chain([more]).collect()
}

fn heading(s: &Status) -> Vec<String> {
    let (vips, link) = (s.describe_vips(), s.describe_link());
    vec![
        format!("cluster {}  VIP {}  {link}", s.cluster, join_abbreviated(&vips)),
        format!("host    {}  {}  {}  lease {} ms", s.host, s.state, membership(s), s.lease_ms),
    ]
}

/// Describes whether the hosts agree on the membership.
pub fn membership(s: &Status) -> String {
    match (&s.view.id, s.view.agreed) {
        (None, _) => "no membership yet".into(),
        (Some(id), true) => format!("membership agreed (view {id})"),
        (Some(id), false) => format!("membership NOT agreed (view {id})"),
    }
}

/// Renders the host table. If it would fill the screen, the local host and the hosts that are not serving are listed
/// first, and the rest are summarised as a count.
fn table(s: &Status, screen: Option<Screen>) -> Vec<String> {
    let width = s.hosts.iter().map(|h| h.name.len()).max().unwrap_or(0).max(4);
    let row = |host: &Host| {
        let mark = if host.name == s.host { '*' } else { ' ' };
        // A host that is down but still sends heartbeats is isolated: it reports that it receives nothing and serves no
        // clients.
        let is_heard = host.heard_ms.is_some_and(|ms| ms < s.expiry_ms);
        let state = if host.state == "gone" && is_heard { "isolated" } else { host_state(&host.state) };
        let (weight, heard) = (host.weight, format_last_seen(host, &s.host));
        let start = format!("{mark} {:width$}  {state:8}  {weight:>6}  {heard:>9}  ", host.name);
        let room = screen.map_or(WIDTH, |screen| screen.width).saturating_sub(start.len());
        start + &shares(host, s.slices, room)
    };
    let heads =
        format!("  {:width$}  {:8}  {:>6}  {:>9}  {:>13}", "HOST", "STATE", "WEIGHT", "LAST SEEN", "SLICES");
    let mut hosts: Vec<&Host> = s.hosts.iter().collect();
    let room = screen.map_or(usize::MAX, |screen| (screen.height / 2).max(3));
    let mut others = None;
    if hosts.len() > room {
        hosts.sort_by_key(|host| host.state == "serving" && host.name != s.host);
        let rest = hosts.split_off(room - 1);
        let all_serve = rest.iter().all(|host| host.state == "serving");
        others = Some(format!("  and {} others{}", rest.len(), if all_serve { ", all serving" } else { "" }));
    }
    [heads].into_iter().chain(hosts.into_iter().map(row)).chain(others).collect()
}

/// Formats the number of slices that a host accepts for each service, truncated to `room` columns. Services with the
/// same count are grouped.
fn shares(host: &Host, all: u32, room: usize) -> String {
    let mut by_count: BTreeMap<u32, Vec<&String>> = BTreeMap::new();
    for (service, count) in &host.slices {
        by_count.entry(*count).or_default().push(service);
    }
    let mut groups: Vec<(&u32, &Vec<&String>)> = by_count.iter().rev().collect();
    // With few services, use the same order in every row. With many, list the largest shares first.
    if host.slices.len() <= MAX_NAMES {
        groups.sort_by_key(|(_, services)| services[0]);
    }
    let share = |(count, services): (&u32, &Vec<&String>)| {
        let label = match host.slices.len() {
            0..=1 => String::new(),
            2..=MAX_NAMES => format!(" {}", join_abbreviated(services)),
            _ if services.len() == 1 => format!(" {}", services[0]),
            _ => format!(" {} services", services.len()),
        };
        format!("{count:>5} {:5.1} %{label}", f64::from(*count) * 100.0 / f64::from(all.max(1)))
    };
    let more = " ...";
    let mut text = String::new();
    for share in groups.into_iter().map(share) {
        if !text.is_empty() && text.len() + share.len() + more.len() > room {
            return text + more;
        }
        text += &share;
    }
    text
}

/// Formats the time since the last heartbeat from a host.
pub fn format_last_seen(host: &Host, me: &str) -> String {
    match host.heard_ms {
        _ if host.name == me => "-".into(),
        None => "never".into(),
        Some(ms) if ms < 10_000 => format!("{ms} ms"),
        Some(ms) => format!("{} s", ms / 1000),
    }
}

/// Returns lines describing handovers, drained hosts, and why hosts are not serving (unless a warning already covers
/// it).
pub fn details(s: &Status) -> Vec<String> {
    // A joining host does not take over any slices yet.
    let moves = s.services.iter().filter(|service| service.unsettled > 0 && s.state != "joining");
    let moves = moves.map(|service| {
        format!(
            "service {}: moving {} between {} and other hosts",
            service.name,
            format_slice_count(service.unsettled),
            s.host
        )
    });
    let of_host = |host: &Host| {
        let drained = match host.drained.len() {
            0 => None,
            all if all == s.services.len() => Some(format!("{} is drained (all services)", host.name)),
            _ => Some(format!("{} is drained ({})", host.name, join_abbreviated(&host.drained))),
        };
        let left = (host.connections > 0).then(|| {
            let of = format!("{} that it has handed over", format_slice_count(host.moving));
            format!(
                "{}: {}",
                host.name,
                admin::format_connections_left(host.connections, &of, Some(host.oldest_s.into()))
            )
        });
        drained.into_iter().chain(left)
    };
    moves.chain(s.hosts.iter().flat_map(of_host)).chain(not_serving(s)).collect()
}

/// Lists the hosts that are not serving a service, with the reasons.
fn not_serving(s: &Status) -> Vec<String> {
    let mut reasons: Vec<((String, String), Vec<&str>)> = Vec::new();
    let mut tell = |service, host: &str, why: &str| {
        let reason = (host.to_owned(), why.to_owned());
        match reasons.iter_mut().find(|(known, _)| *known == reason) {
            Some((_, services)) => services.push(service),
            None => reasons.push((reason, vec![service])),
        }
    };
    let warned = |service: &String, host: &String| {
        let about = s.warnings.iter().filter_map(|warning| warning.about.as_ref());
        about.clone().any(|it| it.service.as_ref() == Some(service) && it.on.as_ref() == Some(host))
    };
    for service in &s.services {
        for host in s.hosts.iter().filter(|h| h.alive && !h.drained.contains(&service.name)) {
            let standing = host.services.get(&service.name);
            let takes_part = host.state == "serving" || host.state == "draining";
            if let Some(why) = standing.and_then(|standing| standing.why.as_ref()).filter(|_| takes_part)
                && !warned(&service.name, &host.name)
            {
                tell(&service.name, &host.name, why);
            }
        }
        if let Some(seconds) = service.held_down_s.filter(|_| service.owned == 0) {
            let why = match service.why.as_deref().map(Unhealthy::decode) {
                Some(Unhealthy::PreemptDelay) => format!("`preempt_delay` expires in {seconds} s"),
                Some(Unhealthy::Flapping) => {
                    format!("the health check is flapping; held down for another {seconds} s")
                }
                _ => {
                    format!("even if the health check passes now, it stays held down for another {seconds} s")
                }
            };
            tell(&service.name, &s.host, &why);
        }
    }
    let line = |((host, why), services): ((String, String), Vec<&str>)| match services.len() {
        all if all > 1 && all == s.services.len() => format!("{host}: {why}"),
        _ => format!("{} on {host}: {why}", join_abbreviated(&services)),
    };
    reasons.into_iter().map(line).collect()
}

/// Renders the table of real servers for services in director mode.
fn servers(s: &Status) -> Vec<String> {
    let forwarded: Vec<_> = s.services.iter().filter(|service| !service.backends.is_empty()).collect();
    if forwarded.is_empty() {
        return Vec::new();
    }
    let table = backend_table::table(&forwarded);
    let by = forwarded
        .iter()
        .filter_map(|s| Some(format!("  {} is forwarded by {}", s.name, s.forwarded_by.as_ref()?)));
    table.lines().map(str::to_owned).chain(by).collect()
}

fn counters(s: &Status) -> Vec<String> {
    let dropped =
        s.xdp_dropped.map(|n| format!("XDP {}: dropped {n} packets that belong to other hosts", s.xdp));
    let table = s.conntrack.filter(|table| table.count > 0);
    let tracked =
        table.map(|table| format!("conntrack: {} of {} entries in use on this host", table.count, table.max));
    dropped.into_iter().chain(tracked).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::messages::{Problem, Service, ServiceEligibility, example};
    use crate::observe::conditions::{Condition, Failover};

    const SMALL: Screen = Screen { width: 80, height: 24 };

    /// Returns the status that the agent reports for two hosts with 64 unhealthy services, whose failure reasons differ
    /// only in the port.
    fn all_unhealthy() -> Status {
        let mut status = example();
        let service = status.services.remove(0);
        for number in 0..64 {
            let name = format!("service-{number:02}");
            status.services.push(Service { name: name.clone(), ..service.clone() });
            for host in &mut status.hosts {
                host.slices.insert(name.clone(), 341 + number % 5);
                let why = format!("192.0.2.53:{}/tcp: connection refused (1 more failed)", 8000 + number);
                let standing = ServiceEligibility {
                    eligible: true,
                    healthy: false,
                    why: Some(why.clone()),
                    moving: None,
                };
                host.services.insert(name.clone(), standing);
                let (service, host, failover) = (name.clone(), host.name.clone(), Failover::NoHealthyHost);
                let condition = Condition::ServiceUnhealthy { service, host, reason: why, failover };
                status.warnings.push(Problem::from(condition).into());
            }
        }
        status
    }

    #[test]
    fn many_unhealthy_services_are_summarised() {
        let mut status = all_unhealthy();
        status.hosts[1].drained = status.services.iter().map(|service| service.name.clone()).collect();
        let text = text(&status, Some(SMALL));
        assert!(text.lines().count() < 20, "{text}");
        for line in [
            "! services service-00, service-01, service-02 and 61 others are unhealthy on a,",
            "     b: connection refused [service-unhealthy]",
            "  -> no host is healthy, so clients still go to the unhealthy hosts; fix the",
            "For details, run: onemac explain service-unhealthy",
            "b is drained (all services)",
        ] {
            assert!(text.lines().any(|it| it == line), "{line} is missing in\n{text}");
        }
        assert!(text.contains("  512  50.0 % dns ..."), "{text}");
        assert_eq!(text.matches("refused").count(), 1, "each fact once:\n{text}");
    }

    #[test]
    fn single_failure_is_not_called_flapping() {
        for (reason, is_flapping) in [(Unhealthy::Failed("refused"), false), (Unhealthy::Flapping, true)] {
            let mut status = example();
            let service = &mut status.services[0];
            (service.why, service.held_down_s, service.owned) = (Some(reason.encode()), Some(2), 0);
            let lines = details(&status).join("\n");
            assert!(lines.contains("held down for another 2 s"), "{lines}");
            assert_eq!(lines.contains("flapping"), is_flapping, "{lines}");
        }
    }

    #[test]
    fn short_service_list_has_stable_order() {
        let of = |default, web| {
            let slices = [("default".to_owned(), default), ("web".to_owned(), web)].into();
            shares(&Host { slices, ..example().hosts.remove(0) }, 1024, WIDTH)
        };
        assert_eq!(of(342, 512), "  342  33.4 % default  512  50.0 % web");
        assert_eq!(of(341, 0), "  341  33.3 % default    0   0.0 % web");
    }

    #[test]
    fn truncated_output_keeps_hosts_and_most_severe_fault() {
        let mut status = all_unhealthy();
        let host = status.hosts[0].clone();
        status.hosts = (0..60).map(|n| Host { name: format!("h{n}"), ..host.clone() }).collect();
        status.hosts[50].state = "gone".into();
        for n in 0..40 {
            status.warnings.insert(0, Warning::example(format!("fault {n}"), format!("remedy {n}")));
        }
        let text = text(&status, Some(SMALL));
        let rows: usize = text.lines().map(|line| line.len().div_ceil(80).max(1)).sum();
        assert!(rows < 24, "{rows} rows:\n{text}");
        for words in [
            "  h50   down",
            "  and 49 others, all serving",
            "service-00, ",
            "-> no host is healthy",
            "more lines; ",
        ] {
            assert!(text.contains(words), "{words} is missing in\n{text}");
        }
        let whole = super::text(&status, None);
        assert!(whole.contains("  345  33.7 % 12 services  344  33.6 % 13 services ..."), "{whole}");
        assert!(whole.contains("fault 39") && whole.contains("h59"), "{whole}");
    }
}
