//! Gives the tests direct access to docs/reference/dns-servers.md, so that the page and the tests
//! cannot drift apart.

use anyhow::{Context, Result};

const PAGE: &str = include_str!("../../../../../docs/reference/dns-servers.md");
const GUIDE: &str = include_str!("../../../../../docs/how-to/nameservers.md");

/// Returns the code block whose opening fence is labelled with `file`, such as
/// `/etc/knot/knot.conf`. If the nameserver guide has that file, the block is appended to it.
pub fn block(file: &str) -> Result<String> {
    let base = find_block(GUIDE, file).unwrap_or_default();
    let block = find_block(PAGE, file)
        .with_context(|| format!("docs/reference/dns-servers.md has no block for {file}"))?;
    Ok(format!("{base}\n{block}"))
}

fn find_block<'a>(page: &'a str, file: &str) -> Option<&'a str> {
    let (_, rest) = page.split_once(&format!(" {file}\n"))?;
    rest.split_once("\n```").map(|(block, _)| block)
}
