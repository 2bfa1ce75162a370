//! Tests hosts that shape inbound traffic through an ifb device. Frames that return from it skip
//! nftables' ingress hook.

use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, addr, client_v4, has_warning, owned_slices};

use super::support::*;

const WARNING: &str = "rules-bypassed";

/// Passes the frames of one protocol, or `all`, through an ifb device.
fn shape(host: &Host, protocol: &str) -> Result<()> {
    shape_matching(host, protocol, "u32 0 0")
}

fn shape_matching(host: &Host, protocol: &str, selector: &str) -> Result<()> {
    let script = format!(
        "ip link add ifb0 up type ifb
         tc qdisc add dev eth0 handle ffff: ingress
         tc filter add dev eth0 parent ffff: pref 9 protocol {protocol} u32 match {selector} \
             action mirred egress redirect dev ifb0"
    );
    shell(host.netns(), &script).map(drop)
}

/// Follows the warning's advice.
fn exempt_vips(host: &Host) -> Result<()> {
    let add = "tc filter add dev eth0 parent ffff:";
    let script = format!(
        "{add} pref 1 protocol ip u32 match ip dst {} flowid :1
         {add} pref 2 protocol ipv6 u32 match ip6 dst {} flowid :1
         {add} pref 2 protocol ipv6 u32 match ip6 protocol 58 0xff flowid :1
         {add} pref 3 protocol arp u32 match u32 0 0 flowid :1",
        addr::VIP4,
        addr::VIP6
    );
    shell(host.netns(), &script).map(drop)
}

fn warns(host: &Host) -> Result<bool> {
    Ok(has_warning(&host.status()?, WARNING))
}

fn ensure_clients_move_to_the_peer(plan: &Plan, protocol: &str) -> Result<()> {
    let lab = Lab::build(plan)?;
    let _servers = serve(&lab)?;
    let (shaped, peer) = (lab.host(1), lab.host(2));

    shape(shaped, protocol)?;
    lab.wait_until("h1 to give up its slices", PATIENCE, || {
        Ok(owned_slices(&shaped.status()?)? == 0 && warns(peer)?)
    })?;
    for client in client_v4(20) {
        let connection = Connection::open(lab.clients(), client, (VIPS[0], PORT).into())?;
        ensure!(connection.host == "h2", "{} accepts", connection.host);
    }

    exempt_vips(shaped)?;
    lab.wait_until("h1 to take slices again", PATIENCE, || {
        Ok(owned_slices(&shaped.status()?)? > 0)
    })?;
    wait_clean(&lab)
}

#[test]
#[ignore = "needs root"]
fn clients_move_to_the_unshaped_peer() -> Result<()> {
    ensure_clients_move_to_the_peer(&two_host_plan(""), "all")
}

/// wondershaper shapes only IPv4.
#[test]
#[ignore = "needs root"]
fn clients_move_if_only_ipv4_is_shaped_with_a_multicast_cluster_mac() -> Result<()> {
    ensure_clients_move_to_the_peer(&two_host_plan("").link("multicast"), "ip")
}

#[test]
#[ignore = "needs root"]
fn nothing_moves_if_all_hosts_are_shaped() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    let shares = || -> Result<Vec<u64>> {
        let hosts = lab.hosts().iter();
        hosts.map(|host| owned_slices(&host.status()?)).collect()
    };
    let before = shares()?;

    for host in lab.hosts() {
        shape(host, "all")?;
    }
    for host in lab.hosts() {
        lab.wait_until("the cause as the only warning", PATIENCE, || {
            let status = host.status()?;
            let blames_switch = has_warning(&status, "vip-traffic-not-received");
            Ok(has_warning(&status, WARNING) && !blames_switch)
        })?;
    }

    let after = shares()?;
    ensure!(
        after == before,
        "the shares were {before:?}, and are {after:?}"
    );
    Ok(())
}

/// The probes arrive, so nothing moves.
#[test]
#[ignore = "needs root"]
fn host_that_shapes_only_client_packets_names_the_cause() -> Result<()> {
    let lab = Lab::build(&two_host_plan(""))?;
    let _servers = serve(&lab)?;
    let host = lab.host(1);
    let share = owned_slices(&host.status()?)?;

    shape_matching(host, "ip", "ip protocol 1 0xff")?;
    lab.wait_until("the warning", PATIENCE, || {
        let vip = addr::VIP4.to_string();
        let _ = lab.router().run("ping", &["-c", "1", "-W", "0.3", &vip]);
        warns(host)
    })?;
    ensure!(owned_slices(&host.status()?)? == share, "slices have moved");
    Ok(())
}

/// The packets of the relay test bypass the rules too, which must not be blamed on the network.
#[test]
#[ignore = "needs root"]
fn shaped_hosts_in_relay_mode_serve_and_name_the_cause() -> Result<()> {
    /// Longer than the relay test takes to fail.
    const OBSERVATION: Duration = Duration::from_secs(10);

    let lab = Lab::build(&two_host_plan("").link("relay"))?;
    let _servers = serve(&lab)?;
    for host in lab.hosts() {
        shape(host, "all")?;
    }
    std::thread::sleep(OBSERVATION);

    for host in lab.hosts() {
        lab.wait_until("the warning", PATIENCE, || warns(host))?;
        let status = host.status()?;
        let mut hosts = status["hosts"].as_array().into_iter().flatten();
        let blames_network = hosts.any(|peer| peer["relay_test"] == "source-filter");
        ensure!(!blames_network, "{status}");
    }
    for client in client_v4(20) {
        Connection::open(lab.clients(), client, (VIPS[0], PORT).into())?;
    }
    Ok(())
}

/// It gets no probes, so only its clients show the fault.
#[test]
#[ignore = "needs root"]
fn lone_host_names_the_cause() -> Result<()> {
    let lab = Lab::build(&Plan::hosts(1))?;
    let _servers = serve(&lab)?;
    let host = lab.host(1);

    shape(host, "all")?;
    lab.wait_until("the warning", PATIENCE, || {
        let vip = addr::VIP4.to_string();
        let ping = lab.router().run("ping", &["-c", "1", "-W", "0.3", &vip]);
        Ok(ping.is_err() && warns(host)?)
    })
    .map(drop)
}
