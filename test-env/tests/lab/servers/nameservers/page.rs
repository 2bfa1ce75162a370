//! Gives the tests direct access to docs/reference/dns-servers.md, so that the page and the tests
//! cannot drift apart.

use anyhow::{Context, Result};

const PAGE: &str = include_str!("../../../../../docs/reference/dns-servers.md");

/// Returns the code block whose opening fence is labelled with `file`, such as
/// `/etc/knot/knot.conf`.
pub fn block(file: &str) -> Result<&'static str> {
    let text = PAGE.split_once(&format!(" {file}\n")).map(|(_, rest)| rest);
    let block = text
        .and_then(|rest| rest.split_once("\n```"))
        .map(|(block, _)| block);
    block.with_context(|| format!("docs/reference/dns-servers.md has no block for {file}"))
}
