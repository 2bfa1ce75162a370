//! Tests that the advice about a closed port works with the host's firewall, and that a reload of
//! that firewall raises no alarm.

use std::net::{IpAddr, SocketAddr};
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Host, Lab, Plan, PrivateDirs, RealServer, Server, addr, client_v4, client_v6, fetch_tcp,
    find_warnings, has_warning, query_udp, warning_says,
};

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

#[test]
#[ignore = "needs root"]
fn ufw_advice_lets_a_nat_director_forward() -> Result<()> {
    const SERVER_PORT: u16 = 9100;

    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    lab.allow_ipv6_nat()?;
    let real_server = RealServer::start(&lab, 1)?;
    let addresses = [real_server.v4(), real_server.v6()];
    let _server = Server::start(real_server.netns(), "s1", &addresses, SERVER_PORT)?;

    let servers =
        addresses.map(|address| format!("{{ address: '{address}', port: {SERVER_PORT} }}"));
    let mut config = lab.config().clone();
    config.more += &format!(
        "services: [{{ name: default }}, {{ name: app, ports: [9000], protocols: [udp, tcp], \
         backends: {{ method: nat, snat: true, check: {{ type: tcp }}, servers: [{}] }} }}]\n",
        servers.join(", ")
    );
    host.write_config(&config)?;

    let files = ufw_files(host)?;
    let setup = "ufw allow 7946/udp; ufw allow in on eth0 to any port 9000; ufw --force enable";
    files.run("sh", &["-ec", setup])?;
    lab.start_agents()?;
    lab.wait_until("the warning", PATIENCE, || {
        Ok(warning_says(
            &host.status()?,
            WARNING,
            "app that is forwarded to",
        ))
    })?;

    let status = host.status()?;
    let warning = find_warnings(&status, WARNING)
        .next()
        .context("no warning")?;
    let commands = commands_in(text(warning, "do"), "ufw route");
    files.run("sh", &["-ec", &commands.join("\n")])?;
    lab.wait_until("the status to be OK", PATIENCE, || {
        super::ensure_no_warnings(&lab).map(|()| true)
    })?;

    let vips = [IpAddr::from(addr::VIP4), addr::VIP6.into()];
    for (client, vip) in [client_v4(1)[0], client_v6(1)[0]].into_iter().zip(vips) {
        let vip = SocketAddr::new(vip, 9000);
        fetch_tcp(lab.clients(), client, vip, 100, PATIENCE)?;
        query_udp(lab.clients(), client, vip, 10, PATIENCE)?;
    }
    Ok(())
}

/// The closed port of the service `checked` shows that the agent has looked at the firewall.
#[test]
#[ignore = "needs root"]
fn service_without_a_server_may_stay_closed() -> Result<()> {
    let mut plan = Plan::hosts(1);
    plan.config.more = "services: [{ name: default }, { name: jobs, ports: [9], mode: single }, \
                        { name: checked, ports: [9000], check: { type: tcp, port: 9001 } }]\n"
        .into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let _checked_server = host.start_server(9001)?;

    let files = ufw_files(host)?;
    let setup = "ufw allow 7946/udp; ufw allow 9000; ufw --force enable";
    files.run("sh", &["-ec", setup])?;
    Findings::of_rehearsal(host)?.ensure(DROPS, Level::Note)?;

    files.run("ufw", &["delete", "allow", "9000"])?;
    lab.start_agents()?;
    let wait_until_blocked = |services: &[&str]| {
        lab.wait_until(&format!("a warning about {services:?}"), PATIENCE, || {
            let status = host.status()?;
            let mut warnings = find_warnings(&status, WARNING);
            Ok(warnings.any(|warning| warning["blocked_services"] == serde_json::json!(services)))
        })
    };
    wait_until_blocked(&["checked"])?;

    files.run("ufw", &["allow", "9000"])?;
    lab.wait_until("the status to be OK", PATIENCE, || {
        super::ensure_no_warnings(&lab).map(|()| true)
    })?;
    Findings::of_running_agent(host)?.ensure(DROPS, Level::Note)?;

    // The change of the firewall makes the agent look again at once.
    let _server = host.start_server(9)?;
    files.run("ufw", &["allow", "22"])?;
    wait_until_blocked(&["jobs"]).map(drop)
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
    let _server = host.start_server(9000)?;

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
