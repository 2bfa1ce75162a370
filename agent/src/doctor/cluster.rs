//! Diagnostics based on the agent's status: the agent itself, the other hosts, and the agent's
//! warnings.

use super::Report;
use crate::control::messages::{Status, version_text};
use crate::observe::conditions::switch_to_relay_mode;
use crate::observe::summary::group_warnings;

pub fn check(report: &mut Report, status: &Status) {
    let program = &status.process;
    if program.version == version_text() {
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
                program.version,
                version_text()
            ),
            "the binary was replaced after the agent started",
            "run `onemac restart`",
        );
    }
    // Report the agent's warnings first, because they explain any check that is missing below.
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
    if status.receivers.is_none() && !status.has_seen_a_peer() {
        report.note(
            "whether the network delivers VIP traffic to this host is untested until a second \
             host runs",
            "only another host's probes can test that; on a network that does not flood, no \
             client gets a reply",
            format!(
                "start the agent on another host; if clients get no reply, use `link: relay`: {}, \
                 and also on hosts that join later",
                switch_to_relay_mode(&program.config)
            ),
        );
    }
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
