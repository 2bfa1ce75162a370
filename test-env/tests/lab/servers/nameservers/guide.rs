//! Follows both paths of docs/how-to/nameservers.md with test-env/guides/nameservers.py.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use onemac_test_env::binary;

#[test]
#[ignore = "needs root"]
fn authoritative_cluster_survives_an_expired_zone() -> Result<()> {
    follow("authoritative")
}

#[test]
#[ignore = "needs root"]
fn resolver_cluster_survives_a_lost_upstream() -> Result<()> {
    follow("resolvers")
}

fn follow(path: &str) -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../test-env/guides/nameservers.py");
    let output = Command::new("python3")
        .arg("-B")
        .arg(script)
        .arg(binary()?)
        .arg(path)
        .output()?;

    let printed = [output.stdout, output.stderr].concat();
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&printed)
    );
    Ok(())
}
