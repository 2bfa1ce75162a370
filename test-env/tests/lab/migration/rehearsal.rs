//! Rehearses the cutover of a pair without preemption whose master has the lower priority.

use std::fs;

use anyhow::{Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, Plan, addr, binary};

use super::probe::{PORT, Probe};
use super::setups::Clients;
use super::{PATIENCE, config_path, read_template, start_keepalived, write_config};

#[test]
#[ignore = "needs root"]
fn master_with_the_lower_priority_stays_active() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let (backup, master) = (lab.host(1), lab.host(2));
    let settings = "interface eth0\nmcast_src_ip 192.0.2.1[[1|2]]\nnotify_master \"ip link set lo \
                    alias promoted\"";
    for (index, host) in lab.hosts().iter().enumerate() {
        write_config(
            host,
            index,
            &read_template("nopreempt")?.replace("interface eth0", settings),
        )?;
    }
    let is_promoted =
        |host: &Host| anyhow::Ok(host.netns().ip("link show lo")?.contains("promoted"));
    let on_master = start_keepalived(master)?;
    lab.wait_until("h2 to become the master", PATIENCE, || is_promoted(master))?;
    let on_backup = start_keepalived(backup)?;
    lab.wait_until("keepalived to run on h1", PATIENCE, || {
        Ok(on_backup.log_tail(50).contains("BACKUP"))
    })?;

    // Only an import on the master can see that the priorities do not tell which node that is.
    rehearse(
        &lab,
        &import_on(&lab, backup)?,
        Some(&format!("the cutover would move {}", addr::VIP4)),
    )?;
    let config = import_on(&lab, master)?;
    rehearse(
        &lab,
        &config.replace("vips: [", "vips: [198.51.100.10/24, "),
        Some("no address of its own"),
    )?;
    for (script, problem) in [
        ("ip a | grep 192.0.2.", "searches the host's addresses"),
        ("pidof keepalived", "keepalived is running"),
    ] {
        rehearse(
            &lab,
            &format!("{config}    check: {{ type: exec, command: [/bin/sh, -c, '{script}'] }}\n"),
            Some(problem),
        )?;
    }
    rehearse(&lab, &config, None)?;

    for mut keepalived in [on_backup, on_master] {
        keepalived.signal(Signal::SIGTERM)?;
        keepalived.wait_exit(PATIENCE)?;
    }
    master.start_agent()?;
    backup.start_agent()?;
    lab.wait_settled()?;
    let _servers = [master.start_server(PORT)?, backup.start_server(PORT)?];
    Probe::new(&lab, Clients::Routed(&["192.0.2.53"]))?.wait_for("h2", "after the cutover")?;
    ensure!(!is_promoted(backup)?, "notify_master has run on the backup");
    Ok(())
}

fn import_on(lab: &Lab, host: &Host) -> Result<String> {
    let [first, second] = [1, 2].map(|number| config_path(lab.host(number)).display().to_string());
    host.netns().run(
        &binary()?.display().to_string(),
        &["import", "keepalived", &first, &second],
    )
}

/// Installs a config, and verifies that the rehearsal finds this problem on both hosts, or else
/// passes.
fn rehearse(lab: &Lab, config: &str, problem: Option<&str>) -> Result<()> {
    for host in lab.hosts() {
        fs::write(host.config_path(), config)?;
        let output = host.onemac(&["doctor", &host.config_path().display().to_string()])?;
        let is_found = |problem| {
            output
                .stdout
                .lines()
                .any(|line| line.starts_with('!') && line.contains(problem))
        };
        ensure!(
            output.code == i32::from(problem.is_some()) && problem.is_none_or(is_found),
            "{}: expected {problem:?}:\n{}{}",
            host.name(),
            output.stdout,
            output.stderr
        );
    }
    Ok(())
}
