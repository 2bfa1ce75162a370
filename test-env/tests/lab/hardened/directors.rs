//! Tests directors whose input rules admit only some clients to a virtual server.

use std::fs;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Plan, RealServer, addr, binary, client_v4, connect_from};

use super::{Findings, Level, PATIENCE, commands_in, ensure_no_warnings, start_master};
use crate::firewalld::Firewalld;
use crate::migration::write_config;

const BYPASSED: &str = "input rules do not apply to service web";
/// The first three of the lab's clients.
const ALLOWED: &str = "198.18.0.0/30";
const ALLOWED_CLIENTS: usize = 3;
const CLIENTS: u16 = 20;

const DIRECT: &str = "method: direct";
const NAT: &str = "method: nat, snat: true";

fn virtual_server(port: u16, server: IpAddr) -> String {
    format!(
        "virtual_server {} {port} {{\nlb_algo rr\nlb_kind DR\nprotocol TCP\n\
         real_server {server} {port} {{\n}}\n}}\n",
        addr::VIP4
    )
}

fn configure(lab: &Lab, backend_keys: &str, server: IpAddr) -> Result<()> {
    let mut config = lab.config().clone();
    config.vips.retain(IpAddr::is_ipv4);
    config.more += &format!(
        "services:\n  - name: web\n    ports: [80]\n    protocols: [tcp]\n    \
         backends: {{ {backend_keys}, servers: [{{ address: {server} }}] }}\n"
    );
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))
}

/// Replaces the host's firewall with a chain that admits only [`ALLOWED`] to port 80.
fn restrict(host: &Host, hook: &str) -> Result<()> {
    let rules = format!(
        "flush ruleset; table inet site {{ chain filter {{ type filter hook {hook}; \
         tcp dport 80 ip saddr != {ALLOWED} drop; }}; }}"
    );
    host.netns().run("nft", &[&rules]).map(drop)
}

/// Returns how many of the clients can connect to the VIP.
fn admitted_clients(lab: &Lab) -> Result<usize> {
    let vip = (addr::VIP4, 80).into();
    let connect = |client| {
        lab.clients()
            .within(|| connect_from(client, vip, Duration::from_secs(3)))
    };

    std::thread::scope(|scope| {
        let attempts: Vec<_> = client_v4(CLIENTS)
            .into_iter()
            .map(|client| scope.spawn(move || connect(client).is_ok()))
            .collect();

        let mut admitted = 0;
        for attempt in attempts {
            admitted += usize::from(attempt.join().ok().context("a client has panicked")?);
        }
        Ok(admitted)
    })
}

fn wait_for_admitted(lab: &Lab, expected: usize) -> Result<()> {
    lab.wait_until(
        &format!("{expected} clients to be admitted"),
        PATIENCE,
        || {
            let admitted = admitted_clients(lab)?;
            ensure!(admitted == expected, "{admitted} are admitted");
            Ok(true)
        },
    )
    .map(drop)
}

#[test]
#[ignore = "needs root"]
fn rehearsal_fails_if_the_cutover_would_open_a_port() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);
    let server = addr::NEIGHBOUR4.into();
    let rehearse = |backend_keys: &str, expected| {
        configure(&lab, backend_keys, server)?;
        let findings = Findings::of_rehearsal(host)?;
        findings
            .ensure(BYPASSED, expected)
            .context(backend_keys.to_owned())?;
        anyhow::Ok(findings)
    };

    let _keepalived = start_master(&lab, host, &virtual_server(80, server))?;
    rehearse(DIRECT, Level::Absent)?;

    restrict(host, "input priority filter")?;
    let findings = rehearse(DIRECT, Level::Failure)?;
    let advice = findings.advice(BYPASSED)?;
    ensure!(
        advice.contains("`engine: nft`") && advice.contains("`engine: ipvs`"),
        "{advice}"
    );
    rehearse(&format!("{DIRECT}, engine: nft"), Level::Note)?;

    // IPVS cannot do `snat`.
    let findings = rehearse(NAT, Level::Failure)?;
    ensure!(!findings.advice(BYPASSED)?.contains("ipvs"));

    restrict(host, "prerouting priority raw")?;
    rehearse(DIRECT, Level::Failure)?;
    rehearse(NAT, Level::Absent)?;

    // A port that keepalived does not serve loses no protection.
    let config = fs::read_to_string(crate::migration::config_path(host))?;
    write_config(host, 0, &config.replace(" 80 ", " 8080 "))?;
    rehearse(DIRECT, Level::Note).map(drop)
}

/// Returns a ruleset in the manual's section on directors, for the lab's addresses.
fn documented_rules(hook: &str) -> Result<String> {
    let page = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/reference/firewalls.md");
    let page = fs::read_to_string(page)?;
    let (_, section) = page
        .split_once("\n## Directors\n")
        .context("no section on directors")?;

    let block = section
        .split("```")
        .find(|block| block.contains(&format!("hook {hook}")));
    let (_, rules) = block
        .and_then(|block| block.split_once('\n'))
        .context("no rules")?;
    Ok(rules
        .replace("192.0.2.80", &addr::VIP4.to_string())
        .replace("198.51.100.0/24", ALLOWED))
}

/// Starts directors whose firewalld opens port 80 to [`ALLOWED`] alone, and then adds the rules.
fn ensure_rules_restrict_clients(plan: &Plan, backend_keys: &str, rules: &str) -> Result<()> {
    let lab = Lab::build(plan)?;
    let server = RealServer::start(&lab, 1)?;
    if backend_keys == DIRECT {
        server.assign_vips()?;
    }
    configure(&lab, backend_keys, server.v4())?;

    let mut firewalls = Vec::new();
    for host in lab.hosts() {
        let firewalld = Firewalld::start(host)?;
        let rule = format!(
            "--add-rich-rule=rule family=ipv4 source address={ALLOWED} port port=80 protocol=tcp accept"
        );
        firewalld.cmd(&["--add-port=7946/udp"])?;
        firewalld.cmd(&[&rule])?;
        firewalld.cmd(&["--runtime-to-permanent"])?;
        firewalls.push(firewalld);
    }

    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for_admitted(&lab, CLIENTS.into())?;
    Findings::of_running_agent(lab.host(1))?.ensure(BYPASSED, Level::Note)?;

    for (host, firewalld) in lab.hosts().iter().zip(&firewalls) {
        // The second load must replace the first.
        host.netns().run("nft", &[rules])?;
        host.netns().run("nft", &[rules])?;
        firewalld.cmd(&["--reload"])?;
    }
    wait_for_admitted(&lab, ALLOWED_CLIENTS)?;
    lab.wait_until("the status to be OK", PATIENCE, || {
        ensure_no_warnings(&lab).map(|()| true)
    })?;

    let drain = lab.host(1).onemac(&["drain"])?;
    ensure!(drain.code == 0, "{drain:?}");
    lab.wait_settled()?;
    wait_for_admitted(&lab, ALLOWED_CLIENTS)
}

#[test]
#[ignore = "needs root"]
fn documented_rule_restricts_direct_routing_beside_firewalld() -> Result<()> {
    ensure_rules_restrict_clients(&Plan::hosts(2), DIRECT, &documented_rules("ingress")?)
}

#[test]
#[ignore = "needs root"]
fn documented_rule_restricts_nat_beside_firewalld() -> Result<()> {
    ensure_rules_restrict_clients(&Plan::hosts(2), NAT, &documented_rules("prerouting")?)
}

#[test]
#[ignore = "needs root"]
fn rule_from_the_import_restricts_nat_in_relay_mode() -> Result<()> {
    let scratch = Lab::build(&Plan::hosts(1))?;
    let file = scratch.dir().join("keepalived.conf");
    fs::write(&file, virtual_server(80, addr::NEIGHBOUR4.into()))?;
    let import = std::process::Command::new(binary()?)
        .args(["import", "keepalived"])
        .arg(&file)
        .output()?;
    let notes = String::from_utf8(import.stderr)?;

    let note = notes
        .lines()
        .find(|line| line.starts_with("review:") && line.contains("input rules"));
    let command = commands_in(note.context(notes.clone())?, "nft ").concat();
    let rules = command.split('\'').nth(1).context("no rules")?;

    let plan = Plan::hosts(2).link("relay");
    ensure_rules_restrict_clients(&plan, NAT, &rules.replace("ALLOWED_NETWORKS", ALLOWED))
}
