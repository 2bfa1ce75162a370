//! Smoke test for the soak test, which normally runs for hours.

use std::process::Command;

use anyhow::{Result, ensure};
use onemac_test_env::built_program;

#[test]
#[ignore = "needs root"]
fn short_soak_run_finds_no_leaks() -> Result<()> {
    let ended = Command::new(built_program("onemac-lab")?)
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
