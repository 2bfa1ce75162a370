//! Tests virtual machines and containers that run on a cluster host and use the VIPs.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Result, ensure};
use onemac_test_env::clients::dns::Prober;
use onemac_test_env::{Host, Lab, Netns, PATIENCE, Plan, addr};

const GUESTS: u8 = 20;

/// Creates a guest with many addresses on the hosts' subnet. The `ip` commands in `plug` create its
/// `eth0`.
fn guest(lab: &Lab, host: &Host, plug: &str) -> Result<(Netns, Prober)> {
    let netns = Netns::create(&format!("{}guest", lab.prefix()))?;
    netns.sysctl(&[
        ("net.ipv6.conf.default.accept_dad", "0"),
        ("net.ipv6.conf.all.accept_dad", "0"),
    ])?;
    host.netns().ip(&plug.replace("GUEST", netns.name()))?;
    netns.ip("link set lo up\nlink set eth0 up")?;
    // Use addresses that would belong to hosts in a larger lab.
    let both = |n| {
        [
            Ipv4Addr::new(192, 0, 2, n).into(),
            Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 7, n.into()).into(),
        ]
    };
    let all: Vec<IpAddr> = (120..120 + GUESTS).flat_map(both).collect();
    for address in &all {
        netns.ip(&format!(
            "addr add {address}/{} dev eth0",
            if address.is_ipv4() { 24 } else { 64 }
        ))?;
    }
    let prober = Prober::with_clients(&netns, all);
    Ok((netns, prober))
}

/// The service interface is a bridge, and the guest is attached to one of its ports.
#[test]
#[ignore = "needs root"]
fn bridged_guests_are_served_by_all_hosts() -> Result<()> {
    let mut plan = Plan::hosts(3).lease("3s");
    plan.config.hosts[0].interface = "br0".into();
    let lab = Lab::build(&plan)?;
    let host = lab.host(1);
    host.netns().ip(&format!(
        "link add br0 type bridge\naddr flush dev eth0\nlink set eth0 master br0\nlink set br0 up\naddr add {}/24 dev br0\n\
         addr add {}/64 dev br0 nodad",
        host.v4(),
        host.v6()
    ))?;
    host.restore_routes_via("br0")?;
    lab.start_nameservers()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    let plug = "link add guest type veth peer name eth0 netns GUEST\nlink set guest master br0 up";
    let (_netns, prober) = guest(&lab, host, plug)?;
    lab.wait_until("the guest is served", PATIENCE, || {
        prober.udp()?.ensure_answered_once("a guest")?;
        Ok(true)
    })?;
    let log = prober.tcp()?;
    log.ensure_answered_once("a guest by TCP")?;
    ensure!(log.shares().len() == 3, "{:?}", log.shares());
    Ok(())
}

/// The kernel does not put frames from a macvlan guest to the cluster MAC on the network. `doctor`
/// reports the guest and suggests a workaround.
#[test]
#[ignore = "needs root"]
fn doctor_reports_macvlan_guests() -> Result<()> {
    let lab = Lab::start(&Plan::hosts(2))?;
    let host = lab.host(1);
    host.netns()
        .ip("link add tap7 link eth0 type macvlan mode bridge")?;
    let said = host.onemac(&["doctor"])?.stdout;
    ensure!(
        said.contains("guests attached through tap7 cannot reach the VIPs"),
        "{said}"
    );
    let (netns, prober) = guest(
        &lab,
        host,
        "link set tap7 name eth7\nlink set eth7 netns GUEST name eth0",
    )?;
    ensure!(
        prober.udp()?.answered_once() == 0,
        "it works by now: change docs/reference/interfaces.md"
    );
    let said = host.onemac(&["doctor"])?.stdout;
    ensure!(
        said.contains("in another namespace cannot reach the VIPs"),
        "{said}"
    );
    // Give the guest a second NIC that connects to its host.
    host.netns().ip(&format!(
        "link add cable type veth peer name eth1 netns {}\nlink set cable up\naddr add \
         10.99.0.1/30 dev cable",
        netns.name()
    ))?;
    netns.ip(&format!(
        "link set eth1 up\naddr add 10.99.0.2/30 dev eth1\nroute add {}/32 via 10.99.0.1",
        addr::VIP4
    ))?;
    let prober = Prober::with_clients(&netns, vec!["10.99.0.2".parse()?]);
    lab.wait_until("the guest is served by its host", PATIENCE, || {
        prober
            .udp()?
            .ensure_answered_once("a guest with a second card")?;
        Ok(true)
    })
    .map(drop)
}
