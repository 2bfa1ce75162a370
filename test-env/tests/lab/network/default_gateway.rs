//! Hosts that have never had a working default gateway.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Incident, Lab, Plan, Verdict, addr, owned_slices, warning_says};

use super::false_alarms::ensure_never_reported;

const CODE: &str = "no-default-gateway";
/// The time after an agent's start in which its host may still be configuring the network.
const STARTUP_PERIOD: Duration = Duration::from_mins(1);

const MISTYPE_GATEWAY: &str = "route replace default via 192.0.2.254";

/// Starts a cluster after running the commands for `ip` on the hosts with these numbers.
fn boot(plan: &Plan, commands: &[(usize, &str)]) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    for (host, command) in commands {
        lab.host(*host).netns().ip(command)?;
    }

    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(lab)
}

fn incident(lab: &Lab) -> Incident<'_> {
    Incident::new(lab, CODE, Verdict::Warning).within(STARTUP_PERIOD * 2)
}

#[test]
#[ignore = "needs root"]
fn mistyped_gateway_is_reported_and_fails_doctor() -> Result<()> {
    let mut plan = Plan::hosts(2);
    plan.config.vips = vec![addr::VIP4.into()];
    let lab = boot(&plan, &[(2, MISTYPE_GATEWAY)])?;
    let faulty = lab.host(2);
    ensure_never_reported(&lab, CODE, STARTUP_PERIOD / 3)?;

    let incident = incident(&lab);
    incident.ensure_reported()?;
    ensure!(
        owned_slices(&faulty.status()?)? > 0,
        "the clients have moved"
    );

    let doctor = faulty.onemac(&["doctor"])?;
    ensure!(
        doctor.code == 1 && doctor.stdout.contains("192.0.2.254"),
        "{doctor:?}"
    );

    // The new agent does not wait for its startup period, and no host sends an all-clear.
    let restart = faulty.onemac(&["restart"])?;
    ensure!(restart.code == 0, "{restart:?}");
    Incident::new(&lab, CODE, Verdict::Warning)
        .within(STARTUP_PERIOD / 2)
        .ensure_reported()?;
    for host in lab.hosts() {
        let events = host.events()?;
        let mut ends = events.iter().filter(|it| it["kind"] == "warning_over");
        ensure!(!ends.any(|event| event["code"] == CODE), "{events:?}");
    }

    faulty.restore_routes_via("eth0")?;
    incident.ensure_resolved()?;

    let doctor = faulty.onemac(&["doctor"])?;
    ensure!(doctor.code == 0, "{doctor:?}");
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn missing_default_routes_are_reported_except_on_a_witness() -> Result<()> {
    let mut plan = Plan::hosts(4);
    plan.config.more += "services: [{ name: default, hosts: [h2, h3, h4] }]\n";
    let commands = [
        (1, "route del default"),
        (2, "route del default"),
        // A router that answers for another network does not help the clients.
        (2, "route add 10.9.0.0/16 via 192.0.2.1"),
        (3, "route del ::/0"),
    ];
    let lab = boot(&plan, &commands)?;

    let incident = incident(&lab);
    incident.ensure_reported()?;
    lab.wait_until("both hosts to be named", STARTUP_PERIOD, || {
        let status = lab.host(4).status()?;
        Ok(warning_says(&status, CODE, "h2 has no IPv4 default route")
            && warning_says(&status, CODE, "h3 has no IPv6 default route"))
    })?;

    lab.host(2).restore_routes_via("eth0")?;
    lab.host(3).restore_routes_via("eth0")?;
    incident.ensure_resolved()
}

#[test]
#[ignore = "needs root"]
fn unusual_routes_are_not_reported() -> Result<()> {
    let mut commands = vec![
        (2, "route replace default via 10.77.0.1 dev eth1"),
        (3, "route replace default via 192.0.2.11"),
        (4, "route del default"),
        (4, "route add default via 192.0.2.1 table 100"),
        (4, "rule add from 192.0.2.53 lookup 100"),
        // No host has an IPv6 default route, but one has a router.
        (1, "route add 2001:db8:100::/64 via 2001:db8:0:1::1"),
    ];
    commands.extend((1..=4).map(|host| (host, "route del ::/0")));

    let plan = Plan {
        gossip_network: true,
        ..Plan::hosts(4)
    };
    let lab = boot(&plan, &commands)?;
    ensure_never_reported(&lab, CODE, STARTUP_PERIOD * 11 / 10)
}
