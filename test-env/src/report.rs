//! Dumps the state of a lab as text, for diagnosing a test that has timed out.

use std::fmt::Write;

use crate::host::Host;
use crate::lab::Lab;
use crate::network::netns::Netns;

impl Lab {
    /// Returns the ruleset, links, routes, status and log of every host, and the switch's
    /// forwarding table.
    #[must_use]
    pub fn report(&self) -> String {
        let mut text = String::new();
        for host in self.hosts() {
            host_report(&mut text, host);
        }
        section(
            &mut text,
            "switch: bridge fdb",
            &tool(self.switch().netns(), "bridge", &["fdb", "show"]),
        );
        for (what, netns) in [
            ("router", self.router()),
            ("neighbour", self.neighbour()),
            ("clients", self.clients()),
        ] {
            section(
                &mut text,
                &format!("{what}: ip neigh"),
                &tool(netns, "ip", &["neigh"]),
            );
        }
        text
    }
}

fn host_report(text: &mut String, host: &Host) {
    let name = host.name();
    let netns = host.netns();
    let living = if host.agent_is_running() {
        "agent running"
    } else {
        "agent not running"
    };
    section(
        text,
        &format!("{name}: nft list ruleset ({living})"),
        &without_slices(&tool(netns, "nft", &["list", "ruleset"])),
    );
    section(
        text,
        &format!("{name}: ip -d addr"),
        &tool(netns, "ip", &["-d", "addr"]),
    );
    section(
        text,
        &format!("{name}: routes"),
        &tool(netns, "ip", &["route", "show", "table", "all"]),
    );
    section(
        text,
        &format!("{name}: routes of IPv6"),
        &tool(netns, "ip", &["-6", "route"]),
    );
    let status = host.onemac(&["status"]).map_or_else(
        |error| format!("{error:#}"),
        |ended| format!("{}{}(exit code {})", ended.stdout, ended.stderr, ended.code),
    );
    section(text, &format!("{name}: onemac status"), &status);
    section(
        text,
        &format!("{name}: end of the agent's log"),
        &host.agent_log(60),
    );
}

/// Removes the elements of the slice maps, which take up hundreds of lines. The status already shows
/// the number of slices.
fn without_slices(rules: &str) -> String {
    let is_slice = |line: &str| {
        let key = line.trim_start().split_once(" : ").map(|(key, _)| key);
        key.is_some_and(|key| key.parse::<u32>().is_ok() || key.starts_with("0x"))
    };

    rules
        .lines()
        .filter(|line| !is_slice(line))
        .collect::<Vec<_>>()
        .join("\n")
}

fn section(text: &mut String, title: &str, body: &str) {
    // Writing to a `String` cannot fail.
    let _ = writeln!(text, "---- {title}\n{}", body.trim_end());
}

fn tool(netns: &Netns, program: &str, arguments: &[&str]) -> String {
    netns
        .run(program, arguments)
        .unwrap_or_else(|error| format!("({error:#})"))
}
