//! Tests that the advice about a closed port works with the host's firewall, and that a reload of
//! that firewall raises no alarm.

use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Plan, PrivateDirs, find_warnings, has_warning};

use super::{Findings, Level, PATIENCE, commands_in, text};
use crate::firewalld::Firewalld;
use crate::host_setup::ufw_files;

const DROPS: &str = "the firewall of this host drops";
const WARNING: &str = "firewall-drops-traffic";

fn plan() -> Plan {
    let mut plan = Plan::hosts(2);
    plan.config.more =
        "services: [{ name: app, ports: [9000-9001], protocols: [udp, tcp] }]\n".into();
    plan
}

/// Runs the commands that the rehearsal advises. It looks at replies only once requests get in, so
/// that takes two rounds.
fn follow_advice(host: &Host, files: &PrivateDirs, program: &str) -> Result<()> {
    for _ in 0..2 {
        let findings = Findings::of_rehearsal(host)?;
        for finding in findings.0.iter().filter(|finding| finding["bad"] == true) {
            let commands = commands_in(text(finding, "do"), program);
            files.run("sh", &["-ec", &commands.join("\n")])?;
        }
    }
    Findings::of_rehearsal(host)?.ensure(DROPS, Level::Absent)
}

#[test]
#[ignore = "needs root"]
fn firewalld_advice_names_the_zone_of_each_source() -> Result<()> {
    let lab = Lab::build(&plan())?;
    let host = lab.host(1);
    let firewalld = Firewalld::start(host)?;
    firewalld.cmd(&[
        "--permanent",
        "--zone=internal",
        "--add-source=192.0.2.0/24",
    ])?;
    firewalld.cmd(&[
        "--permanent",
        "--zone=block",
        "--add-source=198.51.100.0/24",
    ])?;
    firewalld.cmd(&["--reload"])?;

    follow_advice(host, &firewalld.files, "firewall-cmd")?;

    for (zone, expected) in [
        ("internal", "7946/udp"),
        ("public", "9000-9001/tcp 9000-9001/udp"),
        ("block", ""),
    ] {
        let ports = firewalld.cmd(&["--zone", zone, "--list-ports"])?;
        ensure!(
            ports.trim() == expected,
            "zone {zone} has the ports {ports}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn ufw_advice_opens_both_directions() -> Result<()> {
    // Only untracked replies need a rule of their own.
    let mut plan = plan();
    plan.config.more = "services: [{ name: default }, { name: app, ports: [9000-9001], \
                        protocols: [udp, tcp], track: never }]\n"
        .into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let files = ufw_files(host)?;
    files.run(
        "sh",
        &["-ec", "ufw default deny outgoing; ufw --force enable"],
    )?;
    Findings::of_rehearsal(host)?.ensure(DROPS, Level::Failure)?;

    follow_advice(host, &files, "ufw")?;

    let rules = files.run("ufw", &["status"])?;
    ensure!(
        rules.contains("ALLOW OUT") && rules.contains("9000:9001/udp"),
        "{rules}"
    );

    // The doctor does not evaluate outgoing gossip, for which the manual has this rule.
    files.run(
        "sh",
        &["-ec", "ufw allow out proto udp to 192.0.2.0/24 port 7946"],
    )?;
    lab.start_agents()?;
    lab.wait_settled()?;
    super::ensure_no_warnings(&lab)
}

/// firewalld drops everything while it reloads, for a time that depends on the machine. This table
/// does the same for a time that the test can choose.
#[test]
#[ignore = "needs root"]
fn only_a_drop_that_lasts_is_reported() -> Result<()> {
    const CLOSE: &str = "table inet reloading { chain input { type filter hook input priority 0; \
                         udp dport 9000 drop; }; }";
    /// The agent looks at a changed firewall at once if its last look is this old.
    const PAUSE: Duration = Duration::from_secs(5);
    /// Half of the time until its second look.
    const RELOAD: Duration = Duration::from_secs(1);

    let lab = Lab::start(&plan())?;
    let (host, peer) = (lab.host(1), lab.host(2));

    for _ in 0..2 {
        sleep(PAUSE * 2 + RELOAD);
        let reload = format!(
            "nft '{CLOSE}'; sleep {}; nft delete table inet reloading",
            RELOAD.as_secs()
        );
        host.netns().run("sh", &["-ec", &reload])?;
    }
    sleep(PAUSE);
    let events = host.events()?;
    ensure!(
        events.iter().all(|event| event["code"] != WARNING),
        "{events:#?}"
    );

    host.netns().run("nft", &[CLOSE])?;
    lab.wait_until("the peer to warn", PATIENCE, || {
        Ok(has_warning(&peer.status()?, WARNING))
    })?;
    ensure!(host.events()?.iter().any(|event| event["code"] == WARNING));

    // The peer cannot know how that firewall is managed.
    let advice = |host: &Host| {
        let status = host.status()?;
        let warning = find_warnings(&status, WARNING).next();
        anyhow::Ok(text(warning.context("no warning")?, "do").to_owned())
    };
    ensure!(advice(host)?.contains("add a rule"), "{}", advice(host)?);
    ensure!(
        advice(peer)?.starts_with("on h1: let in udp port 9000"),
        "{}",
        advice(peer)?
    );

    // The agent's warning and both IP versions make one failure.
    let findings = Findings::of_running_agent(host)?;
    findings.ensure(DROPS, Level::Failure)?;
    let failures = findings.0.iter().filter(|finding| finding["bad"] == true);
    ensure!(failures.count() == 1, "{:#?}", findings.0);
    Ok(())
}
