//! Debian's servers with their own clients behind three hosts, as `test-env/applications` runs them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context, Result, ensure};
use onemac_test_env::binary;

/// Runs the script for one program; returns how many of 30 clients got answers, how many sessions survived a drain, and the rest.
fn tried(name: &str) -> Result<(String, String, String)> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("applications");
    let done = Command::new(script).arg(name).env("ONEMAC_BIN", binary()?).output()?;
    let said = String::from_utf8_lossy(&done.stdout).into_owned();
    ensure!(done.status.success(), "{said}{}", String::from_utf8_lossy(&done.stderr));
    let line = said.lines().find(|line| line.starts_with(&format!("| {name} |")));
    let cells: Vec<&str> = line.with_context(|| said.clone())?.split('|').map(str::trim).collect();
    Ok((cells[4].to_owned(), cells[5].to_owned(), said))
}

#[test]
#[ignore = "needs root"]
fn active_ftp_works_and_its_transfers_survive_a_drain() -> Result<()> {
    let (works, drained, said) = tried("ftp-active")?;
    ensure!((works.as_str(), drained.as_str()) == ("30 of 30", "30 of 30"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn passive_ftp_and_tftp_work_where_they_follow_the_rest() -> Result<()> {
    for name in ["ftp-passive", "tftp"] {
        let (works, _, said) = tried(name)?;
        ensure!(works == "30 of 30", "{said}");
        ensure!(said.contains("related connections of open sessions (ftp") == (name != "tftp"), "{said}");
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn fragments_reach_the_only_host_of_a_tunnel_with_the_setting_that_is_named() -> Result<()> {
    let (works, _, said) = tried("openvpn-single-apart")?;
    ensure!(works != "30 of 30" && said.contains("add `- { name: default, follows: vpn }`"), "{said}");
    let (works, _, said) = tried("openvpn-single")?;
    ensure!(works == "30 of 30", "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn connections_to_a_port_that_no_service_names_survive_a_drain() -> Result<()> {
    let (works, drained, said) = tried("nginx-unnamed")?;
    ensure!((works.as_str(), drained.as_str()) == ("30 of 30", "30 of 30"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn who_leaves_companions_apart_is_told() -> Result<()> {
    let (works, _, said) = tried("ftp-apart")?;
    ensure!(works != "30 of 30" && said.contains("add `follows: default` to ftp"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn who_answers_from_another_address_is_told_the_remedy() -> Result<()> {
    let (works, _, said) = tried("memcached-wildcard")?;
    ensure!(works == "0 of 30" && said.contains("start it with `-l 192.0.2.53`"), "{said}");
    let (works, _, said) = tried("memcached")?;
    ensure!(works == "30 of 30" && !said.contains("memcached takes datagrams"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn sessions_by_datagrams_survive_a_drain() -> Result<()> {
    let (works, drained, said) = tried("openvpn")?;
    ensure!((works.as_str(), drained.as_str()) == ("30 of 30", "30 of 30"), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn who_binds_the_addresses_of_the_boot_is_told() -> Result<()> {
    let (works, _, said) = tried("coturn-wildcard")?;
    ensure!(works == "0 of 30" && said.contains("not on VIP"), "{said}");
    let (works, _, said) = tried("coturn")?;
    ensure!(works == "30 of 30", "{said}");
    Ok(())
}
