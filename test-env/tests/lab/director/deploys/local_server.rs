//! Tests that the connections of a `local` server survive a new weight together with a drain of
//! their director.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use onemac_test_env::{
    Lab, PATIENCE, Plan, RealServer, Server, addr, client_v4, client_v6, connect_from,
};

use super::site::{self, onemac};

const PORT: u16 = 9000;
const VIPS: [IpAddr; 2] = [IpAddr::V4(addr::VIP4), IpAddr::V6(addr::VIP6)];

/// Connections, each with the name of its server.
struct Clients(Vec<(String, TcpStream)>);

impl Clients {
    fn connect(lab: &Lab) -> Result<Self> {
        lab.clients().within(|| {
            let mut connections = Vec::new();
            for client in [client_v4(40), client_v6(40)].concat() {
                let vip = VIPS[usize::from(client.is_ipv6())];
                let mut stream = connect_from(client, (vip, PORT).into(), PATIENCE)?;
                let mut line = [0; 3];
                stream.read_exact(&mut line)?;
                connections.push((str::from_utf8(&line)?.trim().to_owned(), stream));
            }
            Ok(Clients(connections))
        })
    }

    /// Uses each connection twice, because a reset from another machine can follow the reply.
    fn request(&mut self) -> Result<()> {
        for _ in 0..2 {
            for (server, stream) in &mut self.0 {
                let exchange = stream
                    .write_all(b"1\n")
                    .and_then(|()| stream.read_exact(&mut [0]));
                exchange.with_context(|| format!("a connection to {server} broke"))?;
            }
        }
        Ok(())
    }

    /// Waits until h2 has been told of all connections that end on h1.
    fn wait_until_shared(&self, lab: &Lab) -> Result<()> {
        let mut keys = Vec::new();
        for (_, stream) in self.0.iter().filter(|(server, _)| server == "h1") {
            keys.push(format!("{:x}{PORT:04x}", stream.local_addr()?.port()));
        }
        ensure!(!keys.is_empty());

        let list = "list table netdev onemac";
        lab.wait_until("h2 to know the connections of h1", PATIENCE, || {
            let rules = lab.host(2).netns().run("nft", &[list])?;
            Ok(keys.iter().all(|key| rules.contains(key)))
        })?;
        Ok(())
    }
}

fn connections_survive(link: &str, commands: [&str; 2]) -> Result<()> {
    let mut plan = Plan::hosts(2).link(link);
    plan.config.more += &format!(
        "services: [{{ name: app, ports: [{PORT}], backends: {{ method: direct, servers: [\
         {{ name: own, address: local }}, {{ name: s1, address: 192.0.2.151 }}, \
         {{ name: s1, address: '2001:db8:0:1::2:1' }}] }} }}]\n"
    );
    let lab = Lab::build(&plan)?;
    let real = RealServer::start(&lab, 1)?;
    real.assign_vips()?;
    let _servers = [
        Server::start(real.netns(), "s1", &VIPS, PORT)?,
        lab.host(1).start_server(PORT)?,
        lab.host(2).start_server(PORT)?,
    ];
    lab.start_agents()?;
    site::wait_for_entries(&lab, "s1", |entry| entry["healthy"] == true)?;
    site::wait_until_both_direct(&lab)?;
    let mut clients = Clients::connect(&lab)?;

    onemac(&lab, 1, commands[0])?;
    clients.wait_until_shared(&lab)?;
    onemac(&lab, 1, commands[1])?;
    clients.request()?;

    site::wait_for_entries(&lab, "own", |entry| entry["weight"] == 0)?;
    lab.wait_settled()?;
    clients.request()?;

    onemac(&lab, 1, "resume")?;
    site::wait_until_both_direct(&lab)?;
    clients.request()
}

#[test]
#[ignore = "needs root"]
fn new_weight_then_drain() -> Result<()> {
    connections_survive("unicast", ["backend weight own 0", "drain"])
}

#[test]
#[ignore = "needs root"]
fn drain_then_new_weight_in_relay_mode() -> Result<()> {
    connections_survive("relay", ["drain", "backend weight own 0"])
}
