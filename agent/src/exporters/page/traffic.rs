//! The traffic section, which has a chart for each host. All charts share one scale, so that uneven
//! load is visible at a glance.

use super::escaped;
use crate::observe::history::History;
use crate::observe::overview::{self, Role, format_rate};
use crate::observe::status::{Host, Status};

/// The size of a chart in SVG units. Each unit of its width is one column of the history.
const WIDTH: usize = 180;
const HEIGHT: f64 = 100.0;

pub fn section(status: &Status, history: &History) -> String {
    let scale = history.highest_rate().unwrap_or(0.0).max(1.0);
    let rows: String = status
        .hosts
        .iter()
        .map(|host| row(status, host, history, scale))
        .collect();

    format!(
        r#"<section class="traffic">
<h2>Traffic</h2>
{rows}<p class="axis"><span>{} min ago</span><span>same scale for all hosts</span><span>now</span></p>
</section>
"#,
        history.span_minutes()
    )
}

fn row(status: &Status, host: &Host, history: &History, scale: f64) -> String {
    let name = escaped(&host.name);
    let role = overview::host_role(status, host);
    let (role_class, mark) = role_style(role);
    let (class, badge) = match overview::worst_overload(host) {
        Some(overload) => ("host overloaded", format!(" <mark>{overload}</mark>")),
        None => ("host", String::new()),
    };

    let services = Vec::from_iter(overview::main_services(status));
    let current = overview::host_packet_rate(host, &services);
    let rate = match current {
        Some(rate) => format!("<b>{}</b> packets/s", format_rate(rate)),
        None => "not measured".into(),
    };
    let peak = match history.peak(&host.name, current) {
        Some(peak) if peak.rate > 0.0 => {
            format!("peak {} at {} UTC", format_rate(peak.rate), peak.time)
        }
        _ => String::new(),
    };
    let path = area(&history.columns(&host.name, WIDTH), scale);

    format!(
        r#"<div class="{class}">
<p><b>{name}</b> <span class="{role_class}">{mark} {role}</span>{badge}</p>
<svg viewBox="0 0 {WIDTH} {HEIGHT}" preserveAspectRatio="none" role="img" aria-label="Packet rate of {name}"><path d="{path}"/></svg>
<p class="rate">{rate} <small>{peak}</small></p>
</div>
"#
    )
}

/// Returns an SVG path with a closed shape for each run of known rates.
fn area(columns: &[Option<f64>], scale: f64) -> String {
    let mut path = String::new();
    let mut x = 0;

    for run in columns.chunk_by(|a, b| a.is_some() == b.is_some()) {
        let rates = run.iter().flatten();
        let steps: String = rates
            .map(|rate| format!("V{:.0}h1", HEIGHT * (1.0 - rate / scale)))
            .collect();
        if !steps.is_empty() {
            path += &format!("M{x} {HEIGHT}{steps}V{HEIGHT}Z");
        }
        x += run.len();
    }
    path
}

/// Returns a role's CSS class, and a mark for those who cannot see its colour.
fn role_style(role: Role) -> (&'static str, &'static str) {
    match role {
        Role::Active => ("", "●"),
        Role::Standby | Role::WeightZero | Role::Unused => ("", "○"),
        Role::Drained | Role::Leaving | Role::Stopped => ("warn", "▼"),
        Role::Joining | Role::NotHeardYet | Role::HeldDown => ("warn", "▲"),
        Role::OutOfService
        | Role::NoCarrier
        | Role::Isolated
        | Role::Down
        | Role::Unreachable
        | Role::NeverSeen => ("bad", "✕"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::status::{Overload, example};

    #[test]
    fn charts_share_a_scale_and_name_their_peaks() {
        let history = History::example(&[("a", &[800.0, 400.0]), ("b", &[8.0, 80.0])]);
        let html = section(&example(), &history);
        let (busy, quiet) = html.split_once("<b>b</b>").unwrap();

        assert!(
            busy.contains("peak 800 at 00:59") && busy.contains("V0h1V50h1"),
            "{busy}"
        );
        assert!(
            quiet.contains("peak 80 at 01:00") && quiet.contains("V99h1V90h1"),
            "{quiet}"
        );
    }

    #[test]
    fn unknown_rates_leave_a_gap() {
        let path = area(&[Some(1.0), None, Some(2.0)], 2.0);
        assert_eq!(path, "M0 100V50h1V100ZM2 100V0h1V100Z");
    }

    #[test]
    fn only_the_overloaded_host_is_marked() {
        let mut status = example();
        for state in status.hosts[1].services.values_mut() {
            state.overload = Some(Overload { loss_percent: None });
        }

        let html = section(&status, &History::default());
        let (first, second) = html.split_once("<b>b</b>").unwrap();
        assert!(
            !first.contains("<mark>") && second.contains("<mark>overloaded"),
            "{html}"
        );
    }
}
