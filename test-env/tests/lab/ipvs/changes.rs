//! Tests changes of real servers beside a reference director, whose table gets the same changes
//! from ipvsadm. The clients of both must fare alike.

use std::net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream};

use anyhow::{Result, ensure};
use onemac_test_env::Placement::Lan;
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{Lab, PATIENCE, RealServer, addr, client_v4, connect_from};

use super::site::{self, CHECK, DIRECT, SYNC, onemac, server_list};
use super::{clients, table};

/// The VIP of the reference director, which is the lab's neighbour.
const REFERENCE_VIP: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 120);
/// How often a server's name is repeated in a response of 60,000 bytes.
const REPETITIONS: usize = 30_000;

fn both_vips(port: u16) -> [SocketAddr; 2] {
    [(addr::VIP4, port).into(), (REFERENCE_VIP, port).into()]
}

/// Builds three real servers, and a service with the first two for each port and its keys.
fn build(services: &[(u16, &str)]) -> Result<(Lab, Vec<RealServer>)> {
    let servers = server_list(Lan, &[1, 2]);
    let mut config = format!("{SYNC}\nservices:");
    for (port, keys) in services {
        config += &format!(
            "\n  - {{ name: web{port}, ports: [{port}], backends: {{ {DIRECT}, {keys}, {CHECK}, \
             {servers} }} }}"
        );
    }
    let lab = site::build(&site::plan(2, &config))?;

    lab.neighbour()
        .ip(&format!("address add {REFERENCE_VIP}/32 dev eth0"))?;
    lab.neighbour()
        .sysctl(&[("net.ipv4.vs.expire_nodest_conn", "1")])?;

    let servers = site::start_servers(&lab, Lan, &[1, 2, 3], &[81, 82])?;
    for server in &servers {
        server.assign_vips()?;
        server
            .netns()
            .ip(&format!("address add {REFERENCE_VIP}/32 dev lo"))?;
        server.set_load(&server.name().repeat(REPETITIONS))?;
    }
    Ok((lab, servers))
}

/// Starts a round-robin service on port 81 of all three directors.
fn start_round_robin() -> Result<(Lab, Vec<RealServer>)> {
    let (lab, servers) = build(&[(81, "scheduler: rr")])?;
    site::start_directors(&lab)?;
    change_reference(
        &lab,
        81,
        &["-A -s rr", "-a -r 192.0.2.151 -g", "-a -r 192.0.2.152 -g"],
    )?;
    Ok((lab, servers))
}

/// Runs these ipvsadm commands for the reference director's service on `port`.
fn change_reference(lab: &Lab, port: u16, commands: &[&str]) -> Result<()> {
    for command in commands {
        let (action, options) = command.split_at(2);
        table::ipvsadm(
            lab.neighbour(),
            &format!("{action} -t {REFERENCE_VIP}:{port} {options}"),
        )?;
    }
    Ok(())
}

fn drain_first_server(lab: &Lab, port: u16) -> Result<()> {
    onemac(
        lab,
        1,
        &format!("backend drain 192.0.2.151 --service web{port}"),
    )?;
    change_reference(lab, port, &["-e -r 192.0.2.151 -g -w 0"])?;
    table::wait_for_weights(lab, port, &[(1, 0)])
}

fn ensure_both_serve(lab: &Lab, clients: &[IpAddr], port: u16, servers: &[&str]) -> Result<()> {
    for service in both_vips(port) {
        clients::ensure_exactly(&clients::served_by(lab, clients, service)?, servers)?;
    }
    Ok(())
}

fn wait_until_both_serve(lab: &Lab, clients: &[IpAddr], servers: &[&str]) -> Result<()> {
    for service in both_vips(80) {
        clients::wait_until_clients_reach(lab, clients, service, servers)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn hashes_fall_back_from_a_failed_server() -> Result<()> {
    let (lab, mut servers) = build(&[(81, "scheduler: mh"), (82, "scheduler: sh")])?;
    servers[1].stop_web()?;
    lab.start_agents()?;
    lab.wait_settled()?;

    // Without the flag, the kernel refuses the clients whose hash selects a server without weight.
    change_reference(&lab, 81, &["-A -s mh -b mh-fallback"])?;
    change_reference(&lab, 82, &["-A -s sh -b sh-fallback"])?;
    for port in [81, 82] {
        let commands = [
            "-a -r 192.0.2.151 -g",
            "-a -r 192.0.2.152 -g",
            "-e -r 192.0.2.152 -g -w 0",
        ];
        change_reference(&lab, port, &commands)?;
        table::wait_for_weights(&lab, port, &[(1, 1), (2, 0)])?;
        ensure_both_serve(&lab, &client_v4(100), port, &["s1"])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn persistent_clients_stay_until_their_server_fails_or_is_removed() -> Result<()> {
    let (lab, mut servers) = build(&[(80, "scheduler: rr, persistence: 300s")])?;
    let all_clients = client_v4(24);
    let (early, late) = all_clients.split_at(12);

    servers[1].stop_web()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    change_reference(&lab, 80, &["-A -s rr -p 300", "-a -r 192.0.2.151 -g"])?;
    table::wait_for_weights(&lab, 80, &[(1, 1), (2, 0)])?;
    ensure_both_serve(&lab, early, 80, &["s1"])?;

    servers[1].start_web()?;
    onemac(&lab, 1, "backend add 192.0.2.153 --service web80")?;
    change_reference(&lab, 80, &["-a -r 192.0.2.152 -g", "-a -r 192.0.2.153 -g"])?;
    table::wait_for_weights(&lab, 80, &[(2, 1), (3, 1)])?;

    drain_first_server(&lab, 80)?;
    ensure_both_serve(&lab, late, 80, &["s2", "s3"])?;
    ensure_both_serve(&lab, early, 80, &["s1"])?;

    servers[0].stop_web()?;
    change_reference(&lab, 80, &["-d -r 192.0.2.151"])?;
    wait_until_both_serve(&lab, early, &["s2", "s3"])?;

    // The config takes over the server that a command has added, and then drops it.
    let with_third = "servers: [{ address: 192.0.2.153, weight: 2 }, ";
    site::reload_with(&lab, "servers: [", with_third)?;
    table::wait_for_weights(&lab, 80, &[(3, 2)])?;
    site::reload_with(&lab, with_third, "servers: [")?;
    change_reference(&lab, 80, &["-d -r 192.0.2.153"])?;
    wait_until_both_serve(&lab, &all_clients, &["s2"])?;

    servers[1].stop_web()?;
    lab.wait_until("the status to say that no server is left", PATIENCE, || {
        let check = lab.host(1).onemac(&["status", "--check"])?;
        ensure!(
            check.code == 1 && check.stdout.contains("including unhealthy ones"),
            "{check:?}"
        );
        Ok(true)
    })
    .map(drop)
}

#[test]
#[ignore = "needs root and IPVS"]
fn drained_server_finishes_large_responses() -> Result<()> {
    let (lab, servers) = start_round_robin()?;
    // Most of a response then waits at the server until its client reads it.
    lab.clients()
        .sysctl(&[("net.ipv4.tcp_rmem", "4096 4096 4096")])?;

    let half_closed = open_connections(&lab)?;
    request_large_responses(&half_closed)?;
    drain_first_server(&lab, 81)?;
    read_large_responses(half_closed)?;

    onemac(&lab, 1, "backend reset")?;
    change_reference(&lab, 81, &["-e -r 192.0.2.151 -g -w 1"])?;
    table::wait_for_weights(&lab, 81, &[(1, 1)])?;

    // A small window would also keep the segments small.
    lab.clients()
        .sysctl(&[("net.ipv4.tcp_rmem", "65536 65536 65536")])?;

    // Only the router's ICMP errors tell the servers of the smaller MTU.
    let connections = open_connections(&lab)?;
    drain_first_server(&lab, 81)?;
    lab.router().ip("link set eth1 mtu 1300")?;
    request_large_responses(&connections)?;
    read_large_responses(connections)?;

    let lookups: String = client_v4(12)
        .iter()
        .map(|it| format!("route get {it}\n"))
        .collect();
    let routes = servers[0].netns().ip(&lookups)?;
    ensure!(routes.contains("mtu 1300"), "{routes}");
    Ok(())
}

/// Opens twelve connections to each VIP.
fn open_connections(lab: &Lab) -> Result<Vec<Vec<TcpStream>>> {
    let open = |service| {
        let connect = |client| connect_from(client, service, PATIENCE);
        client_v4(12).into_iter().map(connect).collect()
    };
    lab.clients()
        .within(|| both_vips(81).into_iter().map(open).collect())
}

fn request_large_responses(connections: &[Vec<TcpStream>]) -> Result<()> {
    for stream in connections.iter().flatten() {
        clients::send_request(stream, "/load")?;
        stream.shutdown(Shutdown::Write)?;
    }
    Ok(())
}

/// Checks that every response is complete, and that both servers have sent some through each VIP.
fn read_large_responses(connections: Vec<Vec<TcpStream>>) -> Result<()> {
    for streams in connections {
        let mut servers = Vec::new();
        for stream in &streams {
            let body = clients::read_body(stream)?;
            ensure!(
                body.len() == 2 * REPETITIONS,
                "a response has {} bytes",
                body.len()
            );
            servers.push(body[..2].to_owned());
        }
        clients::ensure_exactly(&servers, &["s1", "s2"])?;
    }
    Ok(())
}

#[test]
#[ignore = "needs root and IPVS"]
fn only_a_failed_machine_breaks_connections() -> Result<()> {
    let (lab, _servers) = start_round_robin()?;
    let mut connections = Vec::new();
    for service in both_vips(81) {
        let clients = HttpClients::connect_to(lab.clients(), client_v4(12), service)?;
        ensure!(clients.connections_to("s1") > 0 && clients.connections_to("s2") > 0);
        connections.push(clients);
    }
    table::wait_until_synchronised(&lab, 12)?;

    // A director fails just after two changes.
    onemac(&lab, 1, "backend add 192.0.2.153 --weight 5")?;
    onemac(&lab, 1, "backend drain 192.0.2.151")?;
    site::kill_first_director(&lab)?;
    connections.iter_mut().try_for_each(HttpClients::request)?;

    lab.switch().set_port("s2", false)?;
    change_reference(&lab, 81, &["-d -r 192.0.2.152"])?;
    table::wait_until(&lab, "s2 to be deleted", |table| {
        !table.iter().any(|line| line.contains("192.0.2.152"))
    })?;
    for clients in &mut connections {
        clients.expect_resets("s2")?;
        clients.request_except("s2")?;
    }

    lab.switch().set_port("s2", true)?;
    table::wait_for_weights(&lab, 81, &[(2, 1)])
}
