//! The HTML status page, which shows the cluster from this host's point of view. It is rendered
//! entirely on the server, so it works without JavaScript. The script only refreshes it.
//!
//! Any text on the page may be untrusted, such as names or responses from broken servers, so all of
//! it is escaped with [`Text`].

use std::fmt::{self, Display, Formatter, Write};

use crate::observe::events::{Event, Level};
use crate::observe::overview::{self, Role, Standing, Verdict};
use crate::observe::status::{CheckState, Host, Service, ServiceMode, Status};
use crate::observe::summary::{WarningGroup, group_warnings, with_code};
use crate::observe::traffic::Rates;
use crate::util::names::{format_age, join_abbreviated};

/// Contents of `/page.css`.
pub const STYLE: &str = include_str!("page.css");
/// Contents of `/page.js`.
pub const SCRIPT: &str = include_str!("page.js");

/// Maximum number of events shown.
const EVENTS: usize = 100;
/// Number of host colours. Hosts that share a colour are distinguished by name.
const COLOURS: usize = 8;
/// Radius of the ring chart's band, in SVG units.
const BAND: f64 = 70.0;

/// Untrusted text that is HTML-escaped when displayed.
struct Text<T>(T);

impl<T: Display> Display for Text<T> {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        for letter in self.0.to_string().chars() {
            match letter {
                '&' => f.write_str("&amp;")?,
                '<' => f.write_str("&lt;")?,
                '>' => f.write_str("&gt;")?,
                '"' => f.write_str("&quot;")?,
                '\'' => f.write_str("&#39;")?,
                letter => f.write_char(letter)?,
            }
        }
        Ok(())
    }
}

/// Renders the complete page.
pub fn html(status: &Status, rates: Option<Rates>, events: &[Event]) -> String {
    let warnings = group_warnings(status);
    let verdict = Verdict::of(status);
    let (level, mark) = match verdict.level {
        overview::Level::Ok => ("ok", "✓"),
        overview::Level::Warning => ("warning", "!"),
        overview::Level::Critical => ("critical", "✕"),
        overview::Level::Unknown => ("unknown", "?"),
    };

    let problems: String = warnings.iter().map(problem).collect();
    let rings: String = overview::main_services(status)
        .map(|service| ring(status, service))
        .collect();
    let hosts: String = status
        .hosts
        .iter()
        .enumerate()
        .map(|(index, host)| host_row(status, index, host))
        .collect();

    format!(
        r#"<!doctype html>
<html lang="en">
<head>
<meta charset="utf-8">
<meta name="viewport" content="width=device-width">
<meta name="color-scheme" content="light dark">
<title>{cluster} – onemac on {host}</title>
<link rel="stylesheet" href="/page.css">
<link rel="icon" href="data:,">
<noscript><meta http-equiv="refresh" content="5"></noscript>
<script src="/page.js" defer></script>
</head>
<body>
<p id="silence" role="status" hidden></p>
<main class="{level}">
<header>
<h1>{cluster}</h1>
<p>{vips} <span class="mac">{link}</span></p>
</header>
<p class="verdict"><b>{mark}</b> {verdict}</p>
{problems}{notes}
<section class="rings" aria-label="Share of clients per host">
{rings}</section>
<section>
<h2>Hosts</h2>
<div class="wide"><table>
<thead><tr><th>Host<th>Role<th>Last seen<th>Clients<th>Packets/s<th>Services</thead>
<tbody>
{hosts}</tbody>
</table></div>
</section>
<section>
<h2>This host: {host}</h2>
<dl>
{here}</dl>
</section>
<section>
<h2>Events</h2>
<ol class="events">
{events}</ol>
</section>
</main>
</body>
</html>
"#,
        cluster = Text(&status.cluster),
        host = Text(&status.host),
        vips = Text(status.describe_vips().join(" ")),
        link = Text(status.describe_link()),
        verdict = Text(verdict),
        notes = notes(status),
        here = local_details(status, rates),
        events = event_list(events),
    )
}

/// Renders what is worth knowing but is not a fault.
fn notes(status: &Status) -> String {
    let mut html = String::new();
    for info in overview::infos(status) {
        html += &note_box(&info.what, &info.advice.unwrap_or_default());
    }
    for note in &status.notes {
        html += &note_box(&with_code(&note.what, &note.code), &note.advice);
    }
    html
}

fn note_box(what: &str, advice: &str) -> String {
    format!(
        r#"<div class="problem note"><b>{}</b><p>{}</p></div>"#,
        Text(what),
        Text(advice)
    )
}

fn problem(group: &WarningGroup) -> String {
    let what: String = group
        .lines()
        .map(|what| format!("<b>{}</b>", Text(what)))
        .collect();
    let class = if group.urgent { " urgent" } else { "" };
    format!(
        r#"<div class="problem{class}">{what}<p>{}</p></div>"#,
        Text(&group.remedy)
    )
}

/// Renders a ring chart of each host's current share of a service.
fn ring(status: &Status, service: &Service) -> String {
    const MIN_LEGEND_PERCENT: f64 = 4.0;

    let total = f64::from(status.slices.max(1));
    let mut arcs = String::new();
    let mut legend = String::new();
    let mut shares = Vec::new();
    let mut served = 0.0;
    let mut has_healthy_host = false;

    for (index, host) in status.hosts.iter().enumerate() {
        let claimed = host.slices.get(&service.name).copied().unwrap_or(0);
        // The hosts' claims may overlap, but the arcs must not exceed a full circle.
        let slices = f64::from(claimed).min(total - served);
        if slices <= 0.0 {
            continue;
        }

        let is_healthy = host
            .services
            .get(&service.name)
            .is_none_or(|standing| standing.healthy);
        has_healthy_host |= is_healthy;
        let colour = if is_healthy {
            format!("c{}", index % COLOURS)
        } else {
            "bad".into()
        };
        arcs += &arc(&colour, served, slices, total);

        let share = slices * 100.0 / total;
        if share >= MIN_LEGEND_PERCENT {
            let _ = write!(
                legend,
                r#"<span><i class="{colour}"></i>{} {share:.0}&nbsp;%</span>"#,
                Text(&host.name)
            );
        }
        shares.push(format!("{} {share:.0} %", host.name));
        served += slices;
    }

    if served < total {
        shares.push(match service.mode {
            ServiceMode::Off => "off".into(),
            _ => format!("not served {:.0} %", (total - served) * 100.0 / total),
        });
    }

    let ports = Text(join_abbreviated(&service.ports));
    let outage = match served {
        0.0 => "not served",
        _ if !has_healthy_host => "no healthy host",
        _ => "",
    };

    format!(
        r#"<figure><p><b>{name}</b> {ports}</p>
<svg viewBox="-90 -90 180 180" role="img" aria-label="{name}: {}">
<circle class="nobody" r="{BAND}"/>
<g transform="rotate(-90)">{arcs}</g>
<text y="4">{outage}</text>
</svg><figcaption>{legend}</figcaption></figure>
"#,
        Text(shares.join(", ")),
        name = Text(&service.name),
    )
}

/// Renders the arc for `slices` out of `total` slices, beginning at the slice `start`.
fn arc(colour: &str, start: f64, slices: f64, total: f64) -> String {
    // Leave a gap between neighbouring arcs, unless one host has all the slices.
    let length = if slices < total {
        (slices - total / 250.0).max(total / 500.0)
    } else {
        total
    };
    let rest = total - length;
    let offset = -start;

    let dashes =
        format!(r#"stroke-dasharray="{length:.1} {rest:.1}" stroke-dashoffset="{offset:.1}""#);
    format!(r#"<circle class="{colour}" r="{BAND}" pathLength="{total}" {dashes}/>"#)
}

/// Renders one row of the hosts table.
fn host_row(status: &Status, index: usize, host: &Host) -> String {
    let role = overview::host_role(status, host);
    let share = status.share(host) * 100.0;
    let services = Vec::from_iter(overview::main_services(status));

    format!(
        concat!(
            r#"<tr class="{state}"><th scope="row"><i class="c{colour}"></i>{name}"#,
            "<td>{mark} {role}",
            "<td>{last_seen}",
            r#"<td><meter max="100" value="{share:.1}">{share:.0} %</meter> {share:.1} %"#,
            r#"<td class="rate">{rate}"#,
            "<td>{standings}\n",
        ),
        state = host.state,
        colour = index % COLOURS,
        name = Text(&host.name),
        mark = role_mark(role),
        role = role,
        last_seen = last_seen(status, host),
        share = share,
        rate = overview::packet_rate(&[host], &services),
        standings = standings(status, host),
    )
}

fn role_mark(role: Role) -> &'static str {
    match role {
        Role::Active => "●",
        Role::Standby | Role::WeightZero | Role::Unused => "○",
        Role::Drained | Role::Leaving | Role::Stopped => "▼",
        Role::Joining | Role::HeldDown => "▲",
        Role::OutOfService
        | Role::NoCarrier
        | Role::Isolated
        | Role::Down
        | Role::Unreachable
        | Role::NeverSeen => "✕",
    }
}

fn last_seen(status: &Status, host: &Host) -> String {
    match host.heard_ms {
        _ if host.name == status.host => "this host".into(),
        None => "never".into(),
        Some(ms) if ms < 10_000 => format!("{ms} ms ago"),
        Some(ms) => format!("{} ago", format_age(ms / 1000)),
    }
}

/// Renders the state of a host's services, with one line for those that are in the same state.
fn standings(status: &Status, host: &Host) -> String {
    if !host.alive {
        return String::new();
    }

    let standings = overview::main_services(status)
        .filter_map(|service| Some((Standing::of(status, service, host)?, service)));
    let lines: Vec<String> = overview::group_by(standings)
        .into_iter()
        .map(|(standing, services)| standing_line(host, standing, &services))
        .collect();
    lines.join("<br>")
}

/// Health check errors are omitted here because they are shown above the table.
fn standing_line(host: &Host, standing: Standing, services: &[&Service]) -> String {
    let class = if standing.check == Some(CheckState::Failing) {
        r#" class="bad""#
    } else {
        ""
    };

    let names: Vec<_> = services.iter().map(|service| &service.name).collect();
    let rate = overview::packet_rate(&[host], services);
    let text = format!("{}: {}", join_abbreviated(&names), standing.describe(&rate));
    format!("<span{class}>{}</span>", Text(text))
}

/// Renders the details of the local host.
fn local_details(status: &Status, rates: Option<Rates>) -> String {
    let view = match (&status.view.id, status.view.agreed) {
        (None, _) => "none yet".into(),
        (Some(id), true) => format!("{id}, agreed"),
        (Some(id), false) => format!(
            "{id}, not agreed for {:.1} s",
            status.view.disagreed_ms as f64 / 1000.0
        ),
    };
    let expiries = status.counters.leases_expired;
    let lease = format!(
        "{} ms remaining; expired {expiries} times since the agent started",
        status.lease_ms
    );
    let mut items = vec![("Lease", lease), ("Membership view", view)];

    if let Some(rates) = rates {
        items.push(("Traffic", format!("{}: {rates}", status.interface)));
    }
    if let Some(table) = status.conntrack {
        items.push((
            "Connections",
            format!("{} of {} conntrack entries in use", table.count, table.max),
        ));
    }

    let now_s = crate::util::clock::unix_ns() / 1_000_000_000;
    let uptime = format_age(now_s.saturating_sub(status.counters.started_s));
    let version = env!("CARGO_PKG_VERSION");
    items.push(("Agent", format!("{version}, up {uptime}")));

    items
        .iter()
        .map(|(label, value)| format!("<dt>{label}<dd>{}\n", Text(value)))
        .collect()
}

/// Renders the list of events, newest first.
fn event_list(events: &[Event]) -> String {
    if events.is_empty() {
        return "<li>No events yet.\n".into();
    }
    events.iter().rev().take(EVENTS).map(list_item).collect()
}

fn list_item(event: &Event) -> String {
    let (class, mark) = match event.level {
        Level::Warning => ("warning", "!"),
        Level::Info => ("", ""),
    };
    // Leave out the year and everything after the seconds.
    let short_time = event
        .time
        .get(5..19)
        .unwrap_or(&event.time)
        .replace('T', " ");

    format!(
        r#"<li class="{class}"><time datetime="{}">{}</time><b>{mark}</b><span>{}{}</span>
"#,
        Text(&event.time),
        Text(short_time),
        subject(event),
        Text(&event.text),
    )
}

/// Renders the host's name, unless the event's text already contains it.
fn subject(event: &Event) -> String {
    if event.text.contains(&event.host) {
        String::new()
    } else {
        format!("<em>{}</em> ", Text(&event.host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::events::{Events, Kind, NewEvent};
    use crate::observe::status::{ReducedShare, ShareReason, Warning, example};

    #[test]
    fn reduced_share_has_its_reason() {
        let mut status = example();
        for state in status.hosts[0].services.values_mut() {
            state.reduced_share = Some(ReducedShare {
                percent: 42,
                reason: ShareReason::Load,
            });
        }

        let page = html(&status, None, &[]);
        assert!(page.contains("weight reduced to 42 % (overload)"), "{page}");
    }

    #[test]
    fn untrusted_text_is_escaped() {
        let evil = "<script>alert('1')</script>\"&";
        let mut status = example();
        status.cluster = evil.into();
        status.host = evil.into();
        status.mac = evil.into();
        status.interface = evil.into();
        status.view.id = Some(evil.into());
        status.warnings = vec![Warning::example(evil, evil)];
        status.notes = vec![Warning::example(evil, evil)];
        status.services[0].name = evil.into();
        status.services[0].ports = vec![evil.into()];
        for host in &mut status.hosts {
            host.name = evil.into();
            host.slices = [(evil.into(), 512)].into();
            for standing in host.services.values_mut() {
                standing.why = Some(evil.into());
            }
        }
        let events = Events::new(evil, evil);
        events.record(NewEvent::warning(Kind::Warning, evil).service(evil));
        events.record(NewEvent::warning(Kind::Warning, "x").host(evil));
        let page = html(
            &status,
            Some(Rates {
                received: 1.0,
                accepted: None,
                sent: 2.0,
                dropped: None,
            }),
            &events.after(0),
        );
        assert!(
            !page.contains("<script>") && !page.contains("alert('"),
            "{page}"
        );
        assert!(page.contains("&lt;script&gt;alert(&#39;1&#39;)&lt;/script&gt;&quot;&amp;"));
    }

    #[test]
    fn levels_look_different_and_an_outage_has_no_healthy_colour() {
        let mut status = example();
        assert!(html(&status, None, &[]).contains(r#"<main class="ok">"#));
        status.warnings.push(Warning::example("a fault", "a fix"));
        assert!(html(&status, None, &[]).contains(r#"<main class="warning">"#));
        for standing in status
            .hosts
            .iter_mut()
            .flat_map(|host| host.services.values_mut())
        {
            (standing.healthy, standing.check) = (false, Some(CheckState::Failing));
        }
        let page = html(&status, None, &[]);
        assert!(
            page.contains(r#"<main class="critical">"#) && !page.contains(r#"<circle class="c"#),
            "{page}"
        );
    }

    #[test]
    fn ring_has_an_accessible_label() {
        let mut status = example();
        assert!(html(&status, None, &[]).contains(r#"aria-label="dns: a 50 %, b 50 %""#));
        status.hosts[1].slices.clear();
        assert!(html(&status, None, &[]).contains(r#"aria-label="dns: a 50 %, not served 50 %""#));
    }
}
