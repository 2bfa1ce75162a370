//! Tests what the rehearsal, the status and `onemac owner` say about a director's input rules.

use std::net::{IpAddr, Ipv4Addr};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Plan, RealServer, addr, warning_says};

use super::{Findings, Level, PATIENCE, ensure_no_warnings};

const BLOCKED: &str = "drops every client of web";
const WARNING: &str = "firewall-drops-traffic";

fn configure(lab: &Lab, backend_keys: &str, server: IpAddr) -> Result<()> {
    let mut config = lab.config().clone();
    config.vips.retain(IpAddr::is_ipv4);
    config.more += &format!(
        "services:\n  - name: web\n    ports: [80, 443]\n    protocols: [tcp]\n    \
         backends: {{ {backend_keys}, servers: [{{ address: {server} }}] }}\n"
    );
    lab.hosts()
        .iter()
        .try_for_each(|host| host.write_config(&config))
}

/// Replaces the host's input rules.
fn set_rules(host: &Host, rules: &str) -> Result<()> {
    let table = format!(
        "table inet site; delete table inet site; \
         table inet site {{ chain input {{ type filter hook input priority filter; {rules}; }}; }}"
    );
    host.netns().run("nft", &[&table]).map(drop)
}

#[test]
#[ignore = "needs root"]
fn rehearsal_fails_only_if_no_client_is_admitted() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(2))?;
    let host = lab.host(1);

    for backend_keys in ["method: direct", "method: nat, snat: true"] {
        configure(&lab, backend_keys, addr::NEIGHBOUR4.into())?;
        for (rules, expected) in [
            ("tcp dport 80 ip saddr != 198.18.0.0/30 drop", Level::Absent),
            ("ct state new accept; tcp dport 80 drop", Level::Absent),
            ("tcp dport 80 drop", Level::Failure),
        ] {
            set_rules(host, rules)?;
            Findings::of_rehearsal(host)?
                .ensure(BLOCKED, expected)
                .with_context(|| format!("{backend_keys} behind `{rules}`"))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rehearsal_fails_if_the_output_rules_drop_admitted_flows() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    configure(&lab, "method: direct", addr::NEIGHBOUR4.into())?;

    let stateful = "ct state new,established accept";
    for (input, output, expected) in [
        ("tcp dport 23 drop", stateful, Level::Failure),
        ("tcp dport 23 drop", "oif lo accept", Level::Absent),
        (
            "tcp dport 23 drop",
            "tcp dport { 80, 443 } accept",
            Level::Absent,
        ),
        ("tcp dport 23 accept", stateful, Level::Absent),
    ] {
        set_rules(host, input)?;
        let chain = format!(
            "add chain inet site output {{ type filter hook output priority filter; policy drop; }}; \
             add rule inet site output {output}"
        );
        host.netns().run("nft", &[&chain])?;

        Findings::of_rehearsal(host)?
            .ensure(BLOCKED, expected)
            .with_context(|| format!("behind `{input}` and `{output}`"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rehearsal_fails_only_if_the_forward_rules_are_certain_to_drop() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let (server, vip) = (addr::NEIGHBOUR4, addr::VIP4);
    let ensure_behind = |command: &str, expected| {
        host.netns()
            .run("sh", &["-ec", &format!("nft flush ruleset; {command}")])?;
        let findings = Findings::of_rehearsal(host)?;
        findings
            .ensure(BLOCKED, expected)
            .with_context(|| format!("behind `{command}`"))
    };
    let nft = |rule: &str| {
        format!(
            "nft 'table inet site {{ chain through {{ type filter hook forward priority 0; \
             policy drop; ct state established accept; {rule} accept; }}; }}'"
        )
    };
    let iptables =
        |rule: &str| format!("iptables -P FORWARD DROP; iptables -A FORWARD {rule} -j ACCEPT");

    configure(&lab, "method: nat, snat: true", server.into())?;
    for (command, expected) in [
        (nft("ct status dnat"), Level::Absent),
        (
            nft(&format!("iif eth0 oif eth0 ip daddr {server}")),
            Level::Absent,
        ),
        (nft(&format!("ct original ip daddr {vip}")), Level::Absent),
        (nft("ip saddr 198.18.0.0/30"), Level::Absent),
        (iptables("-m conntrack --ctstate DNAT"), Level::Absent),
        (nft(&format!("ip daddr {vip}")), Level::Failure),
        (nft("tcp dport 80"), Level::Failure),
        (iptables("-o docker0"), Level::Failure),
    ] {
        ensure_behind(&command, expected)?;
    }

    configure(&lab, "method: direct", server.into())?;
    ensure_behind(&iptables("-o docker0"), Level::Absent)
}

#[test]
#[ignore = "needs root"]
fn status_names_a_closed_port_and_owner_names_a_ban() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let server = RealServer::start(&lab, 1)?;
    configure(&lab, "method: nat, snat: true", server.v4())?;

    // No process on a director listens on the service's second port.
    set_rules(host, "tcp dport 443 drop")?;
    lab.start_agents()?;
    lab.wait_settled()?;
    lab.wait_until("the warning", PATIENCE, || {
        Ok(warning_says(&host.status()?, WARNING, "web (tcp 443"))
    })?;

    set_rules(host, "ip saddr 198.18.0.1 drop")?;
    lab.wait_until("the status to be OK", PATIENCE, || {
        ensure_no_warnings(&lab).map(|()| true)
    })?;

    let owner = host.onemac(&["owner", "198.18.0.1", "--service", "web"])?;
    let ban = "chain `inet site input` drops packets from this client on port 80/tcp";
    ensure!(owner.stdout.contains(ban), "{owner:?}");

    // An output rule that drops one port's new flows does not block the whole service either.
    let output = "table inet site { chain output { type filter hook output priority filter; \
                  oif lo tcp dport 443 drop; }; }";
    host.netns().run("nft", &[output])?;
    lab.wait_until("the advice for a further port", PATIENCE, || {
        let warnings = host.status()?["warnings"].to_string();
        Ok(warnings.contains("remove 443 from the service's `ports`"))
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn rehearsal_tests_an_ipvs_service_as_tracked_on_every_vip() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let host = lab.host(1);
    let second_vip = Ipv4Addr::from_bits(addr::VIP4.to_bits() + 1);

    let mut config = lab.config().clone();
    config.vips = vec![addr::VIP4.into(), second_vip.into()];
    config.more += &format!(
        "services:\n  - {{ name: default }}\n  - {{ name: web, ports: [80], backends: \
         {{ method: direct, engine: ipvs, servers: [{{ address: {} }}] }} }}\n",
        addr::NEIGHBOUR4
    );
    host.write_config(&config)?;

    let rule = format!("ip daddr {second_vip} tcp dport 80 ct state new drop");
    set_rules(host, &rule)?;

    // A kernel without IPVS causes another failure.
    let findings = Findings::of_rehearsal(host)?;
    findings.advice(BLOCKED).map(drop)
}
