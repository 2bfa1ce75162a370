//! Lists onemac's nftables rules without the set elements that hold clients.

use super::programs::{run, transcript};
use crate::config::instance::names;
use crate::util::error::Result;

/// The sets and maps whose elements are listed, by their name up to the first underscore. A new set
/// thus stays private until it is added here.
const WITHOUT_CLIENTS: [&str; 13] = [
    "chains",
    "directed",
    "hosts",
    "keeping",
    "lease",
    "ports",
    "ranges",
    "servers",
    "settled",
    "states",
    "translated",
    "vips4",
    "vips6",
];

pub fn installed() -> Result<String> {
    let tables = run("nft", &["list", "tables"])?;
    if !tables.status.success() {
        let why = String::from_utf8_lossy(&tables.stderr);
        return Err(failed!("cannot list the rules: {}", why.trim()));
    }

    let mut listings = Vec::new();
    for line in String::from_utf8_lossy(&tables.stdout).lines() {
        if let ["table", family, table] = words(line)[..]
            && table == names().table
        {
            listings.extend(list_table(family, table));
        }
    }

    if listings.is_empty() {
        return Ok("onemac has no rules in the kernel.".into());
    }
    Ok(listings.join("\n"))
}

/// Lists a table without any elements, and then each set that holds no clients.
fn list_table(family: &str, table: &str) -> Vec<String> {
    let rules = transcript("nft", &["--terse", "list", "table", family, table]);

    let mut listings = vec![rules.clone()];
    for line in rules.lines() {
        if let [kind @ ("set" | "map"), name, "{"] = words(line)[..]
            && WITHOUT_CLIENTS.contains(&name.split('_').next().unwrap_or(name))
        {
            listings.push(transcript("nft", &["list", kind, family, table, name]));
        }
    }
    listings
}

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}
