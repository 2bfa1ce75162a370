//! Snapshots of a machine's configuration, excluding what onemac owns, for before-and-after
//! comparisons.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use crate::network::netns::Netns;

/// The state of one namespace that onemac does not own: nftables tables, links, addresses, routes,
/// rules and sysctls.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Snapshot {
    items: BTreeMap<String, String>,
}

/// The interface that onemac owns. Lines that mention it are excluded.
const INTERFACE: &str = "onemac0";

/// Sysctls that are counters or timers rather than configuration.
const VOLATILE: &[&str] = &[
    "nf_conntrack_count",
    "stable_secret",
    "tcp_mem",
    "udp_mem",
    "mptcp/blackhole",
    "fib_multipath_hash_seed",
];

const DAD_PATIENCE: Duration = Duration::from_secs(30);

impl Snapshot {
    /// Takes a snapshot of a namespace.
    ///
    /// # Errors
    /// Returns an error if an external command fails.
    pub fn take(netns: &Netns) -> Result<Self> {
        let mut items = BTreeMap::new();
        for table in netns.run("nft", &["list", "tables"])?.lines() {
            let name: Vec<&str> = table.split_whitespace().collect();
            if let ["table", family, name] = name[..]
                && !name.contains("onemac")
            {
                items.insert(
                    table.to_owned(),
                    netns.run("nft", &["list", "table", family, name])?,
                );
            }
        }
        for (what, arguments) in [
            ("links", "-o link show"),
            ("addresses", "-o addr show"),
            ("routes", "route show table all"),
            ("routes of IPv6", "-6 route show table all"),
            ("rules", "rule show"),
            ("rules of IPv6", "-6 rule show"),
        ] {
            items.insert(
                what.to_owned(),
                normalise_listing(&netns.run("ip", &arguments.split(' ').collect::<Vec<_>>())?),
            );
        }
        netns.within(|| {
            read_tree(Path::new("/proc/sys/net"), &mut items);
            Ok(())
        })?;
        Ok(Self { items })
    }

    /// Takes a snapshot of a namespace that can be compared with one from another lab. It includes
    /// onemac's own objects, and omits counters, interface indexes, and random names and addresses.
    ///
    /// # Errors
    /// Returns an error if an external command fails.
    pub fn take_comparable(netns: &Netns) -> Result<Self> {
        // A link-local address gets its local route only when duplicate address detection has
        // finished.
        let deadline = Instant::now() + DAD_PATIENCE;
        while !netns
            .run("ip", &["-6", "addr", "show", "tentative"])?
            .trim()
            .is_empty()
        {
            ensure!(Instant::now() < deadline, "an IPv6 address stays tentative");
            sleep(Duration::from_millis(100));
        }
        let mut items = Self::take(netns)?.items;
        items.retain(|key, _| {
            !key.starts_with("table ") && !key.contains("/veth") && !key.ends_with("_key")
        });
        let mut tables: Vec<String> = Vec::new();
        for table in netns.run("nft", &["list", "tables"])?.lines() {
            tables.push(netns.run("nft", &["--stateless", &format!("list {table}")])?);
        }
        tables.sort();
        items.insert("nftables".into(), tables.concat());
        items.insert("links".into(), netns.run("ip", &["-o", "link", "show"])?);
        items.insert("qdiscs".into(), netns.run("tc", &["qdisc", "show"])?);
        items.insert(
            "static neighbours".into(),
            netns.ip("neigh show nud permanent")?,
        );
        for (key, text) in &mut items {
            let mut lines: Vec<String> = text.lines().map(without_random_words).collect();
            // The order of rules matters. Everything else is sorted, because its order depends on
            // the random parts.
            if key != "nftables" && !key.starts_with("rules") {
                lines.sort();
            }
            *text = lines.join("\n");
        }
        Ok(Self { items })
    }

    /// Describes each difference from a later snapshot. Returns an empty string if there are none.
    #[must_use]
    pub fn differences(&self, later: &Self) -> String {
        let mut keys: Vec<&String> = self.items.keys().chain(later.items.keys()).collect();
        keys.sort();
        keys.dedup();
        let mut text = String::new();
        for key in keys {
            let (before, after) = (self.items.get(key), later.items.get(key));
            if before != after {
                let show = |value: Option<&String>, other: Option<&String>| {
                    let Some(value) = value else {
                        return "nothing".to_owned();
                    };
                    let is_shared =
                        |line: &&str| other.is_some_and(|text| text.lines().any(|it| it == *line));
                    let own: Vec<&str> = value.lines().filter(|line| !is_shared(line)).collect();
                    if own.is_empty() {
                        "(no additional lines)".to_owned()
                    } else {
                        own.join("\n")
                    }
                };
                let (before, after) = (show(before, after), show(after, before));
                text.push_str(&format!("{key}:\n  before: {before}\n  after:  {after}\n"));
            }
        }
        text
    }

    /// Checks that a later snapshot is identical to this one.
    ///
    /// # Errors
    /// Returns an error that lists the differences.
    pub fn ensure_same(&self, later: &Self, when: &str) -> Result<()> {
        let differences = self.differences(later);
        ensure!(
            differences.is_empty(),
            "{when}, foreign configuration differs:\n{differences}"
        );
        Ok(())
    }
}

/// Removes the lines about onemac's interface, and counters that change on their own. Interface
/// indexes are kept, because they reveal whether an interface was deleted and recreated.
fn normalise_listing(text: &str) -> String {
    let mut lines: Vec<String> = text
        .lines()
        .filter(|line| !line.contains(INTERFACE))
        .map(|line| {
            // An address may still be tentative when the first snapshot is taken.
            let mut words: Vec<&str> = line
                .split_whitespace()
                .filter(|word| *word != "tentative")
                .collect();
            // These keywords are followed by lifetimes, which count down.
            while let Some(at) = words
                .iter()
                .position(|word| matches!(*word, "expires" | "valid_lft" | "preferred_lft"))
            {
                words.drain(at..(at + 2).min(words.len()));
            }
            words.join(" ")
        })
        .collect();
    lines.sort();
    lines.join("\n")
}

/// Removes a leading interface index, the names of veth peers and namespaces, link-local and MAC
/// addresses, and hashes.
fn without_random_words(line: &str) -> String {
    let is_random = |word: &str| {
        let has_hash = word
            .split(|c: char| !c.is_ascii_hexdigit())
            .any(|digits| digits.len() >= 16);
        let is_mac = word.len() == 17 && word.matches(':').count() == 5;
        has_hash
            || is_mac
            || word.starts_with("veth")
            || word.starts_with("fe80::") && word != "fe80::/64"
    };
    let line = line.split(" link-netns").next().unwrap_or(line);
    let mut words: Vec<&str> = line.split_whitespace().collect();
    if words.first().is_some_and(|word| word.ends_with(':')) && !line.contains(" from ") {
        words.remove(0);
    }
    let words = words.into_iter().filter(|word| !is_random(word));
    words
        .map(|word| word.split("@if").next().unwrap_or(word))
        .collect::<Vec<_>>()
        .join(" ")
}

fn read_tree(dir: &Path, items: &mut BTreeMap<String, String>) {
    let Ok(entries) = fs::read_dir(dir) else {
        return;
    };
    for entry in entries.flatten() {
        let path = entry.path();
        let name = path.display().to_string();
        if VOLATILE.iter().any(|volatile| name.ends_with(volatile)) || name.ends_with(INTERFACE) {
            continue;
        }
        if path.is_dir() {
            read_tree(&path, items);
        } else if let Ok(value) = fs::read_to_string(&path) {
            // Write-only sysctls are skipped, because they are not configuration.
            items.insert(name, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omits_own_interface_and_lifetimes() {
        let text = "2: eth0 inet6 fe80::1/64 scope link valid_lft 10sec preferred_lft 5sec\n9: \
                    onemac0 inet 192.0.2.53/32";
        assert_eq!(
            normalise_listing(text),
            "2: eth0 inet6 fe80::1/64 scope link"
        );
    }

    #[test]
    fn reports_changed_values() {
        let one = Snapshot {
            items: BTreeMap::from([("a".to_owned(), "1".to_owned())]),
        };
        let two = Snapshot {
            items: BTreeMap::from([("a".to_owned(), "2".to_owned())]),
        };
        assert!(one.ensure_same(&one.clone(), "then").is_ok());
        let error = one
            .ensure_same(&two, "after a run")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("before: 1") && error.contains("after:  2"),
            "{error}"
        );
    }
}
