//! Tests that health checks reach the local server regardless of the host's NAT and mark rules.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, addr, client_v4, connect_from};
use socket2::{Domain, Socket, Type};

use super::software::{CONNMARK_RESTORE, KUBE_PROXY, LAN_MASQUERADE};
use super::support::*;

const PODMAN_MARK: &str = "table inet podman {
    chain postrouting { type nat hook postrouting priority srcnat; meta mark & 0x2000 == 0x2000 masquerade; }
}";

/// Waits until every service on the host has the given health state.
fn wait_health(lab: &Lab, host: &Host, healthy: bool) -> Result<()> {
    lab.wait_until(&format!("healthy to be {healthy}"), PATIENCE, || {
        let status = host.status()?;
        for service in status["services"].as_array().into_iter().flatten() {
            ensure!(
                service["name"] == "default" || service["healthy"] == healthy,
                "{service}"
            );
        }
        Ok(true)
    })
    .map(drop)
}

/// Verifies that every type of health check fails on h1 while only h2 runs the servers, and passes
/// once h1 runs them too.
fn ensure_checks_are_right_behind(rules: &str) -> Result<()> {
    let connect = format!("exec 3<>/dev/tcp/{}/9003", addr::VIP4);
    let services = [
        (
            "tcp, ports: [9000], protocols: [tcp, udp]",
            "type: tcp".to_owned(),
        ),
        (
            "udp, ports: [9001], protocols: [udp]",
            "type: udp, send: '71', reply: any".into(),
        ),
        ("untracked, ports: [9002], track: never", "type: tcp".into()),
        (
            "exec, ports: [9003]",
            format!("type: exec, command: [/bin/bash, -c, {connect:?}]"),
        ),
        (
            "dns, ports: [53], protocols: [udp, tcp]",
            "type: dns, query: example.org, record: TXT".into(),
        ),
    ];
    let services = services.map(|(service, check)| {
        format!("{{ name: {service}, check: {{ {check}, interval: 1s }} }}")
    });
    let lab = Lab::build(&two_host_plan(&services.join(", ")))?;
    let start_servers = |host: &Host| {
        host.start_nameserver()?;
        (9000..=9003)
            .map(|port| host.start_server(port))
            .collect::<Result<Vec<_>>>()
    };
    let host = lab.host(1);
    host.netns().run("nft", &[rules])?;
    let _other_servers = start_servers(lab.host(2))?;
    lab.start_agents()?;
    wait_health(&lab, lab.host(2), true)?;
    wait_local_clients_served_by(&lab, host, "h2")?;
    wait_health(&lab, host, false)?;
    let _servers = start_servers(host)?;
    wait_health(&lab, host, true)?;
    wait_local_clients_served_by(&lab, host, "h1")
}

#[test]
#[ignore = "needs root"]
fn checks_work_with_kube_proxy_masquerade_mark() -> Result<()> {
    ensure_checks_are_right_behind(KUBE_PROXY)
}

#[test]
#[ignore = "needs root"]
fn checks_work_with_podman_masquerade_mark() -> Result<()> {
    ensure_checks_are_right_behind(PODMAN_MARK)
}

#[test]
#[ignore = "needs root"]
fn checks_work_with_lan_masquerade_rule() -> Result<()> {
    ensure_checks_are_right_behind(LAN_MASQUERADE)
}

#[test]
#[ignore = "needs root"]
fn checks_work_with_connmark_restore() -> Result<()> {
    ensure_checks_are_right_behind(CONNMARK_RESTORE)
}

#[test]
#[ignore = "needs root"]
fn check_passes_for_server_bound_to_service_interface() -> Result<()> {
    let lab = Lab::build(&two_host_plan(
        "{ name: app, ports: [9000], check: { type: tcp, interval: 1s } }",
    ))?;
    let host = lab.host(1);
    let _listener = host.netns().within(|| {
        let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
        socket.bind_device(Some(b"eth0"))?;
        socket.bind(&std::net::SocketAddr::new(any_source(VIPS[1]), PORT).into())?;
        socket.listen(1024)?;
        Ok(socket)
    })?;
    lab.start_agents()?;
    wait_health(&lab, lab.host(2), false)?;
    wait_health(&lab, host, true)?;
    let client: IpAddr = client_v4(1)[0];
    lab.wait_until("a client to connect", PATIENCE, || {
        lab.clients()
            .within(|| connect_from(client, (VIPS[0], PORT).into(), Duration::from_secs(2)))
            .map(|_| true)
    })
    .map(drop)
}
