//! `onemac status`: prints a verdict, which host serves what, and the warnings with their advice
//! (most urgent first).
//!
//! Exactly one line starts with `host `, because scripts match on it. No other line may start with
//! a name or with text from a check.

mod check;
mod details;
mod screen;
mod services;

use std::path::Path;

pub use self::check::{check, nagios};
pub use self::details::format_last_seen;
pub use self::screen::Screen;
pub use self::services::{heading as service_heading, real_servers};
use super::inspect::{annotated_status, sorted_status};
use crate::config::setup;
use crate::control::messages::{Status, Warning};
use crate::doctor;
use crate::observe::overview::{self, Level, Role, Verdict};
use crate::observe::summary::{group_warnings, with_code};
use crate::util::error::Result;
use crate::util::names::join_abbreviated;
use crate::util::stdout::print_json;

/// Runs `onemac status`.
pub fn status(run_dir: &Path, json: bool, verbose: bool) -> Result<()> {
    if json {
        return print_json(&annotated_status(run_dir)?);
    }

    let mut status = sorted_status(run_dir)?;
    let notes = local_server_warnings(&status);
    status.notes.extend(notes);
    print!("{}", text(&status, Screen::of_stdout(), verbose));
    Ok(())
}

/// Returns warnings about server processes on this host, which the CLI can inspect but the agent
/// may not be able to.
fn local_server_warnings(status: &Status) -> Vec<Warning> {
    let Ok(config) = setup::load_config(&status.process.config) else {
        return Vec::new();
    };
    let Some(host) = config.host(&status.host) else {
        return Vec::new();
    };
    doctor::check_servers(&config, host, Some(status.process.pid))
}

/// Renders the status. On a terminal it is wrapped, and unless it is `verbose`, cut to one screen.
fn text(status: &Status, screen: Option<Screen>, verbose: bool) -> String {
    let mut head = vec![Verdict::of(status).to_string(), String::new()];
    head.extend(identity(status));
    let head = lay_out(head, screen);

    let mut services = lay_out(services::lines(status, verbose), screen);
    let mut advice = lay_out([warning_lines(status), note_lines(status)].concat(), screen);
    if advice.is_empty() && is_normal(status) {
        advice.push("No action is needed.".into());
    }

    // Never cut off the line that starts with `host `.
    let limit = screen.filter(|screen| !verbose && screen.rows(&head) < screen.room());
    if let Some(screen) = limit {
        // The advice matters more than the end of a long list of services.
        let other_rows = screen.rows(&head) + screen.rows(&advice) + 2;
        let room = screen.room().saturating_sub(other_rows);
        services = screen.truncate(services, room.max(screen.room() / 3));
    }

    let mut sections = vec![head, services, advice];
    if verbose {
        sections.push(lay_out(details::lines(status), screen));
    }

    let mut lines = join_sections(sections);
    if let Some(screen) = limit {
        lines = screen.truncate(lines, screen.room());
    }
    lines.into_iter().map(|line| line + "\n").collect()
}

/// Replaces control characters, and wraps the lines if they go to a terminal.
fn lay_out(lines: Vec<String>, screen: Option<Screen>) -> Vec<String> {
    let lines = lines.iter().map(|line| line.replace(char::is_control, " "));
    match screen {
        Some(screen) => lines.flat_map(|line| screen.wrap(&line)).collect(),
        None => lines.collect(),
    }
}

/// Joins the sections that are not empty, with a blank line between them.
fn join_sections(mut sections: Vec<Vec<String>>) -> Vec<String> {
    sections.retain(|lines| !lines.is_empty());
    sections.join(&String::new())
}

/// Returns the lines that name the cluster and this host.
pub fn identity(status: &Status) -> [String; 2] {
    let mut vips = status.describe_vips();
    if vips.is_empty() {
        vips.push("none".into());
    }

    [
        format!(
            "cluster {}  VIP {}",
            status.cluster,
            join_abbreviated(&vips)
        ),
        format!(
            "host    {}  {}",
            status.host,
            overview::local_activity(status)
        ),
    ]
}

/// Returns whether every host and real server is doing what the configuration says.
fn is_normal(status: &Status) -> bool {
    let has_usual_roles = status.hosts.iter().all(|host| {
        matches!(
            overview::host_role(status, host),
            Role::Active | Role::Standby | Role::WeightZero | Role::Unused
        )
    });
    let has_changed_servers = status
        .services
        .iter()
        .any(|service| !service.deviations.is_empty());
    has_usual_roles && !has_changed_servers && Verdict::of(status).level == Level::Ok
}

fn warning_lines(status: &Status) -> Vec<String> {
    let groups = group_warnings(status);
    let mut lines = Vec::new();
    for group in &groups {
        lines.extend(group.lines().map(|what| format!("! {what}")));
        lines.push(format!("  -> {}", group.remedy));
    }

    if let Some(first) = groups.first() {
        lines.push(format!("For details, run: onemac explain {}", first.code));
    }
    lines
}

/// Returns what is not a fault but is worth knowing: drains, remaining connections and notes.
pub fn note_lines(status: &Status) -> Vec<String> {
    let mut lines = Vec::new();
    for info in overview::infos(status) {
        lines.push(format!("info: {}", info.what));
        lines.extend(info.advice.map(|advice| format!("  -> {advice}")));
    }

    for note in &status.notes {
        lines.extend([
            format!("note: {}", with_code(&note.what, &note.code)),
            format!("  -> {}", note.advice),
        ]);
    }
    lines
}

#[cfg(test)]
mod tests;
