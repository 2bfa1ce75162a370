//! Follows the paths of docs/how-to/nameservers.md with the scripts in test-env/guides.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use onemac_test_env::binary;

#[test]
#[ignore = "needs root"]
fn authoritative_cluster_survives_an_expired_zone() -> Result<()> {
    follow("nameservers.py", "authoritative")
}

#[test]
#[ignore = "needs root"]
fn resolver_cluster_survives_a_lost_upstream() -> Result<()> {
    follow("nameservers.py", "resolvers")
}

#[test]
#[ignore = "needs root"]
fn dnsmasq_cluster_survives_a_dead_local_resolver() -> Result<()> {
    follow("nameservers.py", "dnsmasq")
}

#[test]
#[ignore = "needs root"]
fn metrics_show_the_serial_of_each_host() -> Result<()> {
    follow("zone_serials.py", "metrics")
}

#[test]
#[ignore = "needs root"]
fn missed_notify_raises_a_warning() -> Result<()> {
    follow("zone_serials.py", "warning")
}

fn follow(script: &str, path: &str) -> Result<()> {
    let guides = Path::new(env!("CARGO_MANIFEST_DIR")).join("guides");
    let output = Command::new("python3")
        .arg("-B")
        .arg(guides.join(script))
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
