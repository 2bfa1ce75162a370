//! Resources that a host must give back: memory and handles of its agent, objects of its kernel.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::host::Host;

/// The agent's chains that come and go while it runs.
const PASSING_CHAINS: [&str; 2] = ["connections", "probes"];

/// Returns a listing by nft without the agent's chains that come and go, and without empty lines.
#[must_use]
pub fn without_passing_chains(listing: &str) -> String {
    let mut is_within = false;
    let lasts = |line: &&str| {
        is_within |= PASSING_CHAINS.iter().any(|name| line.starts_with(&format!("\tchain {name} {{")));
        let lasts = !is_within && !line.is_empty();
        is_within &= *line != "\t}";
        lasts
    };
    listing.lines().filter(lasts).flat_map(|line| [line, "\n"]).collect()
}

/// A resource that is counted, and its allowed growth: a percentage of the first count, and a number.
#[derive(Clone, Copy, Debug)]
pub struct Counted {
    /// Name of the resource.
    pub name: &'static str,
    percent: u64,
    more: u64,
}

/// All resources, in the order of an [`Inventory`]. Memory in KiB: an allocator keeps its peak. The threads of a pool come and
/// go, and so do the descriptors of clients that ask at the moment.
pub const COUNTED: [Counted; 13] = [
    counted("rss", 25, 8192),
    counted("anonymous", 25, 8192),
    counted("fds", 0, 6),
    counted("threads", 0, 4),
    counted("children", 0, 1),
    counted("files", 0, 2),
    counted("links", 0, 0),
    counted("addresses", 0, 0),
    counted("routes", 0, 0),
    counted("ip-rules", 0, 0),
    counted("nft", 0, 0),
    counted("elements", 5, 20),
    counted("conntrack", 0, 20),
];

const fn counted(name: &'static str, percent: u64, more: u64) -> Counted {
    Counted { name, percent, more }
}

/// The numbers of [`COUNTED`], of one host at one moment.
pub type Inventory = [u64; COUNTED.len()];

/// Resources that have grown more than allowed, as sentences.
#[must_use]
pub fn grown(before: &Inventory, now: &Inventory) -> Vec<String> {
    let all = COUNTED.iter().zip(before).zip(now);
    let more = all.filter(|((of, before), now)| **now > **before + **before * of.percent / 100 + of.more);
    more.map(|((of, before), now)| format!("{} grew from {before} to {now}", of.name)).collect()
}

/// Counts the resources of a host.
///
/// # Errors
/// When the host has no agent, or a tool fails.
pub fn inventory(host: &Host) -> Result<Inventory> {
    let process = format!("/proc/{}", host.agent_pid().context("no agent")?);
    let memory = fs::read_to_string(format!("{process}/smaps_rollup"))?;
    let kib = |name: &str| -> Result<u64> {
        let line = memory.lines().find_map(|line| line.strip_prefix(name));
        let number = line.and_then(|rest| rest.split_whitespace().next()).context("no such memory")?;
        Ok(number.parse()?)
    };
    let ip = |arguments: &str| -> Result<u64> {
        let told = host.netns().run("ip", &arguments.split(' ').collect::<Vec<_>>())?;
        Ok(told.lines().count() as u64)
    };
    let rules = host.netns().run("nft", &["-j", "list", "ruleset"])?;
    let rules: Value = serde_json::from_str(&rules).context("nft's JSON")?;
    let objects = rules["nftables"].as_array().context("nft lists nothing")?;
    let passes = |object: &Value| {
        PASSING_CHAINS.iter().any(|name| object["chain"]["name"] == *name || object["rule"]["chain"] == *name)
    };
    // Not the kernel's own count, which includes connections that it is about to forget.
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

/// Number of programs that the process has started, with dead ones for which it has not waited.
fn children(process: &str) -> Result<u64> {
    let mut count = 0;
    for task in fs::read_dir(format!("{process}/task"))? {
        // A thread may have ended meanwhile.
        let children = fs::read_to_string(task?.path().join("children")).unwrap_or_default();
        count += children.split_whitespace().count() as u64;
    }
    Ok(count)
}

fn files(dir: &Path) -> Result<u64> {
    let mut count = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        count += if entry.file_type()?.is_dir() { files(&entry.path())? } else { 1 };
    }
    Ok(count)
}

/// Number of elements of a set or a map, as nft lists it: `{"set": {"elem": […]}}`.
fn elements(object: &Value) -> u64 {
    let lists = object.as_object().into_iter().flat_map(|object| object.values());
    lists.filter_map(|of| of["elem"].as_array()).map(|elements| elements.len() as u64).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn some_things_may_grow_a_little_and_others_not_at_all() {
        let before = COUNTED.map(|counted| if counted.name == "rss" { 40_000 } else { 3 });
        let with = |name: &str, number| {
            let at = COUNTED.iter().position(|counted| counted.name == name).unwrap();
            let mut now = before;
            now[at] = number;
            grown(&before, &now)
        };
        assert!(with("rss", 58_192).is_empty() && with("links", 3).is_empty() && with("fds", 0).is_empty());
        assert_eq!(with("rss", 58_193), ["rss grew from 40000 to 58193"]);
        assert_eq!(with("links", 4), ["links grew from 3 to 4"]);
    }

    #[test]
    fn elements_of_sets_and_maps_are_counted() {
        let set = serde_json::json!({"set": {"name": "a", "elem": [1, 2, {"elem": {"val": 3}}]}});
        assert_eq!(elements(&set), 3);
        assert_eq!(elements(&serde_json::json!({"chain": {"name": "b"}})), 0);
    }

    #[test]
    fn only_the_passing_chains_are_left_out_of_a_listing() {
        let chain = |name| format!("\tchain {name} {{ # handle 4\n\t\taccept\n\t}}\n");
        let listing = ["arrival", "probes", "known"].map(chain).join("\n");
        assert_eq!(without_passing_chains(&listing), chain("arrival") + &chain("known"));
    }
}
