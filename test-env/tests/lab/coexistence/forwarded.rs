//! Tests a service that another program forwards. The rules imitate those of kube-proxy on a node
//! without a local endpoint.

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Server};

use super::containers::wait_served_by;
use super::support::*;
use crate::host_setup::routed_container;

const HEALTH_PORT: u16 = 32001;

#[test]
#[ignore = "needs root"]
fn host_without_an_endpoint_is_normal_and_its_pods_are_served() -> Result<()> {
    let mut plan = two_host_plan(&format!(
        "{{ name: ingress, ports: [{PORT}], protocols: [tcp, udp], forwarded: true, \
         check: {{ type: tcp, port: {HEALTH_PORT} }} }}"
    ));
    plan.config.vips.truncate(1);
    let lab = Lab::build(&plan)?;
    let node = lab.host(1);
    let endpoint = lab.host(2).v4();

    let service = format!(
        "ip daddr {} meta l4proto {{ tcp, udp }} th dport {PORT}",
        VIPS[0]
    );
    let proxy = format!(
        "table ip proxy {{
            chain pods {{ type nat hook prerouting priority -100; iifname c0 {service} dnat to {endpoint}; }}
            chain programs {{ type nat hook output priority -100; {service} dnat to {endpoint}; }}
            chain leaving {{ type nat hook postrouting priority 100; ct status dnat masquerade; }}
            chain in {{ type filter hook input priority 0; {service} drop; }}
            chain through {{ type filter hook forward priority 0; {service} drop; }}
            chain out {{ type filter hook output priority 0; {service} drop; }}
        }}"
    );
    node.netns().run("nft", &[&proxy])?;
    node.netns().sysctl(&[("net.ipv4.ip_forward", "1")])?;
    let pod = routed_container(&lab, node)?;

    let _server = Server::start(lab.host(2).netns(), "pod", &[endpoint.into()], PORT)?;
    let health = lab.host(2).start_server(HEALTH_PORT)?;
    lab.start_agents()?;
    lab.wait_until("h1 to stand by", PATIENCE, || {
        Ok(node.status()?["hosts"][0]["services"]["ingress"]["check"] == "no-endpoint")
    })?;

    wait_served_by(&lab, &pod, "pod")?;
    wait_served_by(&lab, node.netns(), "pod")?;
    wait_clean(&lab)?;
    let verdict = node.onemac(&["status", "--nagios"])?;
    ensure!(verdict.code == 0, "{verdict:?}");

    drop(health);
    lab.wait_until("an alarm when no host has an endpoint", PATIENCE, || {
        Ok(node.onemac(&["status", "--nagios"])?.code == 2)
    })?;
    Ok(())
}
