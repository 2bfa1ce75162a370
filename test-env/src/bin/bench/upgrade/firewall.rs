//! Checks that `onemac restart` does not replace an agent of 0.11.0 if the firewall would then drop
//! every client of a port.

use std::path::Path;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, Plan, RealServer, binary};

/// Input rules that 0.11.0 does not obey, and the rule that the refusal must advise.
const NEWLY_CLOSED: [(&str, &str); 2] = [
    ("tcp dport 80 drop", "tcp dport 80`"),
    ("udp dport 53 ct state new drop", "udp dport 53`"),
];

/// These admit some clients, close a port that is closed today, or close one without a server.
const HARMLESS: &str = "tcp dport 80 ip saddr != 198.18.0.0/30 drop; udp dport 53 drop; \
                        udp dport 5353 ct state new drop";

pub fn ensure_closed_ports_block_the_upgrade(plan: &Plan) -> Result<()> {
    let lab = start_old_agent(plan)?;
    let host = lab.host(1);
    let old_run = host.status()?["run"].clone();

    let next = env::var_os("ONEMAC_NEXT_BIN").context("ONEMAC_NEXT_BIN is not set")?;
    install(host, Path::new(&next), "next")?;

    for (rules, advice) in NEWLY_CLOSED {
        set_input_rules(host, rules)?;
        let restart = host.onemac(&["restart"])?;
        ensure!(
            restart.code == 1 && restart.stderr.contains(advice),
            "behind `{rules}`: {restart:?}"
        );
        ensure!(!restart.stderr.contains("systemctl restart"), "{restart:?}");
    }
    ensure!(host.status()?["run"] == old_run, "the agent has restarted");

    set_input_rules(host, HARMLESS)?;
    let upgrade = host.onemac(&["restart"])?;
    ensure!(upgrade.code == 0, "{upgrade:?}");

    // The new release already obeys the firewall, so a further restart closes nothing.
    set_input_rules(host, NEWLY_CLOSED[0].0)?;
    let restart = host.onemac(&["restart"])?;
    ensure!(restart.code == 0, "{restart:?}");
    Ok(())
}

/// Starts a director that is also a nameserver.
fn start_old_agent(plan: &Plan) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    let server = RealServer::start(&lab, 1)?.v4();

    let mut config = lab.config().clone();
    config.vips.retain(|vip| vip.is_ipv4());
    config.more += &format!(
        "services:\n  - {{ name: dns, ports: [53, 5353], protocols: [udp] }}\n  \
         - {{ name: web, ports: [80], protocols: [tcp], \
         backends: {{ method: nat, snat: true, servers: [{{ address: {server} }}] }} }}\n"
    );
    lab.host(1).write_config(&config)?;
    install(lab.host(1), &binary()?, "previous")?;

    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

fn install(host: &Host, binary: &Path, name: &str) -> Result<()> {
    let copy = host.dir().join(name);
    fs::copy(binary, &copy)?;
    host.install_binary(&copy)
}

fn set_input_rules(host: &Host, rules: &str) -> Result<()> {
    let table = format!(
        "table inet site; delete table inet site; \
         table inet site {{ chain input {{ type filter hook input priority filter; {rules}; }}; }}"
    );
    host.netns().run("nft", &[&table]).map(drop)
}
