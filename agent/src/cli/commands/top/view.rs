//! Renders the screen. The output is plain ASCII, and no information is conveyed by colour alone.

use ratatui::Frame;
use ratatui::layout::{Constraint, Layout};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Wrap};

use super::board::{Board, Mode};
use crate::cli::commands::status;
use crate::control::messages::{Host, Status};
use crate::observe::events::{Event, Level};
use crate::observe::overview::{self, Role, Verdict};
use crate::observe::summary::group_warnings;

/// Minimum terminal size needed to show anything useful.
const MIN_SIZE: (u16, u16) = (40, 8);
/// Minimum terminal width at which events are shown next to the warnings.
const WIDE: u16 = 130;
/// Maximum width of the bar that shows a host's share.
const BAR: usize = 20;

pub fn draw(frame: &mut Frame, board: &Board) {
    let area = frame.area();
    if area.width < MIN_SIZE.0 || area.height < MIN_SIZE.1 {
        return frame.render_widget(Paragraph::new("terminal too small; press q to quit"), area);
    }
    let status = &board.status;
    // Reserve at least half of the screen for warnings.
    let hosts = (status.hosts.len() as u16 + 1).min((area.height - 4) / 2).max(2);
    let [head, table, rest, foot] = Layout::vertical([
        Constraint::Length(4),
        Constraint::Length(hosts),
        Constraint::Fill(1),
        Constraint::Length(1),
    ])
    .areas(area);
    frame.render_widget(Paragraph::new(heading(board)), head);
    frame.render_widget(Paragraph::new(rows(board, usize::from(hosts) - 1, area.width)), table);
    let rest = match area.width >= WIDE {
        false => rest,
        true => {
            let [left, right] = Layout::horizontal([Constraint::Fill(1); 2]).spacing(2).areas(rest);
            frame.render_widget(Paragraph::new(events(board)).wrap(Wrap { trim: false }), right);
            left
        }
    };
    frame.render_widget(Paragraph::new(details(board)).wrap(Wrap { trim: false }), rest);
    frame.render_widget(Paragraph::new(footer(board)), foot);
}

fn heading(board: &Board) -> Vec<Line<'static>> {
    let status = &board.status;
    let verdict = match &board.status_error {
        Some(why) => format!("AGENT NOT RESPONDING, data is stale: {why}"),
        None => Verdict::of(status).to_string(),
    };
    let mut lines = vec![Line::styled(verdict, Style::new().add_modifier(Modifier::BOLD))];
    lines.extend(status::identity(status).map(Line::raw));
    lines.extend(board.rates.map(|rates| Line::raw(format!("{}: {rates}", status.interface))));
    lines
}

/// Renders as many host rows as fit, scrolling to keep the selected host visible.
fn rows(board: &Board, room: usize, width: u16) -> Vec<Line<'static>> {
    let status = &board.status;
    let name = status.hosts.iter().map(|host| host.name.len()).max().unwrap_or(0).clamp(4, 16);
    let heading = format!("  {:name$}  {:14}  WEIGHT LAST SEEN  CLIENTS", "HOST", "ROLE");
    let from = (board.selected + 1).saturating_sub(room);
    let mut lines = vec![Line::styled(heading, Style::new().add_modifier(Modifier::BOLD))];
    for (number, host) in status.hosts.iter().enumerate().skip(from).take(room) {
        let mark = if number == board.selected { '>' } else { ' ' };
        let shown: String = host.name.chars().take(name).collect();
        let role = overview::host_role(status, host);
        let heard = status::format_last_seen(host, &status.host);
        let text = format!(
            "{mark} {shown:name$}  {role:14}  {:>6}  {heard:>8}   {}",
            host.weight,
            share(host, status)
        );
        let mut style = match (host.alive, role) {
            _ if !board.colours => Style::new(),
            (false, _) => Style::new().fg(Color::Red),
            (true, Role::Active | Role::Standby) => Style::new(),
            (true, _) => Style::new().fg(Color::Yellow),
        };
        if number == board.selected {
            style = style.add_modifier(Modifier::REVERSED);
        }
        lines.push(Line::styled(format!("{text:0$}", usize::from(width)), style));
    }
    lines
}

/// Formats the host's share of the clients.
fn share(host: &Host, status: &Status) -> String {
    let part = status.share(host);
    let bar = "#".repeat((part * BAR as f64).round() as usize);
    format!("{:5.1} % {bar}", part * 100.0)
}

/// Returns the lines below the table: faults (most severe first), then notes, then which host serves what.
fn details(board: &Board) -> Vec<Line<'static>> {
    let mut lines = vec![Line::default()];
    let bad = if board.colours { Style::new().fg(Color::Red) } else { Style::new() };
    for group in group_warnings(&board.status) {
        let what = group.lines();
        lines.extend(what.map(|what| Line::styled(format!("! {what}"), bad.add_modifier(Modifier::BOLD))));
        lines.push(Line::raw(format!("  -> {}", group.remedy)));
    }
    if lines.len() == 1 {
        lines.push(Line::raw("no warnings"));
    }
    lines.extend(status::note_lines(&board.status).into_iter().map(Line::raw));
    lines.push(Line::default());
    lines.extend(status::service_lines(&board.status, false).into_iter().map(Line::raw));
    lines
}

/// Renders recent events, newest first.
fn events(board: &Board) -> Vec<Line<'static>> {
    let line = |event: &Event| {
        let mark = if event.level == Level::Warning { '!' } else { ' ' };
        let host = if event.text.contains(&event.host) { String::new() } else { format!("{}: ", event.host) };
        Line::raw(format!("{} {mark} {host}{}", event.time.get(11..19).unwrap_or_default(), event.text))
    };
    [Line::default()].into_iter().chain(board.events.iter().rev().map(line)).collect()
}

fn footer(board: &Board) -> Line<'static> {
    let reversed = Style::new().add_modifier(Modifier::REVERSED);
    let host = board.host().map(|host| host.name.clone()).unwrap_or_default();
    match &board.mode {
        Mode::Confirming(question, _) => {
            Line::from(vec![Span::styled("y/n", reversed), Span::raw(format!(" {question}"))])
        }
        Mode::EditingWeight(typed) => {
            Line::raw(format!("New weight of {host}, 0 to 100: {typed}_  (Enter, Esc)"))
        }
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
