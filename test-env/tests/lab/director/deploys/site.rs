//! Two directors and three real servers, each of which runs a web server and a nameserver.

use std::collections::BTreeMap;
use std::net::UdpSocket;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_test_env::servers::web::HttpClients;
use onemac_test_env::{Lab, PATIENCE, Plan, Process, RealServer, addr, client_v4};
use serde_json::Value;

pub const DIRECT: &str = "method: direct";
pub const SNAT: &str = "method: nat, snat: true";
pub const GATEWAY: &str = "method: nat, gateway: { address: 10.77.0.254, interface: eth1 }";

pub const WEB: &str = "name: web, ports: [80]";
pub const DNS: &str = "name: dns, ports: [53], protocols: [udp]";

/// A query for the TXT record `who.test`, which holds the server's name.
const QUERY: &[u8] = b"\0\x01\x01\0\0\x01\0\0\0\0\0\0\x03who\x04test\0\0\x10\0\x01";

/// Returns a service with the first `count` real servers, which are healthy while nginx runs.
pub fn service(keys: &str, backends: &str, count: u8) -> String {
    let network = if backends.contains(GATEWAY) {
        "10.77.0"
    } else {
        "192.0.2"
    };
    let servers: Vec<String> = (1..=count)
        .map(|n| format!("{{ name: s{n}, address: {network}.15{n} }}"))
        .collect();
    format!(
        "  - {{ {keys}, backends: {{ {backends}, servers: [{}], \
         check: {{ type: http, port: 80, interval: 1s, timeout: 1s }} }} }}\n",
        servers.join(", ")
    )
}

pub struct Machine {
    pub nameserver: Option<Process>,
    pub server: RealServer,
}

impl Machine {
    pub fn stop(&mut self) -> Result<()> {
        self.nameserver = None;
        self.server.stop_web()
    }

    pub fn start(&mut self, lab: &Lab) -> Result<()> {
        self.start_nameserver(lab)?;
        self.server.start_web()
    }

    fn start_nameserver(&mut self, lab: &Lab) -> Result<()> {
        let name = self.server.name();
        let netns = self.server.netns();
        let mut command = netns.command("dnsmasq");
        command.args([
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
        ]);
        command.arg(format!("--txt-record=who.test,{name}"));

        let log = lab.dir().join(format!("{name}-dnsmasq.log"));
        self.nameserver = Some(Process::start(command, "dnsmasq", &log, false)?);
        lab.wait_until("dnsmasq to listen", PATIENCE, || {
            Ok(netns.run("ss", &["-Hlnu"])?.contains(":53"))
        })?;
        Ok(())
    }
}

pub fn start(services: &[String]) -> Result<(Lab, Vec<Machine>)> {
    let services = services.concat();
    let mut plan = Plan::hosts(2).lease("4s");
    plan.gossip_network = services.contains(GATEWAY);
    plan.config.more = format!("services:\n{services}");
    let lab = Lab::build(&plan)?;

    let mut machines = Vec::new();
    for number in 1..=3 {
        let server = if plan.gossip_network {
            RealServer::start_behind_directors(&lab, number)?
        } else {
            RealServer::start(&lab, number)?
        };
        if services.contains(DIRECT) {
            server.assign_vips()?;
        }

        let mut machine = Machine {
            nameserver: None,
            server,
        };
        machine.start_nameserver(&lab)?;
        machines.push(machine);
    }

    lab.start_agents()?;
    wait_for_entries(&lab, "s1", |entry| entry["healthy"] == true)?;
    lab.wait_settled()?;
    Ok((lab, machines))
}

/// Runs a command that must succeed, and returns its output.
pub fn onemac(lab: &Lab, host: usize, command: &str) -> Result<String> {
    let output = lab
        .host(host)
        .onemac(&Vec::from_iter(command.split_whitespace()))?;
    ensure!(output.code == 0, "{command}: {output:?}");
    Ok(output.stdout)
}

/// Waits until all entries with this name are as expected on both directors.
pub fn wait_for_entries(lab: &Lab, name: &str, is_expected: impl Fn(&Value) -> bool) -> Result<()> {
    for host in [1, 2] {
        lab.wait_until(&format!("the state of {name}"), PATIENCE, || {
            let list = onemac(lab, host, "backend list --json")?;
            let services: BTreeMap<String, Vec<Value>> = serde_json::from_str(&list)?;
            let entries: Vec<&Value> = services
                .values()
                .flatten()
                .filter(|entry| entry["name"] == name)
                .collect();
            ensure!(
                !entries.is_empty() && entries.into_iter().all(&is_expected),
                "{list}"
            );
            Ok(true)
        })?;
    }
    Ok(())
}

/// Waits until both directors have their share of every service.
pub fn wait_until_both_direct(lab: &Lab) -> Result<()> {
    lab.wait_until("equal shares", PATIENCE, || {
        let hosts = lab.host(1).status()?["hosts"].take();
        Ok(hosts[0]["slices"] == hosts[1]["slices"])
    })?;
    lab.wait_settled()?;
    Ok(())
}

pub fn connect(lab: &Lab, clients: u16) -> Result<HttpClients> {
    HttpClients::connect_from_addresses(lab.clients(), client_v4(clients), 80)
}

/// DNS clients that keep their source ports.
pub struct Resolvers(Vec<UdpSocket>);

impl Resolvers {
    pub fn open(lab: &Lab, count: u16) -> Result<Self> {
        lab.clients().within(|| {
            let mut sockets = Vec::new();
            for client in client_v4(count) {
                sockets.push(UdpSocket::bind((client, 0))?);
            }
            Ok(Resolvers(sockets))
        })
    }

    /// Sends one query from each client, without retries, and returns the servers that reply.
    pub fn query(&self, timeout: Duration) -> Result<Vec<String>> {
        let mut reply = [0; 512];
        for socket in &self.0 {
            // Discard the replies of a round that failed.
            socket.set_nonblocking(true)?;
            while socket.recv(&mut reply).is_ok() {}
            socket.set_nonblocking(false)?;
            socket.send_to(QUERY, (addr::VIP4, 53))?;
        }

        let mut servers = Vec::new();
        for socket in &self.0 {
            socket.set_read_timeout(Some(timeout))?;
            let length = socket.recv(&mut reply).context("no DNS reply")?;
            servers.push(String::from_utf8_lossy(&reply[length - 2..length]).into_owned());
        }
        Ok(servers)
    }

    /// Keeps sending until every client is served by one of `expected`.
    pub fn wait_served_by(&self, lab: &Lab, expected: &[&str]) -> Result<()> {
        lab.wait_until(&format!("replies from {expected:?}"), PATIENCE, || {
            let servers = self.query(Duration::from_secs(1))?;
            ensure!(
                servers
                    .iter()
                    .all(|server| expected.contains(&server.as_str())),
                "{servers:?}"
            );
            Ok(true)
        })?;
        Ok(())
    }
}
