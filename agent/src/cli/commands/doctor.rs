//! `onemac doctor`: prints the diagnostic report as text or JSON.

use std::path::Path;

use serde_json::{Map, Value};

use crate::doctor::{self, Finding, Report};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;
use crate::util::stdout::print_json;

pub fn doctor(file: Option<&Path>, host: Option<&str>, run_dir: &Path, json: bool) -> Result<()> {
    let examination = runtime()?.block_on(async {
        match file {
            Some(file) => doctor::check_before_start(file, host).await,
            None => doctor::check_running_agent(run_dir).await,
        }
    })?;
    let report = &examination.report;
    match json {
        true => print_json(report)?,
        false => print!("{}", text(report)),
    }
    match examination.agent_missing {
        true => Err(Failure::NoAgent("no agent is running on this host".into())),
        false => verdict(report),
    }
}

/// Checks this host before its first start, and prints only what needs attention.
pub fn summarise(file: &Path, host: &str) -> Result<()> {
    let report = runtime()?.block_on(doctor::check_before_start(file, Some(host)))?.report;
    let passed = report.findings.iter().filter(|finding| finding.is_ok()).count();
    println!("{}ok  {passed} checks of `onemac doctor` passed", problems_and_notes(&report));
    verdict(&report)
}

fn verdict(report: &Report) -> Result<()> {
    match report.failure_count() {
        0 => Ok(()),
        bad => Err(failed!("{bad} of {} checks failed", report.findings.len())),
    }
}

/// Formats the report as text, with problems first, then notes, then the checks that passed.
fn text(report: &Report) -> String {
    let mut text = problems_and_notes(report);
    for finding in report.findings.iter().filter(|finding| finding.is_ok()) {
        text += &format!("ok  {}\n", finding.what);
    }
    text + &matrix(&report.probe_ages)
}

fn problems_and_notes(report: &Report) -> String {
    let of = |wanted: fn(&Finding) -> bool| report.findings.iter().filter(move |finding| wanted(finding));
    let mut text = String::new();
    for Finding { what, why, advice, .. } in of(|finding| finding.bad) {
        text += &format!("! {what}\n  why: {why}\n  -> {advice}\n\n");
    }
    for Finding { what, why, advice, .. } in of(|finding| !finding.bad && !finding.is_ok()) {
        text += &format!("note: {what}\n  why: {why}\n  -> {advice}\n\n");
    }
    text
}

/// Formats the delivery probe table, with a row for each receiver and a column for each sender.
fn matrix(sees: &Map<String, Value>) -> String {
    if sees.is_empty() {
        return String::new();
    }
    let age = |seen: Option<&Value>, family: &str| match seen.and_then(|seen| seen.get(family)) {
        Some(Value::Number(ms)) => ms.to_string(),
        _ => "never".into(),
    };
    let width = sees.keys().map(String::len).max().unwrap_or(0).max(13);
    let mut text =
        "\nAge of the last delivery probe in ms, IPv4/IPv6 (rows: receiver, columns: sender)\n".to_owned();
    text += &format!("{:width$}", "");
    sees.keys().for_each(|host| text += &format!("  {host:>width$}"));
    for (host, seen) in sees {
        text += &format!("\n{host:width$}");
        for other in sees.keys() {
            let cell = match seen.get(other) {
                _ if other == host => "-".into(),
                seen => format!("{}/{}", age(seen, "v4_ms"), age(seen, "v6_ms")),
            };
            text += &format!("  {cell:>width$}");
        }
    }
    text + "\n"
}
