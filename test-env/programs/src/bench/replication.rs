//! Measures the CPU time that two directors need for sharing many connections.
//!
//! Run it with `test-env/bench/replication`.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Args;
use nix::time::{clock_getcpuclockid, clock_gettime};
use onemac_test_env::network::frames::{Injector, mac};
use onemac_test_env::{Host, Lab, PATIENCE, Plan, RealServer, Server, addr, binary};
use onemac_testkit::frames::{ACK, ethernet_ip, tcp_packet};
use onemac_testkit::say;

const PORT: u16 = 5300;
const SERVERS: [&str; 2] = ["192.0.2.151", "192.0.2.152"];
/// Interval between the packets of each connection, so that all entries need renewals.
const PACKET_INTERVAL: Duration = Duration::from_secs(30);

/// Measures the CPU time of two directors while one shares many connections with the other.
#[derive(Args)]
pub struct Options {
    /// Number of shared connections.
    #[arg(long, default_value_t = 50_000)]
    connections: u32,
    /// Duration of the measurement.
    #[arg(long, default_value_t = 180)]
    seconds: u64,
    /// Another binary to measure at the same time.
    #[arg(long, value_name = "FILE")]
    baseline: Option<PathBuf>,
}

pub fn run(options: &Options) -> Result<()> {
    let mut binaries = vec![binary()?.to_path_buf()];
    binaries.extend(options.baseline.clone());
    let mut pairs = Vec::new();
    for binary in &binaries {
        pairs.push(Pair::start(binary, options.connections)?);
    }

    let started = Instant::now();
    let mut baselines = Vec::new();
    for pair in &pairs {
        baselines.push(pair.cpu_seconds()?);
        command(pair.lab.host(1), &["backend", "weight", SERVERS[1], "1"])?;
        command(pair.lab.host(1), &["backend", "drain", SERVERS[0]])?;
    }
    while started.elapsed().as_secs() < options.seconds {
        pairs.iter().try_for_each(Pair::send_packets)?;
        sleep(PACKET_INTERVAL);
    }

    let elapsed = started.elapsed().as_secs_f64();
    let totals = pairs
        .iter()
        .map(Pair::cpu_seconds)
        .collect::<Result<Vec<_>>>()?;
    for (index, pair) in pairs.iter().enumerate() {
        let [sender, receiver] =
            [0, 1].map(|host| (totals[index][host] - baselines[index][host]) / elapsed * 100.0);
        let shared = pair.inherited()?;
        say!(
            "{}: sender {sender:.1} % of a CPU, receiver {receiver:.1} %; {shared} connections shared",
            binaries[index].display()
        );
        ensure!(shared > 0, "nothing was shared");
    }
    Ok(())
}

/// Two directors, of which h1 forwards all connections to the first server.
struct Pair {
    lab: Lab,
    connections: u32,
    _servers: Vec<(RealServer, Server)>,
}

impl Pair {
    fn start(binary: &Path, connections: u32) -> Result<Self> {
        let [first, second] = SERVERS;
        let mut plan = Plan::hosts(2);
        plan.config.more = format!(
            "services: [{{ name: web, ports: [{PORT}], mode: single, hosts: [h1, h2], backends: {{ method: direct, \
             servers: [{{ address: {first} }}, {{ address: {second}, weight: 0 }}] }} }}]\n"
        );
        let lab = Lab::build(&plan)?;
        let _servers = vec![start_server(&lab, 1)?, start_server(&lab, 2)?];

        let copy = lab.dir().join("measured");
        std::fs::copy(binary, &copy)?;
        for host in lab.hosts() {
            host.install_binary(&copy)?;
        }
        lab.start_agents()?;
        lab.wait_settled()?;
        lab.wait_until("h1 to have all slices", PATIENCE, || {
            let status = lab.host(1).status()?;
            let mut services = status["services"].as_array().into_iter().flatten();
            Ok(services
                .any(|service| service["name"] == "web" && service["owned"] == lab.config().slices))
        })?;

        // A connection gets the long timeout only after its second segment.
        let pair = Pair {
            lab,
            connections,
            _servers,
        };
        pair.send_packets()?;
        pair.send_packets()?;
        Ok(pair)
    }

    fn send_packets(&self) -> Result<()> {
        let wire = Injector::open(self.lab.switch().netns(), &self.lab.host(1).port())?;
        for number in 0..self.connections {
            let client = (
                Ipv4Addr::new(198, 19, 0, number as u8),
                1024 + (number >> 8) as u16,
            );
            let packet = tcp_packet(client.into(), (addr::VIP4, PORT).into(), ACK, &[]);
            wire.send(&ethernet_ip(
                mac(addr::CLUSTER_MAC),
                mac(addr::ROUTER_MAC),
                &packet,
            ))?;
        }
        Ok(())
    }

    /// Returns each agent's CPU time, including that of the threads that have ended.
    fn cpu_seconds(&self) -> Result<Vec<f64>> {
        let mut seconds = Vec::new();
        for host in self.lab.hosts() {
            let clock = clock_getcpuclockid(host.agent_pid().context("no agent")?)?;
            seconds.push(Duration::from(clock_gettime(clock)?).as_secs_f64());
        }
        Ok(seconds)
    }

    fn inherited(&self) -> Result<usize> {
        // nft starts its listing again whenever the ruleset changes.
        self.lab.host(2).kill_agent();

        let listing = self
            .lab
            .host(2)
            .netns()
            .run("nft", &["list map netdev onemac inherited_flows4"])?;
        Ok(listing.matches(" : 0x").count())
    }
}

fn start_server(lab: &Lab, number: u8) -> Result<(RealServer, Server)> {
    let machine = RealServer::start(lab, number)?;
    machine.assign_vips()?;

    // The clients do not exist, so the server must not reply to them.
    let filter = "table ip filter { chain in { type filter hook input priority 0; ip saddr 198.19.0.0/16 drop; }; }";
    machine.netns().run("nft", &[filter])?;

    let server = Server::start(
        machine.netns(),
        &machine.name(),
        &[addr::VIP4.into(), machine.v4()],
        PORT,
    )?;
    Ok((machine, server))
}

fn command(host: &Host, arguments: &[&str]) -> Result<()> {
    let output = host.onemac(arguments)?;
    ensure!(output.code == 0, "{arguments:?}: {output:?}");
    Ok(())
}
