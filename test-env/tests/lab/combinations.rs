//! Fixed cases for the tester of configurations. See `test-env/combinations --help`.

use std::process::Command;

use anyhow::{Result, ensure};
use onemac_test_env::built_program;

#[test]
#[ignore = "needs root"]
fn small_seeds() -> Result<()> {
    run(&["--from", "1", "--seeds", "2"])
}

#[test]
#[ignore = "needs root"]
fn dense_seeds() -> Result<()> {
    run(&["--dense", "--from", "2", "--seeds", "2"])
}

#[test]
#[ignore = "needs root"]
fn cases_that_have_found_faults() -> Result<()> {
    run(&[
        "only=reload a.protocols=udp a.mode=single a.track=sessions -> a.ports=list",
        "only=maintenance a.backends=gateway",
        "only=maintenance a.protocols=tcp a.backends=direct a.servers=local",
        "only=maintenance a.protocols=tcp a.backends=direct a.servers=local a.persistence=on",
        "only=maintenance link=relay stack=ipv6",
    ])
}

#[test]
#[ignore = "needs root"]
fn returning_host_harms_no_client() -> Result<()> {
    run(&[
        "only=power a.backends=direct",
        "only=power a.protocols=tcp a.backends=gateway a.persistence=on",
        "only=power link=relay hosts=3 containers=on weights=zero a.mode=single a.track=sessions \
         a.hosts=two a.cut_connections=on",
    ])
}

#[test]
#[ignore = "needs root"]
fn cluster_without_vips() -> Result<()> {
    run(&["only=power form=addresses link=relay stack=ipv4+ipv6 a.mode=single"])
}

fn run(arguments: &[&str]) -> Result<()> {
    // A longer reduction could exceed the time limit of a test.
    let status = Command::new(built_program("onemac-combinations")?)
        .args(["--reduce-for", "60"])
        .args(arguments)
        .status()?;

    ensure!(status.success(), "a case has failed; see the output above");
    Ok(())
}
