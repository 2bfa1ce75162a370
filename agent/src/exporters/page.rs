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
    let s = status;
    let warnings = group_warnings(s);
    let verdict = Verdict::of(s);
    let (level, mark) = match verdict.level {
        overview::Level::Ok => ("ok", "✓"),
        overview::Level::Warning => ("warning", "!"),
        overview::Level::Critical => ("critical", "✕"),
        overview::Level::Unknown => ("unknown", "?"),
    };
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
        cluster = Text(&s.cluster),
        host = Text(&s.host),
        vips = Text(s.describe_vips().join(" ")),
        link = Text(s.describe_link()),
        verdict = Text(verdict),
        notes = notes(s),
        problems = warnings.iter().map(problem).collect::<String>(),
        rings = overview::main_services(s)
            .map(|service| ring(s, service))
            .collect::<String>(),
        hosts = s
            .hosts
            .iter()
            .enumerate()
            .map(|(i, h)| row(s, i, h))
            .collect::<String>(),
        here = local_details(s, rates),
        events = list(events),
    )
}

/// Renders what is worth knowing but is not a fault.
fn notes(s: &Status) -> String {
    let infos = overview::infos(s)
        .into_iter()
        .map(|info| (info.what, info.advice.unwrap_or_default()));
    let notes = s
        .notes
        .iter()
        .map(|note| (with_code(&note.what, &note.code), note.advice.clone()));
    let note = |(what, advice)| {
        format!(
            r#"<div class="problem note"><b>{}</b><p>{}</p></div>"#,
            Text(what),
            Text(advice)
        )
    };
    infos.chain(notes).map(note).collect()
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
fn ring(s: &Status, service: &Service) -> String {
    let all = f64::from(s.slices.max(1));
    let (mut arcs, mut legend, mut shares) = (String::new(), String::new(), Vec::new());
    let (mut from, mut has_healthy_host) = (0.0, false);
    for (i, host) in s.hosts.iter().enumerate() {
        let slices =
            f64::from(host.slices.get(&service.name).copied().unwrap_or(0)).min(all - from);
        if slices <= 0.0 {
            continue;
        }
        let share = slices * 100.0 / all;
        let is_healthy = host
            .services
            .get(&service.name)
            .is_none_or(|standing| standing.healthy);
        has_healthy_host |= is_healthy;
        let colour = if is_healthy {
            format!("c{}", i % COLOURS)
        } else {
            "bad".into()
        };
        // Leave a gap between neighbouring arcs, unless one host has all the slices.
        let arc = if slices < all {
            (slices - all / 250.0).max(all / 500.0)
        } else {
            all
        };
        let _ = write!(
            arcs,
            r#"<circle class="{colour}" r="{BAND}" pathLength="{all}" stroke-dasharray="{arc:.1} {:.1}" stroke-dashoffset="{:.1}"/>"#,
            all - arc,
            -from
        );
        if share >= 4.0 {
            let _ = write!(
                legend,
                r#"<span><i class="{colour}"></i>{} {share:.0}&nbsp;%</span>"#,
                Text(&host.name)
            );
        }
        shares.push(format!("{} {share:.0} %", host.name));
        from += slices;
    }
    if from < all {
        shares.push(match service.mode {
            ServiceMode::Off => "off".into(),
            _ => format!("not served {:.0} %", (all - from) * 100.0 / all),
        });
    }
    let ports = Text(join_abbreviated(&service.ports));
    let outage = match from {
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

/// Renders one row of the hosts table.
fn row(s: &Status, i: usize, h: &Host) -> String {
    let role = overview::host_role(s, h);
    let mark = match role {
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
    };
    let heard = match h.heard_ms {
        _ if h.name == s.host => "this host".into(),
        None => "never".into(),
        Some(ms) if ms < 10_000 => format!("{ms} ms ago"),
        Some(ms) => format!("{} ago", format_age(ms / 1000)),
    };
    let share = s.share(h) * 100.0;
    let rate = overview::packet_rate(&[h], &Vec::from_iter(overview::main_services(s)));
    let standings = overview::main_services(s).filter(|_| h.alive);
    let standings = standings.filter_map(|service| Some((Standing::of(s, service, h)?, service)));
    // Health check errors are omitted here because they are shown above the table.
    let describe = |(standing, services): (Standing, Vec<&Service>)| {
        let class = if standing.check == Some(CheckState::Failing) {
            r#" class="bad""#
        } else {
            ""
        };
        let names = join_abbreviated(
            &services
                .iter()
                .map(|service| &service.name)
                .collect::<Vec<_>>(),
        );
        let text = format!(
            "{names}: {}",
            standing.describe(&overview::packet_rate(&[h], &services))
        );
        format!("<span{class}>{}</span>", Text(text))
    };
    let services: Vec<String> = overview::group_by(standings)
        .into_iter()
        .map(describe)
        .collect();
    format!(
        r#"<tr class="{}"><th scope="row"><i class="c{}"></i>{}<td>{mark} {}<td>{heard}<td><meter max="100" value="{share:.1}">{share:.0} %</meter> {share:.1} %<td class="rate">{rate}<td>{}
"#,
        h.state,
        i % COLOURS,
        Text(&h.name),
        role,
        services.join("<br>"),
    )
}

/// Renders the details of the local host.
fn local_details(s: &Status, rates: Option<Rates>) -> String {
    let view = match (&s.view.id, s.view.agreed) {
        (None, _) => "none yet".into(),
        (Some(id), true) => format!("{id}, agreed"),
        (Some(id), false) => format!(
            "{id}, not agreed for {:.1} s",
            s.view.disagreed_ms as f64 / 1000.0
        ),
    };
    let expiries = s.counters.leases_expired;
    let mut items = vec![
        (
            "Lease",
            format!(
                "{} ms remaining; expired {expiries} times since the agent started",
                s.lease_ms
            ),
        ),
        ("Membership view", view),
    ];
    if let Some(rates) = rates {
        items.push(("Traffic", format!("{}: {rates}", s.interface)));
    }
    if let Some(table) = s.conntrack {
        items.push((
            "Connections",
            format!("{} of {} conntrack entries in use", table.count, table.max),
        ));
    }
    let up = crate::util::clock::unix_ns() / 1_000_000_000;
    items.push((
        "Agent",
        format!(
            "{}, up {}",
            env!("CARGO_PKG_VERSION"),
            format_age(up.saturating_sub(s.counters.started_s))
        ),
    ));
    items
        .iter()
        .map(|(what, is)| format!("<dt>{what}<dd>{}\n", Text(is)))
        .collect()
}

/// Renders the list of events, newest first.
fn list(events: &[Event]) -> String {
    let item = |event: &Event| {
        let (class, mark) = match event.level {
            Level::Warning => ("warning", "!"),
            Level::Info => ("", ""),
        };
        let short = event
            .time
            .get(5..19)
            .unwrap_or(&event.time)
            .replace('T', " ");
        format!(
            r#"<li class="{class}"><time datetime="{}">{}</time><b>{mark}</b><span>{}{}</span>
"#,
            Text(&event.time),
            Text(short),
            subject(event),
            Text(&event.text),
        )
    };
    match events.is_empty() {
        true => "<li>No events yet.\n".into(),
        false => events.iter().rev().take(EVENTS).map(item).collect(),
    }
}

/// Renders the host's name, unless the event's text already contains it.
fn subject(event: &Event) -> String {
    match event.text.contains(&event.host) {
        true => String::new(),
        false => format!("<em>{}</em> ", Text(&event.host)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::events::{Events, Kind, NewEvent};
    use crate::observe::status::{Warning, example};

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
