//! The scripts for hours of work are in working order.

use std::process::Command;

use anyhow::{Result, ensure};

#[test]
#[ignore = "needs root"]
fn nothing_grows_in_a_short_run() -> Result<()> {
    let ended = Command::new(env!("CARGO_BIN_EXE_onemac-lab")).args(["soak", "--quick"]).output()?;
    let [results, errors] = [&ended.stdout, &ended.stderr].map(|text| String::from_utf8_lossy(text));
    ensure!(ended.status.success(), "{results}\n{errors}");
    ensure!(results.contains("\nNo resource leaks") && results.contains(" h4 "), "{results}");
    Ok(())
}
