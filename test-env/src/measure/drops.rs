//! Takes snapshots of all packet drop counters in a lab, so that they can be compared before and
//! after a test.
//!
//! A missing reply does not reveal where the packet was lost. The kernel's counters do, but they
//! are spread over a dozen files in each namespace.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Result;

use crate::measure::machine::backlog_drops;
use crate::network::netns::Netns;
use crate::processes::janitor;

/// A snapshot of a lab's drop counters and of the lengths of the agents' logs.
#[derive(Clone, Debug)]
pub(crate) struct DropCounters {
    prefix: String,
    /// Counter values, keyed by machine and counter name.
    counters: BTreeMap<(String, String), u64>,
    logs: BTreeMap<String, usize>,
}

/// Substrings that identify the kernel's packet loss counters by name.
const LOST: &[&str] = &[
    "Errors",
    "Discards",
    "NoRoutes",
    "NoPorts",
    "Fails",
    "UnknownProtos",
];

impl DropCounters {
    /// Reads the counters of all machines in the lab that `machine` belongs to.
    pub fn count(machine: &Netns) -> Result<Self> {
        let prefix = machine
            .name()
            .rsplit_once('-')
            .map_or("", |(lab, _)| lab)
            .to_owned()
            + "-";
        let mut counters = BTreeMap::new();
        counters.insert(
            (
                "this machine".into(),
                "frames over a processor's backlog".into(),
            ),
            backlog_drops()?,
        );
        for family in ["arp", "ndisc"] {
            let text =
                fs::read_to_string(format!("/proc/net/stat/{family}_cache")).unwrap_or_default();
            for (name, count) in
                columns(&text).filter(|(name, _)| name.contains("disc") || name.contains("full"))
            {
                *counters
                    .entry(("this machine".into(), format!("{family} {name}")))
                    .or_default() += count;
            }
        }
        let (mut logs, dir) = (BTreeMap::new(), janitor::directory(&prefix));
        for entry in fs::read_dir("/run/netns")?.flatten() {
            let name = entry.file_name().to_string_lossy().into_owned();
            let Some(role) = name.strip_prefix(&prefix) else {
                continue;
            };
            // The host may be powering off right now.
            let Ok(found) =
                onemac_testkit::Netns::named(&name).within(|| Ok(read_namespace_counters()))
            else {
                continue;
            };
            counters.extend(
                found
                    .into_iter()
                    .map(|(name, count)| ((role.to_owned(), name), count)),
            );
            logs.insert(role.to_owned(), log(&dir, role).len());
        }
        Ok(Self {
            prefix,
            counters,
            logs,
        })
    }

    /// Describes the counters that have increased since an earlier snapshot, and the lines that the
    /// agents have logged since then.
    pub fn since(&self, earlier: &Self) -> String {
        let mut text = String::new();
        for ((machine, name), count) in &self.counters {
            let before = earlier
                .counters
                .get(&(machine.clone(), name.clone()))
                .copied()
                .unwrap_or(0);
            if *count > before {
                let _ = write!(text, "\n  {machine}: {name}: {}", count - before);
            }
        }
        if text.is_empty() {
            text =
                "\n  no counter has moved: the rules of all hosts dropped it, or none came".into();
        }
        let dir = janitor::directory(&self.prefix);
        for (role, length) in &earlier.logs {
            let all = log(&dir, role);
            for line in all.get(*length..).unwrap_or_default().lines() {
                let _ = write!(text, "\n  {role} says: {line}");
            }
        }
        text
    }
}

fn log(dir: &Path, role: &str) -> String {
    fs::read(dir.join(role).join("agent.log")).map_or_else(
        |_| String::new(),
        |b| String::from_utf8_lossy(&b).into_owned(),
    )
}

/// Reads the counters of the calling thread's namespace. `/proc/net` would show the namespace of
/// the main thread instead.
fn read_namespace_counters() -> BTreeMap<String, u64> {
    let read = |name: &str| {
        fs::read_to_string(format!("/proc/thread-self/net/{name}")).unwrap_or_default()
    };
    let mut counters = BTreeMap::new();
    let mut add = |name: String, count: u64| *counters.entry(name).or_default() += count;
    let is_loss = |name: &str| LOST.iter().any(|word| name.contains(word));
    // The file consists of pairs of lines: one with names, followed by one with values.
    let text = read("snmp");
    let lines: Vec<&str> = text.lines().collect();
    for [names, counts] in lines.as_chunks::<2>().0 {
        let protocol = names.split(':').next().unwrap_or_default();
        for (name, count) in names
            .split_whitespace()
            .zip(counts.split_whitespace())
            .skip(1)
        {
            if is_loss(name) {
                add(format!("{protocol} {name}"), count.parse().unwrap_or(0));
            }
        }
    }
    for line in read("snmp6").lines() {
        if let Some((name, count)) = line.split_once(char::is_whitespace)
            && is_loss(name)
        {
            add(name.into(), count.trim().parse().unwrap_or(0));
        }
    }
    // There are 8 receive columns (bytes, packets, errors, dropped and so on), followed by the
    // corresponding transmit columns.
    for line in read("dev").lines() {
        let Some((device, numbers)) = line.split_once(':') else {
            continue;
        };
        let numbers: Vec<u64> = numbers
            .split_whitespace()
            .filter_map(|n| n.parse().ok())
            .collect();
        for (what, column) in [
            ("errors in", 2),
            ("dropped in", 3),
            ("errors out", 10),
            ("dropped out", 11),
        ] {
            add(
                format!("{} {what}", device.trim()),
                numbers.get(column).copied().unwrap_or(0),
            );
        }
    }
    // The last column counts the packets dropped because the socket's queue was full.
    for family in ["udp", "udp6"] {
        for line in read(family).lines().skip(1) {
            let fields: Vec<&str> = line.split_whitespace().collect();
            let port = fields
                .get(1)
                .and_then(|a| a.rsplit(':').next())
                .and_then(|p| u16::from_str_radix(p, 16).ok());
            if let (Some(port), Some(drops)) = (port, fields.last().and_then(|d| d.parse().ok())) {
                add(
                    format!("{family} port {port}: over the socket's queue"),
                    drops,
                );
            }
        }
    }
    for (name, count) in columns(&read("stat/nf_conntrack")) {
        if name.contains("drop") || name.contains("fail") || name.contains("toolong") {
            add(format!("conntrack {name}"), count);
        }
    }
    counters
}

/// Parses a table in `/proc/net/stat`, which has a header line of names followed by one line of
/// hexadecimal values per CPU.
fn columns(text: &str) -> impl Iterator<Item = (&str, u64)> {
    let names = text.lines().next().unwrap_or_default();
    text.lines().skip(1).flat_map(move |line| {
        names
            .split_whitespace()
            .zip(line.split_whitespace())
            .filter_map(|(name, count)| Some((name, u64::from_str_radix(count, 16).ok()?)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_increased_counters_by_machine() {
        let drops = |count| DropCounters {
            prefix: "om0-0-".into(),
            counters: BTreeMap::from([(("h1".into(), "Udp RcvbufErrors".into()), count)]),
            logs: BTreeMap::new(),
        };
        assert_eq!(drops(5).since(&drops(2)), "\n  h1: Udp RcvbufErrors: 3");
        assert!(drops(5).since(&drops(5)).contains("no counter has moved"));
    }

    #[test]
    fn parses_hexadecimal_columns() {
        let text = "entries  drop\n00000010 0000000a\n00000000 00000001\n";
        let drops: Vec<u64> = columns(text)
            .filter(|(name, _)| *name == "drop")
            .map(|(_, n)| n)
            .collect();
        assert_eq!(drops, [10, 1]);
    }
}
