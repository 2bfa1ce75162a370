//! The HTML status page, which shows the cluster from this host's point of view. It is rendered
//! entirely on the server, so it works without JavaScript. The script only refreshes it.
//!
//! Any text on the page may be untrusted, such as names or responses from broken servers, so all of
//! it goes through [`escaped`].

mod services;
mod traffic;

use std::fmt::{self, Display, Write};

use crate::observe::events::{Event, Level};
use crate::observe::history::History;
use crate::observe::overview::{self, Verdict};
use crate::observe::status::{Host, Status};
use crate::observe::summary::{WarningGroup, group_warnings, with_code};
use crate::observe::traffic::Rates;
use crate::util::names::format_age;

/// Contents of `/page.css`.
pub const STYLE: &str = include_str!("page.css");
/// Contents of `/page.js`.
pub const SCRIPT: &str = include_str!("page.js");

/// Maximum number of events shown.
const EVENTS: usize = 100;

/// Displays untrusted text with HTML's special characters escaped.
fn escaped(text: impl Display) -> impl Display {
    fmt::from_fn(move |f| {
        for letter in text.to_string().chars() {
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
    })
}

/// Like [`escaped`], for a message in which backticks enclose commands and keys.
fn escaped_message(message: impl Display) -> impl Display {
    fmt::from_fn(move |f| {
        let message = message.to_string();
        let mut rest = message.as_str();

        while let Some((before, quoted)) = rest.split_once('`')
            && let Some((code, after)) = quoted.split_once('`')
        {
            write!(f, "{}<code>{}</code>", escaped(before), escaped(code))?;
            rest = after;
        }
        write!(f, "{}", escaped(rest))
    })
}

/// Renders the complete page.
pub fn html(status: &Status, history: &History, rates: Option<Rates>, events: &[Event]) -> String {
    let warnings = group_warnings(status);
    let verdict = Verdict::of(status);
    let (level, mark) = match verdict.level {
        overview::Level::Ok => ("ok", "✓"),
        overview::Level::Warning => ("warning", "!"),
        overview::Level::Critical => ("critical", "✕"),
        overview::Level::Unknown => ("unknown", "?"),
    };

    let problems: String = warnings.iter().map(problem).collect();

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
<p>{vips}</p>
</header>
<p class="verdict"><b>{mark}</b> {verdict}</p>
{problems}{notes}
{traffic}{real_servers}{services}<section>
<h2>Events <small>UTC</small></h2>
<ol class="events">
{events}</ol>
</section>
<section>
<h2>This host: {host}</h2>
<dl>
{here}</dl>
</section>
</main>
</body>
</html>
"#,
        cluster = escaped(&status.cluster),
        host = escaped(&status.host),
        vips = escaped(status.describe_vips().join(" ")),
        verdict = escaped_message(verdict),
        notes = notes(status),
        traffic = traffic::section(status, history),
        real_servers = services::real_servers(status),
        services = services::services(status),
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
        escaped_message(what),
        escaped_message(advice)
    )
}

fn problem(group: &WarningGroup) -> String {
    let what: String = group
        .lines()
        .map(|what| format!("<b>{}</b>", escaped_message(what)))
        .collect();
    let class = if group.urgent { " urgent" } else { "" };
    format!(
        r#"<div class="problem{class}">{what}<p>{}</p></div>"#,
        escaped_message(&group.remedy)
    )
}

fn last_seen(host: &Host) -> String {
    let name = &host.name;
    match host.heard_ms {
        None => format!("{name} never"),
        Some(ms) if ms < 10_000 => format!("{name} {ms} ms ago"),
        Some(ms) => format!("{name} {} ago", format_age(ms / 1000)),
    }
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
    let mut items = vec![
        ("Lease", lease),
        ("Membership view", view),
        ("Network", status.describe_link()),
    ];

    let peers = status.hosts.iter().filter(|host| host.name != status.host);
    let heartbeats: Vec<String> = peers.map(last_seen).collect();
    if !heartbeats.is_empty() {
        items.push(("Last seen", heartbeats.join(", ")));
    }
    if let Some(rates) = rates {
        items.push(("Interface", format!("{}: {rates}", status.interface)));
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
        .map(|(label, value)| format!("<dt>{label}<dd>{}\n", escaped_message(value)))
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
        escaped(&event.time),
        escaped(short_time),
        subject(event),
        escaped_message(&event.text),
    )
}

/// Renders the host's name, unless the event's text already contains it.
fn subject(event: &Event) -> String {
    if event.text.contains(&event.host) {
        String::new()
    } else {
        format!("<em>{}</em> ", escaped(&event.host))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::events::{Events, Kind, NewEvent};
    use crate::observe::status::{CheckState, ReducedShare, ShareReason, Warning, example};

    #[test]
    fn reduced_share_has_its_reason() {
        let mut status = example();
        for state in status.hosts[0].services.values_mut() {
            state.reduced_share = Some(ReducedShare {
                percent: 42,
                reason: ShareReason::Load,
            });
        }

        let page = html(&status, &History::default(), None, &[]);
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
            &History::default(),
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
    fn backticks_become_escaped_code() {
        let mut status = example();
        status.warnings = vec![Warning::example("odd ` <i>", "run `a <b>` or `c`")];

        let page = html(&status, &History::default(), None, &[]);
        assert!(
            page.contains("run <code>a &lt;b&gt;</code> or <code>c</code>"),
            "{page}"
        );
        assert!(page.contains("odd ` &lt;i&gt;"), "{page}");
    }

    #[test]
    fn partly_checked_service_says_so() {
        let mut status = example();
        status.services[0].checked_ports = vec![80];

        let page = html(&status, &History::default(), None, &[]);
        assert!(page.contains("only port 80 is checked"), "{page}");
    }

    #[test]
    fn levels_look_different() {
        let mut status = example();
        assert!(html(&status, &History::default(), None, &[]).contains(r#"<main class="ok">"#));
        status.warnings.push(Warning::example("a fault", "a fix"));
        assert!(
            html(&status, &History::default(), None, &[]).contains(r#"<main class="warning">"#)
        );
        for standing in status
            .hosts
            .iter_mut()
            .flat_map(|host| host.services.values_mut())
        {
            (standing.healthy, standing.check) = (false, CheckState::Failing);
        }
        let page = html(&status, &History::default(), None, &[]);
        assert!(
            page.contains(r#"<main class="critical">"#)
                && page.contains(r#"class="bad">unhealthy"#),
            "{page}"
        );
    }

    #[test]
    fn traffic_comes_first_and_shares_appear_once() {
        let page = html(&example(), &History::default(), None, &[]);
        let positions = ["Traffic", "Services", "Events", "Membership view"]
            .map(|title| page.find(title).unwrap());
        assert!(positions.is_sorted(), "{page}");
        assert_eq!(page.matches("50 %").count(), 2, "{page}");
    }
}
