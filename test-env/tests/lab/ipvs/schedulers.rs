//! Compares how every scheduler divides connections in the agent's table and in one from ipvsadm.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::net::{IpAddr, Ipv4Addr, TcpListener};

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, RealServer, client_v4, connect_from};

use super::site::{self, CHECK, vip};
use super::table;

const SCHEDULERS: [&str; 13] = [
    "rr", "wrr", "lc", "wlc", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq", "fo", "ovf",
];
const FIRST_PORT: u16 = 8001;
const CONNECTIONS: u16 = 1000;

/// The number of connections of each real server.
type Division = BTreeMap<IpAddr, u16>;

#[test]
#[ignore = "needs root and IPVS"]
fn agent_and_ipvsadm_divide_connections_alike() -> Result<()> {
    let with_agent = divisions(site::start_directors)?;
    let with_ipvsadm = divisions(configure_with_ipvsadm)?;

    for ((name, ours), theirs) in SCHEDULERS.iter().zip(with_agent).zip(with_ipvsadm) {
        println!("{name}: {ours:?}");
        ensure!(
            ours == theirs,
            "{name}: {ours:?}, but {theirs:?} with ipvsadm"
        );
    }
    Ok(())
}

/// Returns the address and weight of each real server.
fn servers(scheduler: &str) -> impl Iterator<Item = (String, u16)> {
    // `ovf` gives a server as many connections as its weight, and has none for the rest.
    let unit = if scheduler == "ovf" {
        CONNECTIONS / 10
    } else {
        1
    };
    (1..=4).map(move |n| (format!("10.77.0.15{n}"), n * unit))
}

fn config() -> Result<String> {
    let mut config = String::from("services:");
    for (port, name) in (FIRST_PORT..).zip(SCHEDULERS) {
        let entry = |(address, weight)| format!("{{ address: {address}, weight: {weight} }}");
        let servers = Vec::from_iter(servers(name).map(entry)).join(", ");
        write!(
            config,
            "\n  - {{ name: {name}, ports: [{port}], backends: {{ method: nat, engine: ipvs, \
             scheduler: {name}, {CHECK}, servers: [{servers}] }} }}"
        )?;
    }
    Ok(config)
}

fn configure_with_ipvsadm(lab: &Lab) -> Result<()> {
    let director = lab.host(1).netns();
    director.ip(&format!("address add {}/32 dev eth0", vip(0).ip()))?;
    director.sysctl(&[("net.ipv4.ip_forward", "1")])?;

    let mut commands = String::new();
    for (port, name) in (FIRST_PORT..).zip(SCHEDULERS) {
        let service = vip(port);
        writeln!(commands, "-A -t {service} -s {name}")?;
        for (address, weight) in servers(name) {
            writeln!(commands, "-a -t {service} -r {address} -m -w {weight}")?;
        }
    }
    table::restore(director, &commands)
}

/// Builds a lab in which one machine is all four servers, and returns each scheduler's division.
fn divisions(start_director: fn(&Lab) -> Result<()>) -> Result<Vec<Division>> {
    let lab = site::build(&site::plan(1, &config()?))?;
    let machine = RealServer::start_behind_directors(&lab, 1)?;
    machine.netns().ip(
        "address add 10.77.0.152/24 dev eth0\naddress add 10.77.0.153/24 dev eth0\n\
         address add 10.77.0.154/24 dev eth0\nroute replace default via 10.77.0.11",
    )?;

    let listen = |port| Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?);
    let ports = (FIRST_PORT..).take(SCHEDULERS.len());
    let listeners: Vec<TcpListener> = machine.netns().within(|| ports.map(listen).collect())?;
    start_director(&lab)?;

    lab.clients()
        .within(|| listeners.iter().map(divide).collect())
}

/// Connects one client after the other, and keeps all connections open until the end.
fn divide(listener: &TcpListener) -> Result<Division> {
    let service = vip(listener.local_addr()?.port());
    socket2::SockRef::from(listener).set_read_timeout(Some(PATIENCE))?;

    let mut division = Division::new();
    let mut open = Vec::new();
    for client in client_v4(CONNECTIONS) {
        let outgoing = connect_from(client, service, PATIENCE)?;
        let (incoming, peer) = listener.accept()?;
        ensure!(
            peer.ip() == client,
            "{peer} has connected instead of {client}"
        );

        *division.entry(incoming.local_addr()?.ip()).or_default() += 1;
        open.push((outgoing, incoming));
    }
    Ok(division)
}
