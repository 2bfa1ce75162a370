//! End-to-end test on hosts with a realistic mix of software, started before or after the agent.
//! Both onemac and the other software must work, and onemac must leave nothing behind.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, Process, Snapshot, client_v4};

use super::software::*;
use super::support::*;

fn plan() -> Plan {
    two_host_plan(&format!(
        "{{ name: app, ports: [{PORT}], protocols: [tcp, udp], check: {{ type: tcp, interval: 1s \
         }} }}, {{ name: container, ports: [{PUBLISHED}], vips: [{}], check: {{ type: tcp, \
         interval: 1s }} }}",
        VIPS[0]
    ))
}

fn start_software(lab: &Lab, hosts: &[Host]) -> Result<Vec<Process>> {
    let mut processes = wg_quick(lab, hosts)?;
    for host in hosts {
        ufw(host, &[PORT])?;
        processes.push(podman(lab, host)?);
        for rules in [KUBE_PROXY, LAN_MASQUERADE, CONNMARK_RESTORE] {
            host.netns().run("nft", &[rules])?;
        }
        // The source routing rule is evaluated first, so its table also needs a route to the
        // container.
        source_routing(host)?;
        host.netns().ip("route add throw 10.88.0.0/16 table 100")?;
    }
    Ok(processes)
}

fn ensure_software_works(lab: &Lab, host: &Host) -> Result<()> {
    host.netns()
        .run("ping", &["-c", "1", "-w", "20", BEHIND_TUNNEL])
        .context("the tunnel")?;
    for port in [PORT, PUBLISHED] {
        lab.wait_until(
            &format!("port {port} at the host's own address"),
            PATIENCE,
            || {
                Ok(
                    Connection::open(lab.clients(), client_v4(1)[0], (host.v4(), port).into())?
                        .host
                        == host.name(),
                )
            },
        )?;
    }
    Ok(())
}

/// Waits until exactly these hosts serve the clients of both services.
fn wait_served_by(lab: &Lab, hosts: &[&str]) -> Result<()> {
    lab.wait_until(&format!("{hosts:?} to serve"), PATIENCE, || {
        for port in [PORT, PUBLISHED] {
            let open =
                |client| Ok(Connection::open(lab.clients(), client, (VIPS[0], port).into())?.host);
            let serving = client_v4(20)
                .into_iter()
                .map(open)
                .collect::<Result<BTreeSet<_>>>()?;
            ensure!(serving.iter().eq(hosts), "{serving:?} serve port {port}");
        }
        Ok(true)
    })
    .map(drop)
}

fn ensure_coexistence(agent_starts_first: bool) -> Result<()> {
    let lab = Lab::build(&plan())?;
    let _servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<Vec<_>>>()?;
    if agent_starts_first {
        lab.start_agents()?;
        wait_local_clients_served_by(&lab, lab.host(1), "h1")?;
        wait_local_clients_served_by(&lab, lab.host(2), "h2")?;
    }
    let _software = start_software(&lab, lab.hosts())?;
    if !agent_starts_first {
        lab.start_agents()?;
    }
    lab.wait_settled()?;
    wait_served_by(&lab, &["h1", "h2"])?;
    wait_clean(&lab)?;
    lab.hosts()
        .iter()
        .try_for_each(|host| ensure_software_works(&lab, host))?;
    ensure_drain_is_harmless(&lab)?;

    // A restart preserves connections, and a crash moves the clients to the other host.
    let mut connections = connect_clients(&lab)?;
    command(lab.host(1), "restart")?;
    lab.wait_settled()?;
    ensure_alive(&mut connections)?;
    drop(connections);
    lab.host(2).kill_agent();
    lab.wait_settled()?;
    wait_served_by(&lab, &["h1"])?;

    command(lab.host(2), "clean")?;
    ensure!(
        lab.host(1).stop_agent()?.success(),
        "{}",
        lab.host(1).agent_log(20)
    );
    let reference = Lab::build(&plan())?;
    let _reference_software = start_software(&reference, reference.hosts())?;
    for (host, expected) in lab.hosts().iter().zip(reference.hosts()) {
        ensure_software_works(&lab, host)?;
        // The last host of a cluster removes its state only after a grace period for restarts.
        lab.wait_until(&format!("{} to be restored", host.name()), PATIENCE, || {
            let [found, expected] =
                [host, expected].map(|host| Snapshot::take_comparable(host.netns()));
            expected?
                .ensure_same(&found?, "compared with a host that never ran onemac")
                .map(|()| true)
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn other_software_starts_first() -> Result<()> {
    ensure_coexistence(false)
}

#[test]
#[ignore = "needs root"]
fn agent_starts_first() -> Result<()> {
    ensure_coexistence(true)
}
