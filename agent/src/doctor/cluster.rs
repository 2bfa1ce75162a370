//! Diagnostics based on the agent's status: the agent itself, the other hosts, and the agent's
//! warnings.

use super::Report;
use crate::control::messages::{Status, version_text};
use crate::observe::conditions::codes::network::FIREWALL_DROPS_TRAFFIC;
use crate::observe::conditions::switch_to_relay_mode;
use crate::observe::summary::group_warnings;

pub fn check(report: &mut Report, status: &Status) {
    check_version(report, status);

    // Report the agent's warnings first, because they explain any check that is missing below.
    report_warnings(report, status);

    note_untested_delivery(report, status);
    report_view_and_lease(report, status);
    report_heartbeats(report, status);
}

fn check_version(report: &mut Report, status: &Status) {
    if status.process.version == version_text() {
        report.good(
            format!(
                "the agent is running: host {} of cluster {}, {}",
                status.host, status.cluster, status.state
            ),
            "the agent renews the lease that lets the kernel accept VIP traffic",
        );
    } else {
        report.note(
            format!(
                "the agent runs version {}, but this binary is version {}",
                status.process.version,
                version_text()
            ),
            "the binary was replaced after the agent started",
            "run `onemac restart`",
        );
    }
}

fn report_warnings(report: &mut Report, status: &Status) {
    for group in group_warnings(status) {
        let what = group.what.join("; ");
        report.bad(
            what,
            "reported by the agent; `onemac status` shows it too",
            group.remedy,
        );
    }

    for note in &status.notes {
        report.note(&*note.what, "reported by the agent", &*note.advice);
    }
}

/// Removes the agent's summary of this host's firewall faults, if the report lists each of them.
pub fn remove_repeated_firewall_warning(report: &mut Report, status: &Status) {
    let findings = &mut report.findings;
    if findings.iter().all(|finding| finding.firewall.is_none()) {
        return;
    }

    for warning in &status.warnings {
        if warning.code == FIREWALL_DROPS_TRAFFIC.id && warning.reported_by.is_empty() {
            findings
                .retain(|finding| finding.firewall.is_some() || finding.advice != warning.advice);
        }
    }
}

fn note_untested_delivery(report: &mut Report, status: &Status) {
    if status.receivers.is_none() && !status.has_seen_a_peer() {
        report.note(
            "whether the network delivers VIP traffic to this host is untested until a second \
             host runs",
            "only another host's probes can test that; on a network that does not flood, no \
             client gets a reply",
            format!(
                "start the agent on another host; if clients get no reply, use `link: relay`: {}, \
                 and also on hosts that join later",
                switch_to_relay_mode(&status.process.config)
            ),
        );
    }
}

fn report_view_and_lease(report: &mut Report, status: &Status) {
    if status.view.agreed {
        report.good(
            "the hosts agree on which of them are up",
            "a host takes over slices only after all hosts agree",
        );
    }

    if status.lease_ms > 0 {
        report.good(
            format!(
                "the lease in the kernel is valid for another {} ms",
                status.lease_ms
            ),
            "the kernel accepts VIP traffic only while the agent renews the lease",
        );
    }
}

fn report_heartbeats(report: &mut Report, status: &Status) {
    let heard: Vec<String> = status
        .hosts
        .iter()
        .filter(|host| host.alive && host.name != status.host)
        .filter_map(|host| Some(format!("{} {} ms ago", host.name, host.heard_ms?)))
        .collect();

    if !heard.is_empty() {
        report.good(
            format!(
                "heartbeats arrive from {} of {} other hosts: {}",
                heard.len(),
                status.hosts.len() - 1,
                heard.join(", ")
            ),
            "a host that sends no heartbeat for longer than its lease is considered down",
        );
    }
}
