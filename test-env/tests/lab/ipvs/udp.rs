//! Tests how datagrams are scheduled.

use std::net::{IpAddr, UdpSocket};

use anyhow::{Context, Result};
use onemac_test_env::Placement::{BehindDirectors, Lan};
use onemac_test_env::{Lab, PATIENCE, RealServer, Server, addr, client_v4, fetch_tcp};

use super::clients::{POLL_TIMEOUT, ensure_exactly};
use super::site::{self, CHECK, DIRECT, GATEWAY, server_list, vip};

/// Starts a server on each machine that replies with its name, over UDP and TCP.
pub fn start_responders(servers: &[RealServer], port: u16) -> Result<Vec<Server>> {
    let start = |server: &RealServer| {
        Server::start(
            server.netns(),
            &server.name(),
            &[addr::VIP4.into(), server.v4()],
            port,
        )
    };
    servers.iter().map(start).collect()
}

/// Clients that keep their source ports.
pub struct UdpClients {
    sockets: Vec<UdpSocket>,
    port: u16,
}

impl UdpClients {
    pub fn open(lab: &Lab, count: u16, port: u16) -> Result<Self> {
        let bind = |client: IpAddr| Ok(UdpSocket::bind((client, 0))?);
        let sockets = lab
            .clients()
            .within(|| client_v4(count).into_iter().map(bind).collect())?;
        Ok(Self { sockets, port })
    }

    /// Sends one datagram from each client, and returns the servers that reply.
    pub fn query(&self) -> Result<Vec<String>> {
        let mut reply = [0; 64];
        let mut servers = Vec::new();
        for socket in &self.sockets {
            // Discard the replies of a round that failed.
            socket.set_nonblocking(true)?;
            while socket.recv(&mut reply).is_ok() {}
            socket.set_nonblocking(false)?;

            socket.set_read_timeout(Some(POLL_TIMEOUT))?;
            socket.send_to(b"?", vip(self.port))?;
            socket.recv(&mut reply).context("no reply")?;
            servers.push(String::from_utf8_lossy(&reply[..2]).into_owned());
        }
        Ok(servers)
    }

    fn query_repeatedly(&self, rounds: usize) -> Result<Vec<String>> {
        let rounds: Vec<_> = (0..rounds).map(|_| self.query()).collect::<Result<_>>()?;
        Ok(rounds.concat())
    }

    pub fn wait_served_by(&self, lab: &Lab, servers: &[&str]) -> Result<()> {
        lab.wait_until(&format!("replies from {servers:?}"), PATIENCE, || {
            ensure_exactly(&self.query()?, servers).map(|()| true)
        })
        .map(drop)
    }
}

#[test]
#[ignore = "needs root and IPVS"]
fn flows_keep_their_server_unless_each_packet_is_scheduled() -> Result<()> {
    let direct = format!(
        "{DIRECT}, scheduler: rr, {CHECK}, {}",
        server_list(Lan, &[1, 2, 3])
    );
    let config = format!(
        "services:
  - {{ name: dns, ports: [53], protocols: [udp, tcp], backends: {{ {direct} }} }}
  - {{ name: ops, ports: [54], protocols: [udp], backends: {{ {direct}, flags: [ops] }} }}
  - {{ name: nat, ports: [55], protocols: [udp], backends: {{ {GATEWAY}, scheduler: rr, {CHECK},
      servers: [{{ address: 10.77.0.154, port: 53 }}, {{ address: 10.77.0.155, port: 53 }}] }} }}"
    );
    let lab = site::build(&site::plan(2, &config))?;
    let mut servers = site::start_prepared_servers(&lab, "dns", &[1, 2, 3], &[])?;
    servers.extend(site::start_servers(&lab, BehindDirectors, &[4, 5], &[])?);
    let _responders = [
        start_responders(&servers, 53)?,
        start_responders(&servers, 54)?,
    ];
    site::start_directors(&lab)?;

    let on_lan = ["s1", "s2", "s3"];
    let behind = ["s4", "s5"];
    ensure_exactly(&UdpClients::open(&lab, 12, 53)?.query()?, &on_lan)?;
    ensure_exactly(&UdpClients::open(&lab, 12, 55)?.query()?, &behind)?;

    let fetch = |client| fetch_tcp(lab.clients(), client, vip(53), 1, PATIENCE);
    let over_tcp: Vec<String> = client_v4(12)
        .into_iter()
        .map(fetch)
        .collect::<Result<_>>()?;
    ensure_exactly(&over_tcp, &on_lan)?;

    for port in [53, 55] {
        let one_flow = UdpClients::open(&lab, 1, port)?.query_repeatedly(4)?;
        ensure_exactly(&one_flow, &[&one_flow[0]])?;
    }
    ensure_exactly(
        &UdpClients::open(&lab, 1, 54)?.query_repeatedly(6)?,
        &on_lan,
    )?;

    site::kill_first_director(&lab)?;
    UdpClients::open(&lab, 12, 53)?.wait_served_by(&lab, &on_lan)?;
    ensure_exactly(&UdpClients::open(&lab, 12, 55)?.query()?, &behind)
}
