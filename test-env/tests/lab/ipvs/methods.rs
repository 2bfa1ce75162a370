//! Tests each forwarding method, persistence and firewall marks.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Result, ensure};
use onemac_test_env::Placement::{BehindDirectors, Lan};
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{Lab, PATIENCE, Server, addr, client_v4, client_v6, fetch_tcp};

use super::clients::{self, POLL_TIMEOUT};
use super::site::{self, DIRECT, GATEWAY, SYNC, server_list, vip};
use super::table;
use crate::director::deploys::site::connect;

/// The address of the clients' machine on its link to the router.
pub const CLIENT_MACHINE: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 2);

#[test]
#[ignore = "needs root and IPVS"]
fn direct_routing_serves_every_client_after_a_director_fails() -> Result<()> {
    let servers = server_list(Lan, &[1, 2]);
    let config = format!(
        "services:
  - {{ name: web, ports: [80], protocols: [tcp], backends: {{ {DIRECT}, scheduler: rr, {servers} }} }}"
    );
    let lab = site::build(&site::plan(2, &config))?;
    let _servers = site::start_prepared_servers(&lab, "web", &[1, 2], &[])?;
    site::start_directors(&lab)?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2"])?;

    site::kill_first_director(&lab)?;
    clients::wait_served_by(&lab, vip(80), &["s1", "s2"])?;

    let connections = table::proc_file(lab.host(2).netns(), "ip_vs_conn")?;
    ensure!(connections.contains("\nTCP"), "IPVS has forwarded nothing");
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn nat_keeps_synchronised_connections_when_a_director_fails() -> Result<()> {
    let config = format!(
        "{SYNC}
services:
  - name: web
    ports: [80]
    backends: {{ {GATEWAY}, scheduler: wlc, servers: [
      {{ address: 10.77.0.151, port: 8080 }},
      {{ address: 10.77.0.152, port: 8080 }},
      {{ address: 10.77.0.153, port: 8080 }}] }}"
    );
    let lab = site::build(&site::plan(2, &config))?;
    let servers = site::start_servers(&lab, BehindDirectors, &[1, 2, 3], &[])?;
    site::start_directors(&lab)?;
    clients::ensure_served_by(&lab, vip(80), &["s1", "s2", "s3"])?;
    wait_until_both_have_forwarded(&lab)?;

    let outside = SocketAddr::from((CLIENT_MACHINE, 81));
    let _outside = Server::start(lab.clients(), "outside", &[outside.ip()], outside.port())?;
    lab.wait_until("a server's own connection", PATIENCE, || {
        Ok(fetch_tcp(
            servers[0].netns(),
            servers[0].v4(),
            outside,
            1,
            POLL_TIMEOUT,
        )? == "outside")
    })?;

    let mut connections = connect(&lab, 20)?;
    table::wait_until_synchronised(&lab, 20)?;
    site::kill_first_director(&lab)?;
    connections.request()?;

    site::revive_first_director(&lab)?;
    drop(connections);
    clients::served_by(&lab, &clients::usual(), vip(80))?;
    clients::wait_served_by(&lab, vip(80), &["s1", "s2", "s3"])
}

fn wait_until_both_have_forwarded(lab: &Lab) -> Result<()> {
    // The kernel updates these counters every two seconds.
    for host in lab.hosts() {
        lab.wait_until("a director to count connections", PATIENCE, || {
            let statistics = table::ipvsadm(host.netns(), "-Ln --stats --exact")?;
            let service = statistics.lines().find(|line| line.starts_with("TCP"));
            let connections = service.and_then(|line| line.split_whitespace().nth(2));
            ensure!(
                connections.is_some_and(|count| count != "0"),
                "{statistics}"
            );
            Ok(true)
        })?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn firewall_mark_keeps_a_persistent_client_on_one_server() -> Result<()> {
    let mail_servers = server_list(Lan, &[1, 2]);
    let config = format!(
        "{SYNC}
services:
  - name: web
    ports: [80, 443]
    backends: {{ {DIRECT}, scheduler: rr, fwmark: 7, persistence: 300s, servers: [
      {{ address: 192.0.2.151 }}, {{ address: \"2001:db8:0:1::2:1\" }},
      {{ address: 192.0.2.152 }}, {{ address: \"2001:db8:0:1::2:2\" }},
      {{ address: 192.0.2.153 }}, {{ address: \"2001:db8:0:1::2:3\" }}] }}
  - name: mail
    ports: [8080]
    vips: [192.0.2.53]
    backends: {{ {DIRECT}, scheduler: wlc, {mail_servers} }}"
    );
    let mut plan = site::plan(2, &config);
    plan.config.vips.push(addr::VIP6.into());
    let lab = site::build(&plan)?;
    let _servers = site::start_prepared_servers(&lab, "web", &[1, 2, 3], &[443])?;
    site::start_directors(&lab)?;

    table::wait_for(
        &lab,
        "-A -t 192.0.2.53:8080 -s wlc
         -a -t 192.0.2.53:8080 -r 192.0.2.151 -g -w 1
         -a -t 192.0.2.53:8080 -r 192.0.2.152 -g -w 1
         -A -f 7 -s rr -p 300
         -a -f 7 -r 192.0.2.151 -g -w 1
         -a -f 7 -r 192.0.2.152 -g -w 1
         -a -f 7 -r 192.0.2.153 -g -w 1
         -A -f 7 -6 -s rr -p 300
         -a -f 7 -6 -r [2001:db8:0:1::2:1]:0 -g -w 1
         -a -f 7 -6 -r [2001:db8:0:1::2:2]:0 -g -w 1
         -a -f 7 -6 -r [2001:db8:0:1::2:3]:0 -g -w 1",
    )?;
    clients::ensure_one_server_each(&lab, &client_v4(12), addr::VIP4.into(), [80, 443])?;
    clients::ensure_one_server_each(&lab, &client_v6(12), addr::VIP6.into(), [80, 443])
}

/// The real server needs an endpoint of each kind: `ipip`, `sit`, `ip6tnl`, `gre` and `ip6gre`.
#[test]
#[ignore = "needs root and IPVS"]
fn tunnels_carry_both_ip_versions() -> Result<()> {
    let ipv4 = "{ address: 192.0.2.151 }";
    let both = "{ address: 192.0.2.151 }, { address: \"2001:db8:0:1::2:1\" }";
    let services = [(81, "ipip", both), (82, "gre", both), (83, "ipip", ipv4)];

    let mut config = String::from("services:");
    for (port, tunnel, servers) in services {
        config += &format!(
            "\n  - {{ name: web{port}, ports: [{port}], backends: {{ method: tunnel, \
             tunnel: {{ type: {tunnel} }}, servers: [{servers}] }} }}"
        );
    }
    let mut plan = site::plan(1, &config);
    plan.config.vips.push(addr::VIP6.into());
    let lab = site::build(&plan)?;

    let servers = site::start_servers(&lab, Lan, &[1], &[81, 82, 83])?;
    // Where `ipip` is a module, loading it adds such an endpoint to every namespace.
    servers[0]
        .netns()
        .ip("link add tunl0 type ipip local any remote any")?;
    for (port, ..) in services {
        servers[0].prepare(lab.host(1), &format!("web{port}"))?;
    }
    site::start_directors(&lab)?;

    for (port, ..) in services {
        clients::served_by(&lab, &client_v4(4), vip(port))?;
        clients::served_by(&lab, &client_v6(4), (addr::VIP6, port).into())?;
    }
    Ok(())
}

/// Without `sync`, the next director finds each connection's server by the hash alone.
#[test]
#[ignore = "needs root and IPVS"]
fn hashed_connections_survive_a_director_without_synchronisation() -> Result<()> {
    let direct = format!("{DIRECT}, {}", server_list(Lan, &[1, 2, 3]));
    let nat = format!("{GATEWAY}, {}", server_list(BehindDirectors, &[4, 5]));
    let config = format!(
        "services:
  - {{ name: direct-mh, ports: [81], backends: {{ {direct}, scheduler: mh }} }}
  - {{ name: direct-sh, ports: [82], backends: {{ {direct}, scheduler: sh }} }}
  - {{ name: nat-mh, ports: [83], backends: {{ {nat}, scheduler: mh }} }}
  - {{ name: nat-sh, ports: [84], backends: {{ {nat}, scheduler: sh }} }}"
    );
    let lab = site::build(&site::plan(2, &config))?;
    let _direct = site::start_prepared_servers(&lab, "direct-mh", &[1, 2, 3], &[81, 82])?;
    let _nat = site::start_servers(&lab, BehindDirectors, &[4, 5], &[83, 84])?;
    site::start_directors(&lab)?;

    let mut connections = (81..=84)
        .map(|port| HttpClients::connect_to(lab.clients(), client_v4(10), vip(port)))
        .collect::<Result<Vec<_>>>()?;
    site::kill_first_director(&lab)?;
    connections.iter_mut().try_for_each(HttpClients::request)
}
