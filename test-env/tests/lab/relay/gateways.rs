//! `router: true`: the receiver relays packets for other networks to the host that owns the client.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, RealServer, addr, connect_from, neighbour_v4, neighbour_v6};

use super::{PATIENCE, plan};

const NAT: &str = "table inet nat { chain out { type nat hook postrouting priority srcnat; \
                   oifname eth1 masquerade; }; }";

/// Connects each client on the LAN to an external server. Returns both ends of the connections.
fn connect(lab: &Lab, outside: &RealServer) -> Result<Vec<[TcpStream; 2]>> {
    let mut pairs = Vec::new();
    let clients = neighbour_v4(20).into_iter().map(IpAddr::from);
    for client in clients.chain(neighbour_v6(20).into_iter().map(IpAddr::from)) {
        let server = SocketAddr::new(
            if client.is_ipv4() {
                outside.v4()
            } else {
                outside.v6()
            },
            0,
        );
        let listener = outside.netns().within(|| Ok(TcpListener::bind(server)?))?;
        let near = lab
            .neighbour()
            .within(|| connect_from(client, listener.local_addr()?, PATIENCE))?;
        pairs.push([near, listener.accept()?.0]);
    }
    Ok(pairs)
}

/// Returns the number of source addresses that the server sees, which is one per forwarding host
/// and IP version.
fn count_sources(pairs: &[[TcpStream; 2]]) -> Result<usize> {
    let sources = pairs.iter().map(|[_, far]| Ok(far.peer_addr()?.ip()));
    Ok(sources.collect::<Result<BTreeSet<_>>>()?.len())
}

fn exchange(pairs: &mut [[TcpStream; 2]]) -> Result<()> {
    for pair in pairs {
        for (from, to) in [(0, 1), (1, 0)] {
            pair[from].write_all(&[7; 10_000])?;
            pair[to].set_read_timeout(Some(PATIENCE))?;
            pair[to].read_exact(&mut [0; 10_000])?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs root"]
fn both_gateways_forward_and_keep_connections() -> Result<()> {
    let mut plan = plan(2).with_gossip_network();
    plan.config.more += "router: true\n";
    let lab = Lab::build(&plan)?;
    let outside = RealServer::start_behind_directors(&lab, 1)?;
    let (vip4, vip6) = (addr::VIP4, addr::VIP6);
    lab.neighbour().ip(&format!(
        "route add 10.77.0.0/24 via {vip4}\nroute add 2001:db8:77::/64 via {vip6}"
    ))?;
    for host in lab.hosts() {
        host.netns().sysctl(&[
            ("net.ipv4.ip_forward", "1"),
            ("net.ipv6.conf.all.forwarding", "1"),
        ])?;
        host.netns().run("nft", &[NAT])?;
    }
    lab.start_agents()?;
    lab.wait_settled()?;

    let mut pairs = connect(&lab, &outside)?;
    ensure!(count_sources(&pairs)? == 4);
    ensure!(
        lab.neighbour()
            .ip(&format!("neigh show {vip6}"))?
            .contains("router")
    );
    for host in lab.hosts() {
        // Packets for a host's own addresses are not relayed, whoever owns their sender.
        for address in [host.v4().to_string(), host.v6().to_string()] {
            lab.neighbour()
                .run("ping", &["-c", "1", "-w", "10", &address])?;
        }
        for (command, sources) in [("drain", 2), ("resume", 4)] {
            ensure!(host.onemac(&[command])?.code == 0);
            lab.wait_until("new connections have moved", PATIENCE, || {
                Ok(count_sources(&connect(&lab, &outside)?)? == sources)
            })?;
            exchange(&mut pairs)?;
        }
    }
    ensure!(!lab.switch().saw_spoofed_mac()?);
    Ok(())
}
