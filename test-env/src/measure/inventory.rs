//! Counts the resources that a host must not leak: its agent's memory and handles, and its kernel
//! objects.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::host::Host;

/// Chains that the agent adds and removes while it runs.
const TRANSIENT_CHAINS: [&str; 2] = ["connections", "probes"];

/// Returns an nft listing with the agent's transient chains and all empty lines removed.
#[must_use]
pub fn without_transient_chains(listing: &str) -> String {
    let mut is_within = false;
    let lasts = |line: &&str| {
        is_within |= TRANSIENT_CHAINS
            .iter()
            .any(|name| line.starts_with(&format!("\tchain {name} {{")));
        let lasts = !is_within && !line.is_empty();
        is_within &= *line != "\t}";
        lasts
    };
    listing
        .lines()
        .filter(lasts)
        .flat_map(|line| [line, "\n"])
        .collect()
}

/// A tracked resource and its allowed growth, which is a percentage of the initial count plus a
/// fixed amount.
#[derive(Clone, Copy, Debug)]
pub struct Resource {
    /// Name of the resource.
    pub name: &'static str,
    percent: u64,
    more: u64,
}

/// All tracked resources, in the same order as in an [`Inventory`]. Memory is in KiB, and may grow
/// because an allocator retains its peak usage. Thread and descriptor counts fluctuate with thread
/// pools and with clients that are currently connected.
pub const RESOURCES: [Resource; 13] = [
    resource("rss", 25, 8192),
    resource("anonymous", 25, 8192),
    resource("fds", 0, 6),
    resource("threads", 0, 4),
    resource("children", 0, 1),
    resource("files", 0, 2),
    resource("links", 0, 0),
    resource("addresses", 0, 0),
    resource("routes", 0, 0),
    resource("ip-rules", 0, 0),
    resource("nft", 0, 0),
    resource("elements", 5, 20),
    resource("conntrack", 0, 20),
];

const fn resource(name: &'static str, percent: u64, more: u64) -> Resource {
    Resource {
        name,
        percent,
        more,
    }
}

/// A snapshot of the resources in [`RESOURCES`] on one host.
pub type Inventory = [u64; RESOURCES.len()];

/// Returns a message for each resource that has grown more than allowed.
#[must_use]
pub fn find_leaks(before: &Inventory, now: &Inventory) -> Vec<String> {
    let all = RESOURCES.iter().zip(before).zip(now);
    let more =
        all.filter(|((of, before), now)| **now > **before + **before * of.percent / 100 + of.more);
    more.map(|((of, before), now)| format!("{} grew from {before} to {now}", of.name))
        .collect()
}

/// Counts the resources of a host.
///
/// # Errors
/// Returns an error if the host has no agent or an external command fails.
pub fn inventory(host: &Host) -> Result<Inventory> {
    let process = format!("/proc/{}", host.agent_pid().context("no agent")?);
    let memory = fs::read_to_string(format!("{process}/smaps_rollup"))?;
    let kib = |name: &str| -> Result<u64> {
        let line = memory.lines().find_map(|line| line.strip_prefix(name));
        let number = line
            .and_then(|rest| rest.split_whitespace().next())
            .context("no such memory")?;
        Ok(number.parse()?)
    };
    let ip = |arguments: &str| -> Result<u64> {
        let told = host
            .netns()
            .run("ip", &arguments.split(' ').collect::<Vec<_>>())?;
        Ok(told.lines().count() as u64)
    };
    let rules = host.netns().run("nft", &["-j", "list", "ruleset"])?;
    let rules: Value = serde_json::from_str(&rules).context("nft's JSON")?;
    let objects = rules["nftables"].as_array().context("nft lists nothing")?;
    let passes = |object: &Value| {
        TRANSIENT_CHAINS
            .iter()
            .any(|name| object["chain"]["name"] == *name || object["rule"]["chain"] == *name)
    };
    // List the entries instead of using the kernel's counter, which includes connections that are
    // about to be removed.
    let followed = host.netns().run("conntrack", &["-L"])?;
    Ok([
        kib("Rss:")?,
        kib("Anonymous:")?,
        entries(Path::new(&format!("{process}/fd")))?,
        entries(Path::new(&format!("{process}/task")))?,
        children(&process)?,
        files(&host.run_dir())?,
        ip("-o link")?,
        ip("-o addr")?,
        ip("route show table all")? + ip("-6 route show table all")?,
        ip("rule")? + ip("-6 rule")?,
        objects.iter().filter(|object| !passes(object)).count() as u64,
        objects.iter().map(elements).sum(),
        followed.lines().count() as u64,
    ])
}

fn entries(dir: &Path) -> Result<u64> {
    Ok(fs::read_dir(dir)?.count() as u64)
}

/// Returns the number of child processes, including zombies.
fn children(process: &str) -> Result<u64> {
    let mut count = 0;
    for task in fs::read_dir(format!("{process}/task"))? {
        // The thread may have exited in the meantime.
        let children = fs::read_to_string(task?.path().join("children")).unwrap_or_default();
        count += children.split_whitespace().count() as u64;
    }
    Ok(count)
}

fn files(dir: &Path) -> Result<u64> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() {
            files(&entry.path())?
        } else {
            1
        };
    }
    Ok(count)
}

/// Returns the number of elements in a set or map in nft's JSON output: `{"set": {"elem": […]}}`.
fn elements(object: &Value) -> u64 {
    let lists = object
        .as_object()
        .into_iter()
        .flat_map(|object| object.values());
    lists
        .filter_map(|of| of["elem"].as_array())
        .map(|elements| elements.len() as u64)
        .sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn growth_limits_apply_per_resource() {
        let before = RESOURCES.map(|counted| if counted.name == "rss" { 40_000 } else { 3 });
        let with = |name: &str, number| {
            let at = RESOURCES
                .iter()
                .position(|counted| counted.name == name)
                .unwrap();
            let mut now = before;
            now[at] = number;
            find_leaks(&before, &now)
        };
        assert!(
            with("rss", 58_192).is_empty()
                && with("links", 3).is_empty()
                && with("fds", 0).is_empty()
        );
        assert_eq!(with("rss", 58_193), ["rss grew from 40000 to 58193"]);
        assert_eq!(with("links", 4), ["links grew from 3 to 4"]);
    }

    #[test]
    fn counts_set_and_map_elements() {
        let set = serde_json::json!({"set": {"name": "a", "elem": [1, 2, {"elem": {"val": 3}}]}});
        assert_eq!(elements(&set), 3);
        assert_eq!(elements(&serde_json::json!({"chain": {"name": "b"}})), 0);
    }

    #[test]
    fn listing_omits_only_transient_chains() {
        let chain = |name| format!("\tchain {name} {{ # handle 4\n\t\taccept\n\t}}\n");
        let listing = ["arrival", "probes", "known"].map(chain).join("\n");
        assert_eq!(
            without_transient_chains(&listing),
            chain("arrival") + &chain("known")
        );
    }
}
