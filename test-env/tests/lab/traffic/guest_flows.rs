//! Tests that conntrack does not keep a guest's UDP flow on a host that no longer serves.

use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Plan, addr};

use crate::host_setup::routed_container;

const PORT: u16 = 9000;

#[test]
#[ignore = "needs root"]
fn flow_from_a_fixed_port_follows_a_drain() -> Result<()> {
    ensure_flow_follows("{ name: default }")
}

#[test]
#[ignore = "needs root"]
fn flow_follows_a_drain_if_no_service_is_tracked() -> Result<()> {
    ensure_flow_follows(&format!(
        "{{ name: app, ports: [{PORT}], protocols: [udp] }}"
    ))
}

fn ensure_flow_follows(service: &str) -> Result<()> {
    let mut plan = Plan::hosts(2).lease("3s");
    plan.config.more = format!("services: [{service}]\n");
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    let container = routed_container(&lab, host)?;
    host.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    let masquerade = "table ip nat { chain out { type nat hook postrouting priority srcnat; ip \
                      saddr 10.99.0.0/30 oifname != c0 masquerade; }; }";
    host.netns().run("nft", &[masquerade])?;

    let _servers = [host.start_server(PORT)?, lab.host(2).start_server(PORT)?];
    lab.start_agents()?;
    lab.wait_settled()?;

    let socket = container.within(|| Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.connect((addr::VIP4, PORT))?;
    socket.set_read_timeout(Some(Duration::from_secs(1)))?;
    let wait_served_by = |name: &str| {
        lab.wait_until(&format!("{name} to answer"), PATIENCE, || {
            let mut reply = [0; 64];
            socket.send(b"question")?;
            socket.recv(&mut reply)?;
            Ok(reply.starts_with(name.as_bytes()))
        })
    };

    wait_served_by("h1")?;
    for (command, server) in [("drain", "h2"), ("resume", "h1")] {
        let ended = host.onemac(&[command])?;
        ensure!(ended.code == 0, "{ended:?}");
        wait_served_by(server)?;
    }
    Ok(())
}
