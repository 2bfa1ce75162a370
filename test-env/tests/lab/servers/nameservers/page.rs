//! Gives the tests direct access to docs/how-to/nameservers.md, so that the page and the tests
//! cannot drift apart.

use anyhow::{Result, ensure};

const PAGE: &str = include_str!("../../../../../docs/how-to/nameservers.md");

/// Joins the code blocks whose opening fence is labelled with `file`, such as
/// `/etc/knot/knot.conf`.
pub fn block(file: &str) -> Result<String> {
    let label = format!(" {file}\n");
    let blocks: Vec<&str> = PAGE
        .split(&label)
        .skip(1)
        .filter_map(|rest| rest.split("\n```").next())
        .collect();

    ensure!(!blocks.is_empty(), "the guide has no block for {file}");
    Ok(blocks.join("\n"))
}
