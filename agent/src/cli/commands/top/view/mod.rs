//! Renders the screen. It needs only ASCII, and no information is conveyed by colour alone.

mod traffic;

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

use super::board::{Board, Mode};
use crate::cli::commands::backend_table::column_widths;
use crate::cli::commands::status::{self, Screen};
use crate::control::messages::{CheckState, Host, Service, Status};
use crate::observe::events::{Event, Level};
use crate::observe::overview::{self, Role, Standing, Verdict};
use crate::observe::summary::group_warnings;

/// Minimum terminal size needed to show anything useful.
const MIN_WIDTH: u16 = 40;
const MIN_HEIGHT: u16 = 8;
/// Minimum terminal width at which events are shown next to the warnings.
const WIDE: u16 = 130;
/// Number of rows that events get below the warnings, including their heading, unless the terminal
/// is very low.
const EVENT_ROWS: u16 = 5;
const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
const HEADER: [&str; 7] = [
    "HOST",
    "ROLE",
    "CLIENTS",
    "PACKETS/S",
    "HEALTH",
    "WEIGHT",
    "LAST SEEN",
];

pub fn draw(frame: &mut Frame, board: &Board) {
    let area = frame.area();
    if area.width < MIN_WIDTH || area.height < MIN_HEIGHT {
        frame.render_widget(Paragraph::new("terminal too small; press q to quit"), area);
        return;
    }

    let mut heading = wrap(heading(board), area.width);
    heading.extend(traffic::chart(board, area));
    heading.push(Line::default());
    let heading_rows = (heading.len() as u16).min(area.height / 2);
    // Reserve at least half of the screen for warnings and events.
    let table_rows = (board.status.hosts.len() as u16 + 1)
        .min((area.height - heading_rows) / 2)
        .max(2);
    let [heading_area, table_area, rest, footer_area] = Layout::vertical([
        Constraint::Length(heading_rows),
        Constraint::Length(table_rows),
        Constraint::Fill(1),
        Constraint::Length(1),
    ])
    .areas(area);
    let [details_area, events_area] = split_details_and_events(board, rest);

    let table = rows(board, usize::from(table_rows) - 1, area.width);
    let details = fit_details(board, details_area);
    let events = wrap(events(board), events_area.width);

    frame.render_widget(Paragraph::new(heading), heading_area);
    frame.render_widget(Paragraph::new(table), table_area);
    frame.render_widget(Paragraph::new(details), details_area);
    frame.render_widget(Paragraph::new(events), events_area);
    frame.render_widget(Paragraph::new(footer(board)), footer_area);
}

/// Puts the events next to the details on a wide terminal, and below them otherwise.
fn split_details_and_events(board: &Board, area: Rect) -> [Rect; 2] {
    if area.width >= WIDE {
        return Layout::horizontal([Constraint::Fill(1); 2])
            .spacing(2)
            .areas(area);
    }

    let room = area.height - EVENT_ROWS.min(area.height / 2);
    let needed = wrap(details(board), area.width).len().min(room.into());
    Layout::vertical([Constraint::Length(needed as u16), Constraint::Fill(1)]).areas(area)
}

fn fit_details(board: &Board, area: Rect) -> Vec<Line<'static>> {
    let mut details = wrap(details(board), area.width);
    if details.len() > area.height.into() {
        details.truncate(usize::from(area.height).saturating_sub(1));
        details.push(Line::raw("... see `onemac status` for more"));
    }
    details
}

/// Wraps lines as `onemac status` does.
fn wrap(lines: Vec<Line<'static>>, width: u16) -> Vec<Line<'static>> {
    let Some(screen) = Screen::new(width, MIN_HEIGHT) else {
        return lines;
    };

    let mut rows = Vec::new();
    for line in lines {
        for row in screen.wrap(&line.to_string()) {
            rows.push(Line::styled(row, line.style));
        }
    }
    rows
}

fn coloured(board: &Board, colour: Color) -> Style {
    if board.colours {
        Style::new().fg(colour)
    } else {
        Style::new()
    }
}

fn heading(board: &Board) -> Vec<Line<'static>> {
    let status = &board.status;
    let verdict = Verdict::of(status);
    let (text, colour) = match (&board.status_error, verdict.level) {
        (Some(why), _) => (
            format!("AGENT NOT RESPONDING, data is stale: {why}"),
            Color::Red,
        ),
        (None, overview::Level::Ok) => (verdict.to_string(), Color::Green),
        (None, overview::Level::Critical) => (verdict.to_string(), Color::Red),
        (None, _) => (verdict.to_string(), Color::Yellow),
    };

    let mut lines = vec![Line::styled(text, coloured(board, colour).patch(BOLD))];
    lines.extend(status::identity(status).map(Line::raw));
    lines
}

/// Renders as many host rows as fit, scrolling to keep the selected host visible.
fn rows(board: &Board, room: usize, width: u16) -> Vec<Line<'static>> {
    let status = &board.status;
    let header = HEADER.map(String::from);
    let table: Vec<_> = status
        .hosts
        .iter()
        .map(|host| cells(status, host))
        .collect();
    let columns = column_widths(table.iter().chain([&header]));

    let mut lines = vec![Line::styled(format_row(' ', &header, columns, width), BOLD)];
    let first_visible = (board.selected + 1).saturating_sub(room);
    for (index, row) in table.iter().enumerate().skip(first_visible).take(room) {
        let style = host_style(board, &status.hosts[index]);
        let (mark, style) = if index == board.selected {
            ('>', style.add_modifier(Modifier::REVERSED))
        } else {
            (' ', style)
        };
        lines.push(Line::styled(format_row(mark, row, columns, width), style));
    }
    lines
}

/// Aligns the cells, and pads the row to the width of the screen. The name gets at most half of it.
fn format_row(mark: char, row: &[String; 7], columns: [usize; 7], screen_width: u16) -> String {
    let screen_width = usize::from(screen_width);
    let [name_width, role_width, _, _, health_width, ..] = columns;
    let name_width = name_width.min(screen_width / 2);

    let [name, role, share, rate, health, weight, seen] = row;
    let left = format!("{mark} {name:name_width$.name_width$}  {role:role_width$}  {share:>7}");
    let text = format!("{left}  {rate:>9}  {health:health_width$}  {weight:>6}  {seen:>9}");
    format!("{text:screen_width$}")
}

fn host_style(board: &Board, host: &Host) -> Style {
    if !host.alive {
        return coloured(board, Color::Red);
    }
    if overview::worst_overload(host).is_some() {
        return coloured(board, Color::Yellow);
    }
    match overview::host_role(&board.status, host) {
        Role::Active | Role::Standby => Style::new(),
        _ => coloured(board, Color::Yellow),
    }
}

/// Sums up a host across all services.
fn cells(status: &Status, host: &Host) -> [String; 7] {
    let services: Vec<&Service> = overview::main_services(status).collect();
    let standings = services
        .iter()
        .filter_map(|service| Standing::of(status, service, host));
    let worst = standings.min_by_key(|standing| match standing.check {
        Some(CheckState::Failing) => 0,
        Some(CheckState::Pending) => 1,
        Some(CheckState::Passing) => 2,
        _ => 3,
    });

    let mut health = match (worst, overview::worst_overload(host)) {
        (Some(standing), Some(overload)) if standing.check != Some(CheckState::Failing) => {
            overload.to_string()
        }
        (Some(standing), _) => standing.health().into(),
        (None, _) => "-".into(),
    };
    let reduced = host
        .services
        .values()
        .filter_map(|state| state.reduced_share);
    if let Some(share) = reduced.min_by_key(|share| share.percent) {
        health = format!("{health}, {} {} %", share.reason.label(), share.percent);
    }

    [
        host.name.clone(),
        overview::host_role(status, host).to_string(),
        format!("{:.1} %", status.share(host) * 100.0),
        overview::packet_rate(&[host], &services),
        health,
        host.weight.to_string(),
        status::format_last_seen(host, &status.host),
    ]
}

/// Returns the lines below the table: faults (most severe first), notes, real servers, services
/// and this host's interface.
fn details(board: &Board) -> Vec<Line<'static>> {
    let status = &board.status;
    let mut lines = vec![Line::default()];

    let groups = group_warnings(status);
    for group in &groups {
        let colour = if group.urgent {
            Color::Red
        } else {
            Color::Yellow
        };
        let style = coloured(board, colour).patch(BOLD);
        for what in group.lines() {
            lines.push(Line::styled(format!("! {what}"), style));
        }
        lines.push(Line::raw(format!("  -> {}", group.remedy)));
    }
    if groups.is_empty() {
        lines.push(Line::raw("no warnings"));
    }

    lines.extend(status::note_lines(status).into_iter().map(Line::raw));
    lines.extend(status::real_servers(status).into_iter().map(Line::raw));
    lines.push(Line::default());
    lines.extend(services(board).into_iter().map(Line::raw));
    if let Some(rates) = board.rates {
        lines.push(Line::raw(format!("{}: {rates}", status.interface)));
    }
    lines
}

/// Lists the services, each with its state on the selected host if the table does not show that.
fn services(board: &Board) -> Vec<String> {
    let status = &board.status;
    let has_several = overview::main_services(status).count() > 1;

    let mut lines = Vec::new();
    for service in overview::main_services(status) {
        lines.push(status::service_heading(status, &[service]));
        if let Some(host) = board.host().filter(|host| host.alive)
            && let Some(standing) = Standing::of(status, service, host)
            && (has_several || standing.remark.is_some())
        {
            let rate = overview::packet_rate(&[host], &[service]);
            lines.push(format!("  on {}: {}", host.name, standing.describe(&rate)));
        }
    }
    lines
}

/// Renders recent events, newest first.
fn events(board: &Board) -> Vec<Line<'static>> {
    let mut lines = vec![Line::default(), Line::styled("EVENTS (UTC)", BOLD)];
    lines.extend(board.events.iter().rev().map(event_line));
    lines
}

fn event_line(event: &Event) -> Line<'static> {
    let time_of_day = event.time.get(11..19).unwrap_or_default();
    let mark = if event.level == Level::Warning {
        "! "
    } else {
        ""
    };
    let host = if event.text.contains(&event.host) {
        String::new()
    } else {
        format!("{}: ", event.host)
    };

    Line::raw(format!("{time_of_day} {mark}{host}{}", event.text))
}

fn footer(board: &Board) -> Line<'static> {
    let reversed = Style::new().add_modifier(Modifier::REVERSED);
    let host = board
        .host()
        .map(|host| host.name.clone())
        .unwrap_or_default();

    match &board.mode {
        Mode::Confirming(question, _) => Line::from(vec![
            Span::styled("y/n", reversed),
            Span::raw(format!(" {question}")),
        ]),
        Mode::EditingWeight(typed) => Line::raw(format!(
            "New weight of {host}, 0 to 100: {typed}_  (Enter, Esc)"
        )),
        Mode::Watching => match &board.message {
            Some(message) => {
                let message = message.lines().next().unwrap_or_default();
                Line::raw(format!("{message}   (d drain, r resume, w weight, q quit)"))
            }
            None => Line::raw("up/down select host   d drain   r resume   w weight   q quit"),
        },
    }
}

#[cfg(test)]
mod tests;
