//! Tests `onemac doctor FILE` while keepalived has the VIPs, as before a cutover.

use std::net::TcpListener;

use onemac_test_env::{Vrrp, has_warning};

use super::*;

/// Rehearses a host's config file, and verifies the exit code and one finding.
fn ensure_finding(host: &Host, exit_code: i32, finding: &str) -> Result<()> {
    let output = host.onemac(&["doctor", &host.config_path().to_string_lossy()])?;
    ensure!(
        output.code == exit_code && output.stdout.contains(finding),
        "{}: expected `{finding}`:\n{}{}",
        host.name(),
        output.stdout,
        output.stderr
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rehearsal_finds_the_wrong_master_and_a_blocked_server() -> Result<()> {
    let with_order = |hosts: &str| plan(2, &format!("{ALL_PORTS}, hosts: [{hosts}]"));
    let lab = build(&with_order("h2, h1"))?;
    let (master, backup) = (lab.host(1), lab.host(2));

    let vrrp = Vrrp {
        dual_stack: true,
        ..Vrrp::every(1000)
    };
    let _on_master = vrrp.start_on(lab.hosts(), 0)?;
    wait_for_address(&lab, master, VIPS[1])?;

    // The backup starts late, so that it cannot win the first election.
    let on_backup = vrrp.start_on(lab.hosts(), 1)?;
    lab.wait_until("keepalived to run on h2", PATIENCE, || {
        Ok(on_backup.log_tail(50).contains("BACKUP"))
    })?;

    for host in lab.hosts() {
        ensure_finding(host, 1, "the cutover would move 192.0.2.53 from")?;

        host.write_config(&with_order("h1, h2").config)?;
        ensure_finding(host, 0, "the cutover keeps this host's role")?;
    }

    let _server = backup
        .netns()
        .within(|| Ok(TcpListener::bind("0.0.0.0:80")?))?;
    let firewall = "table inet test { chain input { type filter hook input priority 0; \
                    tcp dport 80 drop; }; }";
    backup.netns().run("nft", &[firewall])?;
    ensure_finding(backup, 0, "the firewall blocks 80/tcp of service")?;

    // Unlike the rehearsal, an agent must not take the VIPs from keepalived.
    master.start_agent()?;
    ensure!(!master.wait_agent_exit(PATIENCE)?.success());
    let log = master.agent_log(5);
    ensure!(log.contains("192.0.2.53"), "{log}");

    backup.start_agent()?;
    lab.wait_until("h2 to report the conflict", PATIENCE, || {
        Ok(has_warning(&backup.status()?, "vip-conflict"))
    })?;
    ensure!(backup.interfaces_with(VIPS[0])?.is_empty());
    Ok(())
}
