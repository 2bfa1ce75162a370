//! Tests that the status and the events show faults in the network and in firewalls.

use std::fs;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch};
use onemac_test_env::{Incident, Lab, PATIENCE, Plan, Verdict, addr, has_event};

/// Time after which the router has answered every host's probes.
const PROBING: Duration = Duration::from_secs(4);
/// Longer than a problem must last to get an event.
const LASTING: Duration = Duration::from_secs(8);

fn plan(hosts: u8) -> Plan {
    let mut plan = Plan::hosts(hosts);
    plan.config.more += "services: [{ name: dns, ports: [53], protocols: [udp, tcp] }]\n";
    plan
}

fn set_flooding(lab: &Lab, state: &str) -> Result<()> {
    for host in lab.hosts() {
        let command = format!("link set {} type bridge_slave flood {state}", host.port());
        lab.switch().netns().ip(&command)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn switch_that_stops_flooding_reaches_on_event() -> Result<()> {
    let lab = Lab::build(&plan(2))?;
    let mail = lab.dir().join("mail");
    let mut config = lab.config().clone();
    config.more += &format!("on_event: [/bin/sh, -c, 'cat >> {}']\n", mail.display());
    lab.host(1).write_config(&config)?;
    lab.start_nameservers()?;
    lab.start_agents()?;

    Incident::new(&lab, "vip-traffic-not-received", Verdict::Critical)
        .run(|| set_flooding(&lab, "off"), || set_flooding(&lab, "on"))?;

    lab.wait_until("`on_event` to get the start and the end", PATIENCE, || {
        let mail = fs::read_to_string(&mail)?;
        Ok(mail.matches(r#""subject":"all hosts""#).count() >= 2)
    })?;
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn failed_router_is_reported() -> Result<()> {
    let lab = Lab::start(&plan(4))?;
    sleep(PROBING);

    Incident::new(&lab, "gateway-unreachable", Verdict::Critical).run(
        || drop_at_switch(&lab, "iifname router"),
        || repair_switch(&lab),
    )
}

#[test]
#[ignore = "needs root"]
fn host_that_loses_the_router_names_it_first() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    sleep(PROBING);

    Incident::new(&lab, "gateway-unreachable", Verdict::Warning)
        .with_failover()
        .run(
            || drop_at_switch(&lab, "iifname h2 oifname router"),
            || repair_switch(&lab),
        )
}

#[test]
#[ignore = "needs root"]
fn machine_that_takes_the_vip_is_reported() -> Result<()> {
    let lab = Lab::start(&plan(2))?;
    let (vip, mac) = (addr::VIP4, addr::NEIGHBOUR_MAC);

    let take = || {
        lab.neighbour().ip(&format!("addr add {vip}/32 dev eth0"))?;
        lab.router()
            .ip(&format!("neigh replace {vip} lladdr {mac} dev eth0"))
    };
    let give_back = || {
        lab.neighbour().ip(&format!("addr del {vip}/32 dev eth0"))?;
        lab.router().ip(&format!("neigh del {vip} dev eth0"))
    };
    Incident::new(&lab, "vip-conflict", Verdict::Critical).run(take, give_back)
}

#[test]
#[ignore = "needs root"]
fn firewall_on_one_host_is_critical_on_all() -> Result<()> {
    for hosts in [2, 4] {
        let lab = Lab::start(&plan(hosts))?;
        let nft = |command| lab.host(2).netns().run("nft", &[command]);
        let rules = "table inet strict { chain input { type filter hook input priority 0; udp \
                     dport 53 drop; }; }";

        let repair = || {
            let status = lab.host(1).onemac(&["status"])?.stdout;
            ensure!(
                status.contains("h2 reports \"the local firewall"),
                "{status}"
            );

            let check = lab.host(1).onemac(&["status", "--check"])?;
            ensure!(check.code == 0, "h1 still serves: {check:?}");
            nft("delete table inet strict")
        };
        Incident::new(&lab, "firewall-drops-traffic", Verdict::Critical)
            .run(|| nft(rules), repair)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn planned_work_causes_no_warning_events() -> Result<()> {
    let lab = Lab::build(&plan(2))?;
    lab.start_nameservers()?;
    lab.host(1).start_agent()?;
    sleep(LASTING * 2);
    lab.host(2).start_agent()?;

    for command in ["drain", "restart", "resume"] {
        lab.wait_settled()?;
        let output = lab.host(1).onemac(&[command])?;
        ensure!(output.code == 0, "{output:?}");
        sleep(LASTING);
    }

    for host in lab.hosts() {
        let events = host.events()?;
        ensure!(has_event(&events, "operator"), "{events:?}");
        ensure!(!has_event(&events, "warning"), "{events:?}");
    }
    Ok(())
}
