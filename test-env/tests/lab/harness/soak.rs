//! Smoke test for the soak test, which normally runs for hours.

use std::process::Command;

use anyhow::{Result, ensure};

#[test]
#[ignore = "needs root"]
fn short_soak_run_finds_no_leaks() -> Result<()> {
    let ended = Command::new(env!("CARGO_BIN_EXE_onemac-lab"))
        .args(["soak", "--quick"])
        .output()?;
    let [results, errors] =
        [&ended.stdout, &ended.stderr].map(|text| String::from_utf8_lossy(text));
    ensure!(ended.status.success(), "{results}\n{errors}");
    ensure!(
        results.contains("\nNo resource leaks") && results.contains(" h4 "),
        "{results}"
    );
    Ok(())
}
