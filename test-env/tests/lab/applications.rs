//! Runs Debian's server packages on three hosts against their usual clients, using `test-env/applications`.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use onemac_test_env::binary;

/// Runs the script for one application. Returns how many of the 30 clients got replies, how many sessions survived a
/// drain, and the full output.
fn run_application(name: &str) -> Result<(String, String, String)> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("applications");
    let done = Command::new(script).arg(name).env("ONEMAC_BIN", binary()?).env("LEASE", "3s").output()?;
    let said = String::from_utf8_lossy(&done.stdout).into_owned();
    ensure!(done.status.success(), "{said}{}", String::from_utf8_lossy(&done.stderr));
    let line = said.lines().find(|line| line.starts_with(&format!("| {name} |")));
    let cells: Vec<&str> = line.with_context(|| said.clone())?.split('|').map(str::trim).collect();
    Ok((cells[4].to_owned(), cells[5].to_owned(), said))
}

#[test]
#[ignore = "needs root"]
fn active_ftp_works_and_its_transfers_survive_a_drain() -> Result<()> {
    let (works, drained, said) = run_application("ftp-active")?;
    ensure!((works.as_str(), drained.as_str()) == ("30 of 30", "30 of 30"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn passive_ftp_and_tftp_work_when_following_default_service() -> Result<()> {
    for name in ["ftp-passive", "tftp"] {
        let (works, _, said) = run_application(name)?;
        ensure!(works == "30 of 30", "{said}");
        ensure!(said.contains("related connections of open sessions (ftp") == (name != "tftp"), "{said}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn suggested_setting_delivers_fragments_to_single_mode_vpn() -> Result<()> {
    let (works, _, said) = run_application("openvpn-single-apart")?;
    ensure!(works != "30 of 30" && said.contains("add `- { name: default, follows: vpn }`"), "{said}");
    let (works, _, said) = run_application("openvpn-single")?;
    ensure!(works == "30 of 30", "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn connections_to_unlisted_port_survive_a_drain() -> Result<()> {
    let (works, drained, said) = run_application("nginx-unnamed")?;
    ensure!((works.as_str(), drained.as_str()) == ("30 of 30", "30 of 30"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn warns_when_related_ports_are_in_separate_services() -> Result<()> {
    let (works, _, said) = run_application("ftp-apart")?;
    ensure!(works != "30 of 30" && said.contains("add `follows: default` to ftp"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn suggests_fix_for_replies_from_wrong_address() -> Result<()> {
    let (works, _, said) = run_application("memcached-wildcard")?;
    ensure!(works == "0 of 30" && said.contains("start it with `-l 192.0.2.53`"), "{said}");
    let (works, _, said) = run_application("memcached")?;
    ensure!(works == "30 of 30" && !said.contains("memcached listens on the wildcard address"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn udp_sessions_survive_a_drain() -> Result<()> {
    let (works, drained, said) = run_application("openvpn")?;
    ensure!((works.as_str(), drained.as_str()) == ("30 of 30", "30 of 30"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn warns_when_server_binds_only_boot_time_addresses() -> Result<()> {
    let (works, _, said) = run_application("coturn-wildcard")?;
    ensure!(works == "0 of 30" && said.contains("not on VIP"), "{said}");
    let (works, _, said) = run_application("coturn")?;
    ensure!(works == "30 of 30", "{said}");
    Ok(())
}
