//! Text of docs/how-to/nameservers.md: the tests use it directly, so that it cannot drift.

use anyhow::{Context, Result};

const PAGE: &str = include_str!("../../../../docs/how-to/nameservers.md");

/// Returns the block whose fence names `file`, as in "```yaml /etc/knot/knot.conf".
pub fn block(file: &str) -> Result<&'static str> {
    let text = PAGE.split_once(&format!(" {file}\n")).map(|(_, rest)| rest);
    let block = text.and_then(|rest| rest.split_once("\n```")).map(|(block, _)| block);
    block.with_context(|| format!("docs/how-to/nameservers.md has no block for {file}"))
}
