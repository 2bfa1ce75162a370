//! Clients and assertions shared by the tests in this module.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Host, Lab, Netns, PATIENCE, Plan, Server, addr, client_v4, client_v6, connect_from, query_udp,
};

pub const PORT: u16 = 9000;
pub const VIPS: [IpAddr; 2] = [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)];

/// Returns a plan for two hosts with the given services, written in YAML flow style.
pub fn two_host_plan(services: &str) -> Plan {
    let mut plan = Plan::hosts(2).lease("3s");
    if !services.is_empty() {
        plan.config.more = format!("services: [{services}]\n");
    }
    plan
}

/// Starts a [`Server`] on [`PORT`] and the agent on every host, and waits until the cluster has
/// settled.
pub fn serve(lab: &Lab) -> Result<Vec<Server>> {
    let servers = lab
        .hosts()
        .iter()
        .map(|host| host.start_server(PORT))
        .collect::<Result<_>>()?;
    lab.start_agents()?;
    lab.wait_settled()?;
    Ok(servers)
}

pub fn shell(netns: &Netns, script: &str) -> Result<String> {
    netns.run("sh", &["-ec", script])
}

/// Runs a onemac subcommand and fails if it does not succeed.
pub fn command(host: &Host, name: &str) -> Result<()> {
    let ended = host.onemac(&[name])?;
    ensure!(
        ended.code == 0,
        "onemac {name} on {}: {ended:?}",
        host.name()
    );
    Ok(())
}

/// Waits until `status` shows no warnings and `doctor` finds no faults on any host.
pub fn wait_clean(lab: &Lab) -> Result<()> {
    let is_clean = |host: &Host| {
        let status = host.status()?;
        ensure!(
            status["warnings"].as_array().is_some_and(Vec::is_empty),
            "{}",
            status["warnings"]
        );
        command(host, "status").and(command(host, "doctor"))
    };
    lab.wait_until("a clean status", PATIENCE, || {
        lab.hosts().iter().try_for_each(is_clean).map(|()| true)
    })
    .map(drop)
}

/// Returns the unspecified address in the family of `vip`, which lets the kernel choose the source
/// address.
pub fn any_source(vip: IpAddr) -> IpAddr {
    if vip.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    }
}

/// Waits until local clients on `host` are served by `server`, over TCP and UDP and at both VIPs.
pub fn wait_local_clients_served_by(lab: &Lab, host: &Host, server: &str) -> Result<()> {
    let what = format!("{server} to serve the programs on {}", host.name());
    lab.wait_until(&what, PATIENCE, || {
        for vip in VIPS {
            // The datagram is large enough to be fragmented when it is sent to another host.
            let (by, _) = query_udp(
                host.netns(),
                any_source(vip),
                (vip, PORT).into(),
                3000,
                Duration::from_secs(2),
            )?;
            ensure!(by == server, "{by} replies at {vip}");
            let mut connection =
                Connection::open(host.netns(), any_source(vip), (vip, PORT).into())?;
            ensure!(
                connection.host == server,
                "{} accepts at {vip}",
                connection.host
            );
            connection.transfer(100_000)?;
        }
        Ok(true)
    })
    .map(drop)
}

/// A TCP connection to a [`Server`].
pub struct Connection {
    stream: BufReader<TcpStream>,
    pub host: String,
}

impl Connection {
    pub fn open(netns: &Netns, from: IpAddr, to: SocketAddr) -> Result<Self> {
        let stream = netns.within(|| connect_from(from, to, Duration::from_secs(10)))?;
        stream.set_read_timeout(Some(PATIENCE))?;
        stream.set_nodelay(true)?;
        let (mut stream, mut host) = (BufReader::new(stream), String::new());
        stream.read_line(&mut host)?;
        Ok(Self {
            stream,
            host: host.trim().to_owned(),
        })
    }

    pub fn transfer(&mut self, bytes: usize) -> Result<()> {
        let mut transfer = || {
            self.stream
                .get_mut()
                .write_all(format!("{bytes}\n").as_bytes())?;
            self.stream.read_exact(&mut vec![0; bytes])
        };
        transfer().with_context(|| format!("a connection to {} broke", self.host))
    }
}

/// Opens connections from 20 clients of each IP version, and checks that every host gets some of
/// them.
pub fn connect_clients(lab: &Lab) -> Result<Vec<Connection>> {
    let open = |client: IpAddr| {
        Connection::open(
            lab.clients(),
            client,
            (VIPS[usize::from(client.is_ipv6())], PORT).into(),
        )
    };
    let connections = client_v4(20)
        .into_iter()
        .chain(client_v6(20))
        .map(open)
        .collect::<Result<Vec<_>>>()?;
    let hosts: BTreeSet<&str> = connections
        .iter()
        .map(|connection| connection.host.as_str())
        .collect();
    ensure!(
        hosts.len() == lab.hosts().len(),
        "only {hosts:?} have connections"
    );
    Ok(connections)
}

pub fn ensure_alive(connections: &mut [Connection]) -> Result<()> {
    connections
        .iter_mut()
        .try_for_each(|connection| connection.transfer(3000))
}

/// Checks that connections survive draining and resuming h1, and that h2 serves h1's local clients
/// in between.
pub fn ensure_drain_is_harmless(lab: &Lab) -> Result<()> {
    let mut connections = connect_clients(lab)?;
    command(lab.host(1), "drain")?;
    lab.wait_settled()?;
    ensure_alive(&mut connections).context("after the drain")?;
    wait_local_clients_served_by(lab, lab.host(1), "h2")?;
    command(lab.host(1), "resume")?;
    lab.wait_settled()?;
    ensure_alive(&mut connections).context("after the resume")?;
    wait_local_clients_served_by(lab, lab.host(1), "h1")
}
