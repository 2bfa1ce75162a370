//! A lab whose servers have CPU quotas, behind onemac or dnsdist.

use std::net::SocketAddr;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use onemac_test_env::clients::numbered;
use onemac_test_env::clients::tcp::{self, ConnectionPool};
use onemac_test_env::{Cgroup, Host, Lab, Plan, Process, addr};
use serde::Serialize;

use super::capacity;
use super::servers::{Server, start_dnsdist};

/// What distributes the requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Setup {
    /// onemac with its defaults.
    Fixed,
    /// onemac with `balance: load`.
    Balanced,
    /// dnsdist on a further machine, without onemac.
    Dnsdist,
    /// Nothing: each client uses the own address of one server, which gets no health checks.
    Direct,
}

impl Setup {
    pub fn has_agents(self) -> bool {
        matches!(self, Self::Fixed | Self::Balanced)
    }
}

pub struct Cluster {
    pub setup: Setup,
    /// The addresses that clients use.
    pub targets: Vec<SocketAddr>,
    /// Replies per second that the servers can deliver together.
    pub capacity: f64,
    _quotas: Vec<Cgroup>,
    _processes: Vec<Process>,
    pub lab: Lab,
}

impl Cluster {
    pub fn start(setup: Setup, server: Server, quotas: &[u32], link: &str) -> Result<Self> {
        let mut plan = Plan::hosts(quotas.len().try_into()?)
            .default_timing()
            .link(link);
        plan.config.more += &service_config(setup, server);
        let lab = Lab::build(&plan)?;

        // Otherwise the kernel retransmits abandoned requests for minutes, which prolongs a surge.
        lab.clients()
            .sysctl(&[("net.ipv4.tcp_orphan_retries", "1")])?;

        let mut processes = Vec::new();
        let mut groups = Vec::new();
        for (host, quota) in lab.hosts().iter().zip(quotas) {
            let process = server.start(host)?;
            let group =
                Cgroup::with_cpu_quota(&format!("{}{}", lab.prefix(), host.name()), *quota)?;
            group.add(process.pid())?;
            processes.push(process);
            groups.push(group);
        }
        let capacity = capacity::measure(&lab, server)?;

        let addresses = match setup {
            Setup::Fixed | Setup::Balanced => {
                lab.start_responders()?;
                lab.start_echo_servers()?;
                lab.start_agents()?;
                lab.wait_settled()?;
                vec![addr::VIP4]
            }
            Setup::Dnsdist => {
                processes.push(start_dnsdist(&lab)?);
                vec![addr::NEIGHBOUR4]
            }
            Setup::Direct => lab.hosts().iter().map(Host::v4).collect(),
        };
        let targets = addresses.into_iter().map(|ip| (ip, server.port()).into());

        Ok(Self {
            setup,
            targets: targets.collect(),
            capacity,
            _quotas: groups,
            _processes: processes,
            lab,
        })
    }

    /// Opens long-lived connections to the service, which are nearly idle.
    pub fn open_connections(&self) -> Result<ConnectionPool> {
        let load = tcp::Load {
            interval: Duration::from_secs(2),
            ..tcp::Load::with_connections(40)
        };
        ConnectionPool::open_with(self.lab.clients(), load)
    }

    /// Cuts the power of the first host, and returns the longest outage of a client. The responders
    /// have no quota, so overload does not count as an outage.
    pub fn cut_power(&self) -> Result<Duration> {
        let load = numbered::Load {
            v4: 40,
            v6: 0,
            interval: Duration::from_millis(20),
        };
        let clients = numbered::Clients::start(self.lab.clients(), load)?;
        sleep(load.interval * 5);

        let cut = Instant::now();
        self.lab.host(1).power_off()?;
        sleep(Duration::from_secs(4));

        let end = Instant::now();
        let results = clients.stop()?;
        results.ensure_no_duplicates("a power cut")?;
        let outage = results
            .longest_outage(cut, end)
            .context("the power cut affected no client")?;
        Ok(outage.length)
    }
}

/// The service includes the ports of the long-lived connections and of the responders, so that
/// their clients move with the others.
fn service_config(setup: Setup, server: Server) -> String {
    let ports = [server.port(), tcp::PORT, numbered::PORT];
    let check = server.check();
    let balance = if setup == Setup::Balanced {
        ", balance: load"
    } else {
        ""
    };
    format!(
        "services: [{{ name: main, protocols: [tcp, udp], ports: {ports:?}, \
         check: {check}{balance} }}]\n"
    )
}
