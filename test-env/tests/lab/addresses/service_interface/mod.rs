//! Tests clusters without `vips`, whose active host alone has the VIPs on the service interface, as
//! keepalived's master does.

mod checks;
mod failover;
mod operation;
mod rehearsal;
mod software;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::clients::tcp::Session;
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, Server, addr, client_v4, client_v6, fetch_tcp,
};
use serde_json::json;

use super::{PORT, run};

const VIPS: [IpAddr; 2] = [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)];
/// How long to wait for a reply that is asked for again, or that must not come.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);

const ALL_PORTS: &str = "ports: [1-65535], protocols: [tcp, udp]";
const ADDRESSES: &str = "addresses: [{ address: 192.0.2.53/24, interface: eth0 }, \
                         { address: '2001:db8:0:1::53/64', interface: eth0 }]";

/// Returns the plan of a cluster without `vips`, which has these entries in `services`.
fn plan_with_services(hosts: u8, services: &str) -> Plan {
    let mut plan = Plan::hosts(hosts).link("relay");
    plan.config.lists_vips = false;
    plan.config.more += &format!("services: [{services}]\n");
    plan
}

/// Returns the plan of a cluster whose service `app` has both VIPs, and these further keys.
fn plan(hosts: u8, keys: &str) -> Plan {
    let app = format!(
        "{{ name: app, mode: single, preempt: true, cut_connections: true, {ADDRESSES}, {keys} }}"
    );
    plan_with_services(hosts, &format!("{app}, {{ name: default, follows: app }}"))
}

/// Builds a lab whose router does not notice a stale neighbour entry in time, so that only an
/// announcement moves its traffic.
fn build(plan: &Plan) -> Result<Lab> {
    let lab = Lab::build(plan)?;
    keep_stale_neighbours(lab.router())?;
    Ok(lab)
}

fn keep_stale_neighbours(machine: &Netns) -> Result<()> {
    machine.sysctl(&[
        ("net.ipv4.neigh.eth0.delay_first_probe_time", "600"),
        ("net.ipv6.neigh.eth0.delay_first_probe_time", "600"),
    ])
}

fn start_servers(lab: &Lab) -> Result<Vec<Server>> {
    let hosts = lab.hosts().iter();
    hosts.map(|host| host.start_server(PORT)).collect()
}

/// Starts all agents, and waits until h1 serves.
fn start_agents(lab: &Lab) -> Result<()> {
    lab.start_agents()?;
    lab.wait_settled()?;
    wait_for_master(lab, lab.host(1))
}

/// Returns a client behind the router that has the IP version of `vip`.
fn client_of(vip: IpAddr) -> IpAddr {
    match vip {
        IpAddr::V4(_) => client_v4(1)[0],
        IpAddr::V6(_) => client_v6(1)[0],
    }
}

/// Returns the name of the host that accepts a connection. The kernel chooses the source address.
fn server_at(machine: &Netns, address: IpAddr) -> Result<String> {
    let any: IpAddr = match address {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    fetch_tcp(machine, any, (address, PORT).into(), 3000, REPLY_TIMEOUT)
}

/// Waits until `server` accepts a machine's connections to each of the addresses.
fn wait_served(lab: &Lab, machine: &Netns, addresses: &[IpAddr], server: &Host) -> Result<()> {
    let what = format!("{} to serve {}", server.name(), machine.name());
    lab.wait_until(&what, PATIENCE, || {
        for &address in addresses {
            let name = server_at(machine, address)?;
            ensure!(name == server.name(), "{name} accepts at {address}");
        }
        Ok(true)
    })?;
    Ok(())
}

fn wait_for_address(lab: &Lab, host: &Host, address: IpAddr) -> Result<()> {
    let what = format!("{} to have {address}", host.name());
    lab.wait_until(&what, PATIENCE, || {
        Ok(host.interfaces_with(address)? == ["eth0"])
    })?;
    Ok(())
}

/// Waits until `master` serves both VIPs, and no other host with a running agent shows them.
fn wait_for_master(lab: &Lab, master: &Host) -> Result<()> {
    wait_for_master_of(lab, &lab.config().vips, master)
}

fn wait_for_master_of(lab: &Lab, vips: &[IpAddr], master: &Host) -> Result<()> {
    let service_interface = lab.config().hosts[0].interface.as_str();

    let what = format!("only {} to have {vips:?}", master.name());
    lab.wait_until(&what, PATIENCE, || {
        for host in lab.hosts().iter().filter(|host| host.agent_is_running()) {
            let is_master = host.name() == master.name();
            let expected = Vec::from_iter(is_master.then_some(service_interface));

            for &vip in vips {
                let found = host.interfaces_with(vip)?;
                ensure!(found == expected, "{} has {vip} on {found:?}", host.name());
            }
        }
        Ok(true)
    })?;

    wait_served(lab, lab.clients(), vips, master)
}

/// Waits until no host has a warning, and `status` and `doctor` succeed on all of them.
fn wait_healthy(lab: &Lab) -> Result<()> {
    lab.wait_until("a cluster without warnings", PATIENCE, || {
        for host in lab.hosts() {
            let warnings = host.status()?["warnings"].take();
            ensure!(warnings == json!([]), "{}: {warnings:#}", host.name());

            run(host, &["status"])?;
            run(host, &["doctor"])?;
        }
        Ok(true)
    })?;
    Ok(())
}

/// Opens a connection to the echo server at each VIP.
fn open_sessions(lab: &Lab) -> Result<Vec<Session>> {
    let open = |vip| Session::open(lab.clients(), (client_of(vip), 0).into());
    VIPS.into_iter().map(open).collect()
}

/// Makes the neighbour send its packets for the VIPs to this host, even if another one is active.
fn send_vips_to(lab: &Lab, host: &Host) -> Result<()> {
    for vip in &lab.config().vips {
        let entry = format!("neigh replace {vip} lladdr {} dev eth0", host.mac());
        lab.neighbour().ip(&entry)?;
    }
    Ok(())
}

/// Verifies that a host does not accept a connection whose frames are sent to it.
fn ensure_fenced(lab: &Lab, host: &Host) -> Result<()> {
    send_vips_to(lab, host)?;

    for &vip in &lab.config().vips {
        let server = server_at(lab.neighbour(), vip).ok();
        ensure!(server != Some(host.name()), "{server:?} accepts at {vip}");
    }
    Ok(())
}
