//! Renders the screen. The output is plain ASCII, and no information is conveyed by colour alone.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::Paragraph;

use super::board::{Board, Mode};
use crate::cli::commands::status::{self, Screen};
use crate::control::messages::{CheckState, Host, Service, Status};
use crate::observe::events::{Event, Level};
use crate::observe::overview::{self, Role, Standing, Verdict};
use crate::observe::summary::group_warnings;

/// Minimum terminal size needed to show anything useful.
const MIN_SIZE: (u16, u16) = (40, 8);
/// Minimum terminal width at which events are shown next to the warnings.
const WIDE: u16 = 130;
/// Number of rows that events get below the warnings, including their heading, unless the terminal
/// is very low.
const EVENT_ROWS: u16 = 5;
const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);

pub fn draw(frame: &mut Frame, board: &Board) {
    let area = frame.area();
    if area.width < MIN_SIZE.0 || area.height < MIN_SIZE.1 {
        return frame.render_widget(Paragraph::new("terminal too small; press q to quit"), area);
    }
    let heading = wrap(heading(board), area.width);
    let heading_rows = (heading.len() as u16).min(area.height / 2);
    // Reserve at least half of the screen for warnings and events.
    let hosts = (board.status.hosts.len() as u16 + 1)
        .min((area.height - heading_rows) / 2)
        .max(2);
    let [head, table, rest, foot] = Layout::vertical([
        Constraint::Length(heading_rows),
        Constraint::Length(hosts),
        Constraint::Fill(1),
        Constraint::Length(1),
    ])
    .areas(area);
    let [first, second] = if area.width >= WIDE {
        Layout::horizontal([Constraint::Fill(1); 2])
            .spacing(2)
            .areas(rest)
    } else {
        let room = rest.height - EVENT_ROWS.min(rest.height / 2);
        let needed = wrap(details(board), rest.width).len().min(room.into());
        Layout::vertical([Constraint::Length(needed as u16), Constraint::Fill(1)]).areas(rest)
    };
    let mut details = wrap(details(board), first.width);
    if details.len() > first.height.into() {
        details.truncate(usize::from(first.height).saturating_sub(1));
        details.push(Line::raw("... see `onemac status` for more"));
    }
    frame.render_widget(Paragraph::new(heading), head);
    frame.render_widget(
        Paragraph::new(rows(board, usize::from(hosts) - 1, area.width)),
        table,
    );
    frame.render_widget(Paragraph::new(details), first);
    frame.render_widget(Paragraph::new(wrap(events(board), second.width)), second);
    frame.render_widget(Paragraph::new(footer(board)), foot);
}

/// Wraps lines as `onemac status` does.
fn wrap(lines: Vec<Line<'static>>, width: u16) -> Vec<Line<'static>> {
    let Some(screen) = Screen::new(width, MIN_SIZE.1) else {
        return lines;
    };
    let rows = |line: Line<'static>| {
        screen
            .wrap(&line.to_string())
            .into_iter()
            .map(move |row| Line::styled(row, line.style))
    };
    lines.into_iter().flat_map(rows).collect()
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
    lines.extend(
        board
            .rates
            .map(|rates| Line::raw(format!("{}: {rates}", status.interface))),
    );
    lines.push(Line::default());
    lines
}

/// Renders as many host rows as fit, scrolling to keep the selected host visible.
fn rows(board: &Board, room: usize, width: u16) -> Vec<Line<'static>> {
    let status = &board.status;
    let header = [
        "HOST",
        "ROLE",
        "CLIENTS",
        "PACKETS/S",
        "HEALTH",
        "WEIGHT",
        "LAST SEEN",
    ]
    .map(String::from);
    let table: Vec<_> = status
        .hosts
        .iter()
        .map(|host| cells(status, host))
        .collect();
    let widest = |column: usize| {
        table
            .iter()
            .chain([&header])
            .map(|row| row[column].len())
            .max()
            .unwrap_or(0)
    };
    let (names, roles, healths) = (widest(0).min(usize::from(width) / 2), widest(1), widest(4));
    let line = |mark: char, [name, role, share, rate, health, weight, seen]: &[String; 7]| {
        let left = format!("{mark} {name:names$.names$}  {role:roles$}  {share:>7}  {rate:>9}");
        let text = format!("{left}  {health:healths$}  {weight:>6}  {seen:>9}");
        format!("{text:0$}", usize::from(width))
    };
    let from = (board.selected + 1).saturating_sub(room);
    let mut lines = vec![Line::styled(line(' ', &header), BOLD)];
    for (number, (host, row)) in status
        .hosts
        .iter()
        .zip(&table)
        .enumerate()
        .skip(from)
        .take(room)
    {
        let style = match (host.alive, overview::host_role(status, host)) {
            (false, _) => coloured(board, Color::Red),
            (true, Role::Active | Role::Standby) => Style::new(),
            (true, _) => coloured(board, Color::Yellow),
        };
        lines.push(if number == board.selected {
            Line::styled(line('>', row), style.add_modifier(Modifier::REVERSED))
        } else {
            Line::styled(line(' ', row), style)
        });
    }
    lines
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
    [
        host.name.clone(),
        overview::host_role(status, host).to_string(),
        format!("{:.1} %", status.share(host) * 100.0),
        overview::packet_rate(&[host], &services),
        worst.map_or("-", |standing| standing.health()).into(),
        host.weight.to_string(),
        status::format_last_seen(host, &status.host),
    ]
}

/// Returns the lines below the table: faults (most severe first), then notes, then the services.
fn details(board: &Board) -> Vec<Line<'static>> {
    let mut lines = vec![Line::default()];
    for group in group_warnings(&board.status) {
        let style = coloured(
            board,
            if group.urgent {
                Color::Red
            } else {
                Color::Yellow
            },
        )
        .patch(BOLD);
        lines.extend(
            group
                .lines()
                .map(|what| Line::styled(format!("! {what}"), style)),
        );
        lines.push(Line::raw(format!("  -> {}", group.remedy)));
    }
    if lines.len() == 1 {
        lines.push(Line::raw("no warnings"));
    }
    lines.extend(status::note_lines(&board.status).into_iter().map(Line::raw));
    lines.push(Line::default());
    lines.extend(
        services(board)
            .into_iter()
            .chain(status::real_servers(&board.status))
            .map(Line::raw),
    );
    lines
}

/// Lists the services, each with its state on the selected host if the table does not show that.
fn services(board: &Board) -> Vec<String> {
    let (status, mut lines) = (&board.status, Vec::new());
    let has_several = overview::main_services(status).count() > 1;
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
    let line = |event: &Event| {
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
        Line::raw(format!(
            "{} {mark}{host}{}",
            event.time.get(11..19).unwrap_or_default(),
            event.text
        ))
    };
    [Line::default(), Line::styled("EVENTS (UTC)", BOLD)]
        .into_iter()
        .chain(board.events.iter().rev().map(line))
        .collect()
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
