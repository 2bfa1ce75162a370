//! The network state of all hosts as a set of lines, without what time or traffic changes.
//!
//! Unlike [`onemac_test_env::Snapshot`], it can compare two moments of a running cluster, whichever
//! hosts own the slices.

use std::collections::BTreeSet;
use std::fs;

use anyhow::Result;
use onemac_test_env::{Host, Netns};

const IP_LISTINGS: &str = "link show
addr show
route show table all
rule show
neigh show nud permanent
neigh show proxy";

/// The `ip` keywords whose values change by themselves.
const VOLATILE: &[&str] = &[
    "valid_lft",
    "preferred_lft",
    "expires",
    "id",
    "link-netns",
    "link-netnsid",
];

/// Link-local addresses appear with a delay, and this chain exists only around a handover.
const TRANSIENT: &[&str] = &["fe80::", "chain connections:"];

/// The elements of these maps depend on which hosts own a slice, or have connections in it.
const SLICE_MAPS: &[&str] = &[
    "map settled",
    "map states",
    "map relays",
    "map answers",
    "map holder",
];

#[derive(Default)]
pub struct KernelState(BTreeSet<String>);

impl KernelState {
    pub fn read(hosts: &[Host]) -> Result<Self> {
        let mut state = Self::default();
        for host in hosts {
            state.reread(host)?;
        }
        Ok(state)
    }

    /// Replaces the lines of one host.
    pub fn reread(&mut self, host: &Host) -> Result<()> {
        let name = host.name();
        self.0.retain(|line| !line.starts_with(&name));

        let netns = host.netns();
        for line in [ip_lines(netns)?, nft_lines(netns)?, sysctl_lines(netns)?].concat() {
            // A service's `addresses` and `routes` are on whichever host is active.
            let place = if line.contains("eth2") {
                "a host"
            } else {
                &name
            };
            if !TRANSIENT.iter().any(|text| line.contains(text)) {
                self.0.insert(format!("{place}: {line}"));
            }
        }
        Ok(())
    }

    /// Returns the lines that `later` has lost and gained, marked as in a diff.
    pub fn differences(&self, later: &Self) -> Vec<String> {
        let lost = self.0.difference(&later.0).map(|line| format!("- {line}"));
        let gained = later.0.difference(&self.0).map(|line| format!("+ {line}"));
        lost.chain(gained).collect()
    }
}

fn ip_lines(netns: &Netns) -> Result<Vec<String>> {
    let mut ip = netns.command("ip");
    ip.args(["-oneline", "-batch", "-"]);
    let mut listing = onemac_testkit::command::run_with_input(&mut ip, IP_LISTINGS)?;
    listing += &netns.run("tc", &["qdisc", "show"])?;

    Ok(listing.lines().map(without_volatile_words).collect())
}

fn without_volatile_words(line: &str) -> String {
    let without_index = line
        .split_once(": ")
        .filter(|(index, _)| index.parse::<u32>().is_ok());
    let mut words = without_index
        .map_or(line, |(_, rest)| rest)
        .split_whitespace();

    let mut kept = Vec::new();
    while let Some(word) = words.next() {
        if VOLATILE.contains(&word) {
            words.next();
        } else {
            kept.push(word.split_once("@if").map_or(word, |(name, _)| name));
        }
    }
    kept.join(" ")
}

fn nft_lines(netns: &Netns) -> Result<Vec<String>> {
    let ruleset = netns.run("nft", &["--stateless", "list ruleset"])?;
    let mut lines = Vec::new();

    for table in ruleset.split_terminator("\n}\n") {
        let (table_name, objects) = table.split_once(" {").unwrap_or((table, ""));
        lines.push(table_name.to_owned());

        for object in objects.split_terminator("\n\t}") {
            let (name, body) = object.split_once(" {\n").unwrap_or((object, ""));
            let name = name.lines().last().unwrap_or_default().trim();
            let contents = object_lines(name, body);
            lines.extend(
                contents
                    .iter()
                    .map(|line| format!("{table_name} {name}: {line}")),
            );
        }
    }
    Ok(lines)
}

/// Returns the numbered rules of a chain, or the declaration and the elements of a set.
fn object_lines(name: &str, body: &str) -> Vec<String> {
    let (declaration, elements) = body.split_once("elements = {").unwrap_or((body, ""));

    let mut lines = Vec::new();
    for (position, line) in declaration.trim().lines().enumerate() {
        let without_count = line.split_once("# count").map_or(line, |(start, _)| start);
        lines.push(format!("{position}: {}", without_count.trim()));
    }

    let is_volatile = SLICE_MAPS.iter().any(|map| name.contains(map))
        || declaration.contains("dynamic")
        || declaration.contains("timeout");
    if !is_volatile {
        let elements = elements.trim_end_matches('}').split_terminator(',');
        lines.extend(elements.map(|element| element.trim().to_owned()));
    }
    lines
}

fn sysctl_lines(netns: &Netns) -> Result<Vec<String>> {
    netns.within(|| {
        let mut directories = vec!["/proc/sys/net/netfilter".into()];
        for version in ["ipv4", "ipv6"] {
            let interfaces = fs::read_dir(format!("/proc/sys/net/{version}/conf"))?;
            directories.extend(interfaces.flatten().map(|entry| entry.path()));
        }

        // Some settings cannot be read, and an interface may disappear meanwhile.
        let mut lines = Vec::new();
        for setting in directories
            .iter()
            .flat_map(fs::read_dir)
            .flatten()
            .flatten()
        {
            if setting.file_name() != "nf_conntrack_count"
                && let Ok(value) = fs::read_to_string(setting.path())
            {
                lines.push(format!("{}={}", setting.path().display(), value.trim()));
            }
        }
        Ok(lines)
    })
}
