//! Tests that `onemac doctor` finds nothing wrong with a healthy cluster, and identifies the fault
//! on each of several misconfigured machines.

use std::net::UdpSocket;

use anyhow::{Context, Result, ensure};
use nix::sys::signal::Signal;
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr};
use serde_json::Value;

/// Runs `onemac doctor` on a host and returns its exit code and report.
fn examine(host: &Host, arguments: &[&str]) -> Result<(i32, Value)> {
    let ended = host.onemac(&[&["doctor", "--json"], arguments].concat())?;
    let report = serde_json::from_str(&ended.stdout).with_context(|| format!("{ended:?}"))?;
    Ok((ended.code, report))
}

/// Runs `onemac doctor` as it would be run before the host's agent is first started.
fn before_start(host: &Host) -> Result<(i32, Value)> {
    let file = host.config_path().display().to_string();
    examine(host, &[&file, "--host", &host.name()])
}

fn bad(report: &Value) -> Vec<&Value> {
    report["findings"]
        .as_array()
        .into_iter()
        .flatten()
        .filter(|finding| finding["bad"] == true)
        .collect()
}

/// Fails unless the exit code is 1 and the report has a failed check that contains all the given
/// words.
fn ensure_finding((code, report): (i32, Value), words: &[&str]) -> Result<()> {
    let has = |finding: &&&Value| words.iter().all(|word| finding.to_string().contains(word));
    ensure!(
        code == 1 && bad(&report).iter().any(|f| has(&f)),
        "no {words:?} in {code} {report:#}"
    );
    Ok(())
}

fn ensure_no_faults((code, report): (i32, Value)) -> Result<()> {
    ensure!(code == 0 && bad(&report).is_empty(), "{code} {report:#}");
    for finding in report["findings"].as_array().context("no findings")? {
        let said = |key: &str| finding[key].as_str().is_some_and(|text| !text.is_empty());
        ensure!(said("what") && said("why") && said("do"), "{finding}");
    }
    ensure!(report["sees"].is_object());
    Ok(())
}

const SERVICES: &str = "services:\n  - { name: dns, ports: [53], protocols: [udp, tcp] }\n";

#[test]
#[ignore = "needs root"]
fn doctor_passes_healthy_cluster_and_reports_faults() -> Result<()> {
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.more = SERVICES.into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let (code, report) = examine(host, &[])?;
    ensure!(
        code == 3 && bad(&report)[0]["what"] == "no agent is running on this host",
        "{code} {report:#}"
    );
    ensure_no_faults(before_start(host)?)?;

    lab.start_agents()?;
    lab.wait_settled()?;
    let mut last = Value::Null;
    let content = lab.wait_until("a doctor without objections", PATIENCE, || {
        let (code, report) = examine(host, &[])?;
        last = report;
        Ok(code == 0)
    });
    content.with_context(|| format!("{last:#}"))?;
    ensure_no_faults(examine(host, &[])?)?;
    // The doctor also accepts the config file that the running agent uses.
    ensure_no_faults(before_start(host)?)?;
    let text = host.onemac(&["doctor"])?.stdout;
    ensure!(
        text.contains("ok  the agent is running: host h1 of cluster lab"),
        "{text}"
    );

    lab.start_nameservers()?;
    host.netns().run(
        "nft",
        &["table inet f { chain i { type filter hook input priority 0; policy drop; }; }"],
    )?;
    let closed = examine(host, &[])?;
    ensure_finding(
        closed.clone(),
        &["gossip from h2", "inet f i", "udp dport 7946"],
    )?;
    ensure_finding(closed, &["every client of dns", "tcp dport 53"])?;
    host.netns().run("nft", &["delete table inet f"])?;

    std::fs::write(host.config_path(), "cluster: [")?;
    ensure_finding(examine(host, &[])?, &["could not restart", "cluster.yaml"])?;
    host.write_config(lab.config())?;

    lab.host(3).kill_agent();
    let is_missed = || {
        Ok(ensure_finding(
            examine(host, &[])?,
            &["host h3 is down", "check the machine"],
        )
        .is_ok())
    };
    lab.wait_until("h3 to be missed", PATIENCE, is_missed)?;

    host.signal_agent(Signal::SIGSTOP)?;
    let stopped = examine(host, &[]);
    host.signal_agent(Signal::SIGCONT)?;
    ensure_finding(
        stopped?,
        &["the agent does not respond", "systemctl restart"],
    )
}

/// The agent leaves out closed ports without a server, such as 443 on a site that has no
/// certificate yet.
#[test]
#[ignore = "needs root"]
fn firewall_is_tested_for_every_port() -> Result<()> {
    let mut plan = Plan::hosts(1).lease("3s");
    plan.config.more = "services: [{ name: web, ports: [80, 443, 8000-8100] }]\n".into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let rules = "table inet f { chain i { type filter hook input priority 0; tcp dport { 443, \
                 8050-8059 } drop; }; }";
    host.netns().run("nft", &[rules])?;
    let found = before_start(host)?;
    ensure!(
        bad(&found.1).len() == 2,
        "expected one finding for each missing rule: {:#}",
        found.1
    );
    ensure_finding(found.clone(), &["tcp dport 443`"])?;
    ensure_finding(found, &["tcp dport 8050-8059`"])?;

    let _server = host.start_server(8055)?;
    host.start_agent()?;
    let warns = || {
        Ok(host.status()?["warnings"]
            .to_string()
            .contains("tcp dport 8055`"))
    };
    lab.wait_until(
        "a warning about the port that has a server",
        PATIENCE * 2,
        warns,
    )
    .map(drop)
}

/// Operators run the doctor only after something has gone wrong, so the agent must warn on its own.
#[test]
#[ignore = "needs root"]
fn agent_warns_about_conflicts_without_doctor() -> Result<()> {
    // The lease must be long enough for a process to start and for its reports to arrive.
    let mut plan = Plan::hosts(2).lease("10s");
    plan.config.more = SERVICES.into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1).netns();
    let closed =
        "table inet mine { chain in { type filter hook input priority 0; udp dport 53 drop; }; }";
    host.run("nft", &[closed])?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    // Wait until the agents are running, because they would refuse to start with the VIP on another
    // interface.
    lab.wait_settled()?;
    host.ip(&format!(
        "link add other type veth peer name there\naddr add {}/32 dev other",
        addr::VIP4
    ))?;
    lab.wait_until("the agent to say it", PATIENCE * 2, || {
        let warnings = lab.host(1).status()?["warnings"].to_string();
        for words in [
            "drops every client of dns",
            "already configured on interface other",
        ] {
            ensure!(warnings.contains(words), "{warnings}");
        }
        Ok(true)
    })?;
    lab.wait_until("the other one to say it of the first", PATIENCE, || {
        let status = lab.host(2).status()?;
        let warnings = status["warnings"].as_array().into_iter().flatten();
        let told: Vec<&str> = warnings
            .filter_map(|warning| warning["what"].as_str())
            .collect();
        ensure!(
            told.len() == 2 && told.iter().all(|what| what.starts_with("h1: ")),
            "{told:?}"
        );
        Ok(true)
    })?;
    ensure_finding(
        examine(lab.host(1), &[])?,
        &["already configured on interface other"],
    )?;

    // A restarting agent must not exit because of this problem, since that would break its
    // connections.
    let restarted = lab.host(1).onemac(&["restart"])?;
    ensure!(
        restarted.code == 0 && restarted.stdout.contains("without interrupting traffic"),
        "{restarted:?}"
    );
    lab.host(1).kill_agent();
    lab.host(1).start_agent()?;
    lab.wait_settled()?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn warns_about_short_conntrack_timeouts() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.more = format!(
        "{SERVICES}  - {{ name: vpn, ports: [1194], protocols: [udp], track: sessions }}\n"
    );
    let lab = Lab::start(&plan)?;
    let host = lab.host(1);
    for name in ["tcp_timeout_established", "udp_timeout_stream"] {
        let setting = format!("net.netfilter.nf_conntrack_{name}");
        ensure!(!host.onemac(&["status"])?.stdout.contains(&setting));
        host.netns().sysctl(&[(&setting, "5")])?;
        let report = examine(host, &[])?.1.to_string();
        ensure!(
            report.contains("idle for 5 s") && report.contains(&setting),
            "{report}"
        );
        ensure!(host.onemac(&["status"])?.stdout.contains(&setting));
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn doctor_finds_problems_before_first_start() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(3))?;
    let [first, second, third] = [1, 2, 3].map(|number| lab.host(number));
    let vip = addr::VIP4;

    // The wrong host name is given, and then the gossip port is in use.
    let file = first.config_path().display().to_string();
    ensure_finding(
        examine(first, &[&file, "--host", "h2"])?,
        &["does not have the address", "--host"],
    )?;
    let taken = first
        .netns()
        .within(|| Ok(UdpSocket::bind((first.v4(), 7946))?))?;
    ensure_finding(
        before_start(first)?,
        &["cannot listen for gossip", "ss -ulpn"],
    )?;
    drop(taken);

    // The secret is world-readable, and the VIP is assigned to another interface.
    let secret = std::fs::read_to_string(first.dir().join("secret.key"))?;
    second.write_secret(secret.trim(), 0o644)?;
    second.netns().ip(&format!("addr add {vip}/32 dev eth0"))?;
    let found = before_start(second)?;
    ensure_finding(found.clone(), &["secret", "chmod 600"])?;
    ensure_finding(found, &["VIP", "ip addr del"])?;
    // Another host detects that the address is in use on the network.
    ensure_finding(before_start(third)?, &["already used by", &second.mac()])?;
    second.netns().ip(&format!("addr del {vip}/32 dev eth0"))?;

    // Reverse-path filtering may drop client packets, which only a running agent can see.
    third.netns().sysctl(&[
        ("net.ipv4.conf.eth0.rp_filter", "1"),
        ("net.ipv4.conf.all.rp_filter", "1"),
    ])?;
    third.netns().ip(
        "link add uplink type veth peer name far\nlink set uplink up\nlink set far up\n\
                      addr add 203.0.113.9/24 dev uplink\nroute replace default via 203.0.113.1 dev uplink",
    )?;
    let (code, report) = before_start(third)?;
    ensure!(report.to_string().contains("rp_filter=2"), "{report:#}");
    ensure_no_faults((code, report))?;

    // The configured interface does not exist.
    let mut other = lab.config().clone();
    other.hosts[2].interface = "eth9".into();
    third.write_config(&other)?;
    ensure_finding(before_start(third)?, &["eth9", "interface"])?;

    // A config file that cannot be parsed is a usage error.
    std::fs::write(third.config_path(), "cluster: [")?;
    let ended = third.onemac(&["doctor", &third.config_path().display().to_string()])?;
    ensure!(ended.code == 2, "{ended:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn new_vip_is_checked_while_an_agent_is_running() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2).lease("3s"))?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let host = lab.host(1);
    // A new first VIP also changes the cluster MAC, with which the running hosts must not seem to
    // conflict.
    let mut config = lab.config().clone();
    config.vips.insert(0, "192.0.2.99".parse()?);
    host.write_config(&config)?;
    ensure_no_faults(before_start(host)?)?;

    lab.router().ip("addr add 192.0.2.99/32 dev eth0")?;
    ensure_finding(
        before_start(host)?,
        &["192.0.2.99 is already used by", "choose an unused address"],
    )
}
