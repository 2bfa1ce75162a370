//! Gives the tests direct access to docs/how-to/nameservers.md and its example files, so that those
//! and the tests cannot drift apart.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};

const PAGE: &str = include_str!("../../../../../docs/how-to/nameservers.md");

/// Returns the code block whose opening fence is labelled with `file`, such as
/// `/etc/onemac/cluster.yaml`.
pub fn block(file: &str) -> Result<&'static str> {
    let label = format!(" {file}\n");
    let rest = PAGE.split(&label).nth(1);

    let block = rest.and_then(|rest| rest.split("\n```").next());
    block.with_context(|| format!("the guide has no block for {file}"))
}

/// Returns the example that the guide's table says to install as `file`.
pub fn example(file: &str) -> Result<String> {
    let last_cell = format!("` | `{file}` |");
    let row = PAGE.lines().find_map(|line| line.strip_suffix(&last_cell));
    let example = row
        .and_then(|row| row.rsplit('`').next())
        .with_context(|| format!("the guide has no example for {file}"))?;

    let checkout = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    fs::read_to_string(checkout.join(example)).context(example)
}
