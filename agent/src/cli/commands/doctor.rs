//! `onemac doctor`: prints the diagnostic report as text or JSON.

use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use serde_json::{Map, Value};

use crate::doctor::{self, Finding, Report};
use crate::util::error::{Failure, Result};
use crate::util::runtime::runtime;
use crate::util::stdout::print_json;

/// How long a new agent may need to exchange probes with all other hosts.
const FIRST_PROBES: Duration = Duration::from_secs(10);

pub fn doctor(file: Option<&Path>, host: Option<&str>, run_dir: &Path, json: bool) -> Result<()> {
    let examination = runtime()?.block_on(async {
        match file {
            Some(file) => doctor::check_before_start(file, host).await,
            None => doctor::check_running_agent(run_dir).await,
        }
    })?;

    let report = &examination.report;
    if json {
        print_json(report)?;
    } else {
        print!("{}", text(report));
    }

    if examination.agent_missing {
        return Err(Failure::NoAgent("no agent is running on this host".into()));
    }
    verdict(report)
}

/// Checks this host before its first start, and prints only what needs attention.
pub fn summarise(file: &Path, host: &str) -> Result<()> {
    let report = runtime()?
        .block_on(doctor::check_before_start(file, Some(host)))?
        .report;
    let passed = report
        .findings
        .iter()
        .filter(|finding| finding.is_ok())
        .count();

    println!(
        "{}ok  {passed} checks of `onemac doctor` passed",
        problems_and_notes(&report)
    );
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
    text + &probes(&report.probe_ages, &report.vips, report.agent_uptime)
}

fn problems_and_notes(report: &Report) -> String {
    let problems = report.findings.iter().filter(|finding| finding.bad);
    let notes = report
        .findings
        .iter()
        .filter(|finding| !finding.bad && !finding.is_ok());

    let mut text = String::new();
    text.extend(problems.map(|problem| format_finding("!", problem)));
    text.extend(notes.map(|note| format_finding("note:", note)));
    text
}

fn format_finding(label: &str, finding: &Finding) -> String {
    let Finding {
        what, why, advice, ..
    } = finding;
    format!("{label} {what}\n  why: {why}\n  -> {advice}\n\n")
}

/// Describes which delivery probes arrive, for the IP versions that have a VIP.
fn probes(ages: &Map<String, Value>, vips: &[IpAddr], agent_uptime: Duration) -> String {
    if ages.len() < 2 || vips.is_empty() {
        return String::new();
    }

    let mut versions = Vec::new();
    if vips.iter().any(IpAddr::is_ipv4) {
        versions.push(("IPv4", "v4_ms"));
    }
    if vips.iter().any(IpAddr::is_ipv6) {
        versions.push(("IPv6", "v6_ms"));
    }

    let mut text = String::new();
    for (receiver, by_sender) in ages {
        for &(version, age_key) in &versions {
            let senders = ages.keys().map(String::as_str);
            let missing: Vec<&str> = senders
                .filter(|&sender| sender != receiver && !by_sender[sender][age_key].is_number())
                .collect();
            if !missing.is_empty() {
                text += &format!(
                    "  {receiver} receives no {version} probes from {}\n",
                    missing.join(", ")
                );
            }
        }
    }

    if text.is_empty() {
        return "ok  every host receives the probes that the other hosts send to the VIPs\n".into();
    }

    if agent_uptime < FIRST_PROBES {
        text += "This is normal while the agent has only just started. Run `onemac doctor` again \
                 in ten seconds.\n";
    }
    format!("\nThe hosts send probes to the VIPs to test that client traffic reaches them:\n{text}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn probes_are_listed_only_if_they_are_missing() {
        let ages = json!({ "a": { "b": { "v4_ms": 149, "v6_ms": null } }, "b": { "a": { "v4_ms": 20, "v6_ms": 20 } } });
        let text =
            |vip: &str, uptime| probes(ages.as_object().unwrap(), &[vip.parse().unwrap()], uptime);

        assert!(text("192.0.2.1", Duration::ZERO).starts_with("ok  every host receives"));
        assert!(
            text("2001:db8::1", FIRST_PROBES).ends_with(":\n  a receives no IPv6 probes from b\n")
        );
        assert!(text("2001:db8::1", Duration::ZERO).contains("only just started"));
    }
}
