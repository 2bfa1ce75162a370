//! Hosts that have no address of their own in the VIP's subnet, behind a router that ignores ARP
//! from other subnets.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, addr, client_v4};

use super::support::*;

/// Replaces each host's IPv4 address on the service interface with `own(number)`, and checks that
/// clients are served.
fn serves_without_address_in_subnet(own: fn(usize) -> Option<String>) -> Result<()> {
    let mut plan = two_host_plan("").with_gossip_network();
    plan.config.vips = vec![addr::VIP4.into()];
    let lab = Lab::build(&plan)?;
    let (vip, router) = (addr::VIP4, addr::ROUTER4);
    lab.router()
        .sysctl(&[("net.ipv4.conf.eth0.arp_ignore", "2")])?;
    for (number, host) in (1..).zip(lab.hosts()) {
        let config = lab
            .config()
            .to_string()
            .replace(&vip.to_string(), &format!("{vip}/24"));
        std::fs::write(host.config_path(), config)?;
        host.netns()
            .ip(&format!("addr del {}/24 dev eth0", host.v4()))?;
        if let Some(own) = own(number) {
            host.netns().ip(&format!("addr add {own} dev eth0"))?;
        }
        host.netns().ip(&format!(
            "route replace 0.0.0.0/0 via {router} dev eth0 onlink"
        ))?;
    }
    let _servers = serve(&lab)?;
    let serving_hosts = || {
        let open = |client| Connection::open(lab.clients(), client, (vip, PORT).into());
        let mut connections = client_v4(30)
            .into_iter()
            .map(open)
            .collect::<Result<Vec<_>>>()?;
        ensure_alive(&mut connections)?;
        anyhow::Ok(
            connections
                .into_iter()
                .map(|connection| connection.host)
                .collect::<BTreeSet<_>>(),
        )
    };
    ensure!(serving_hosts()?.len() == 2, "one host serves all clients");
    // A host without an address of its own cannot send delivery probes, and warns about that after
    // a few seconds.
    if own(1).is_some() {
        wait_clean(&lab)?;
    }
    let entry = lab.router().ip(&format!("neigh show {vip}"))?;
    ensure!(
        entry.contains(addr::CLUSTER_MAC),
        "the router has learned {entry}"
    );

    // The survivor has to resolve the router by itself.
    lab.host(1).power_off()?;
    lab.host(2).netns().ip("neigh flush dev eth0")?;
    lab.wait_settled()?;
    ensure!(
        serving_hosts()? == ["h2".to_owned()].into(),
        "h2 did not take over"
    );
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn vip_is_served_when_it_is_the_only_address_on_the_interface() -> Result<()> {
    serves_without_address_in_subnet(|_| None)
}

#[test]
#[ignore = "needs root"]
fn vip_is_served_when_the_interface_has_only_a_private_address() -> Result<()> {
    serves_without_address_in_subnet(|number| Some(format!("10.9.0.{number}/24")))
}
