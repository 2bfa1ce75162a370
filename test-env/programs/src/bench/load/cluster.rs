//! A lab whose servers have a limited capacity, behind onemac or dnsdist.

use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::ValueEnum;
use onemac_test_env::clients::numbered;
use onemac_test_env::clients::tcp::{self, ConnectionPool};
use onemac_test_env::{Cgroup, Host, Lab, PausedThread, Plan, Process, addr};
use serde::Serialize;

use super::cases::{Case, Scenario};
use super::servers::{Page, Server, start_dnsdist_in_front};
use super::{capacity, timeline};
use crate::baseline;

const STARTUP_TIMEOUT: Duration = Duration::from_mins(1);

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

    pub fn suits(self, scenario: Scenario) -> bool {
        match self {
            Self::Fixed | Self::Balanced => true,
            Self::Dnsdist => scenario.server == Server::Dns && scenario.case != Case::PowerCut,
            // This control shows how much of their capacity the servers themselves lose.
            Self::Direct => matches!(scenario.case, Case::Surge | Case::SlowButNeeded),
        }
    }
}

/// What runs in one of the labs that are compared.
#[derive(Clone, Debug, Serialize)]
pub struct Contender {
    pub setup: Setup,
    /// The agents' binary, unless it is the one that was just built.
    pub baseline: Option<PathBuf>,
}

impl fmt::Display for Contender {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.baseline {
            Some(binary) => write!(out, "{:?} with {}", self.setup, binary.display()),
            None => write!(out, "{:?}", self.setup),
        }
    }
}

pub struct Cluster {
    pub contender: Contender,
    /// The addresses that clients use.
    pub targets: Vec<SocketAddr>,
    /// Replies per second that the servers can deliver together.
    pub capacity: f64,
    _quotas: Vec<Cgroup>,
    processes: Vec<Process>,
    pub lab: Lab,
}

impl Cluster {
    pub fn start(contender: &Contender, scenario: Scenario, link: &str) -> Result<Self> {
        let server = scenario.server;
        let mut plan = Plan::hosts(scenario.hosts).default_timing().link(link);
        plan.config.more += &service_config(contender, server)?;
        let lab = Lab::build(&plan)?;

        // Otherwise the kernel retransmits abandoned requests for minutes, which prolongs a surge.
        lab.clients()
            .sysctl(&[("net.ipv4.tcp_orphan_retries", "1")])?;

        let mut processes = Vec::new();
        let mut groups = Vec::new();
        for (host, speed) in lab.hosts().iter().zip(scenario.speeds()) {
            let started = server.start(host, scenario.workers())?;
            if server.runs_php() {
                Page::at_speed(speed).install(host)?;
            } else {
                // Under its quota, a server would take many seconds to finish starting.
                capacity::wait_for_reply(&lab, server, host)?;

                let group =
                    Cgroup::with_cpu_quota(&format!("{}{}", lab.prefix(), host.name()), speed)?;
                group.add(started[0].pid())?;
                groups.push(group);
            }
            processes.extend(started);
        }
        let capacity = capacity::measure(&lab, scenario)?;

        let addresses = match contender.setup {
            Setup::Fixed | Setup::Balanced => {
                start_agents(&lab, contender)?;
                vec![addr::VIP4]
            }
            Setup::Dnsdist => {
                processes.push(start_dnsdist_in_front(&lab)?);
                vec![addr::NEIGHBOUR4]
            }
            Setup::Direct => lab.hosts().iter().map(Host::v4).collect(),
        };
        let targets = addresses.into_iter().map(|ip| (ip, server.port()).into());

        Ok(Self {
            contender: contender.clone(),
            targets: targets.collect(),
            capacity,
            _quotas: groups,
            processes,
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

    /// Stops one thread of the first host's Unbound, and blocks until `end`.
    pub fn hang_thread_until(&self, end: Instant) -> Result<()> {
        let _paused = PausedThread::new(self.processes[0].pid(), "unbound")?;
        sleep(end - Instant::now());
        Ok(())
    }

    /// Gives every host this page, but lets the first one return errors for a while before that.
    pub fn install_everywhere(&self, page: Page, errors_for: Duration) -> Result<()> {
        for host in &self.lab.hosts()[1..] {
            page.install(host)?;
        }

        if !errors_for.is_zero() {
            Page::BAD_GATEWAY.install(self.lab.host(1))?;
            sleep(errors_for);
        }
        page.install(self.lab.host(1))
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

fn start_agents(lab: &Lab, contender: &Contender) -> Result<()> {
    if let Some(binary) = &contender.baseline {
        baseline::install(lab, binary)?;
    }

    lab.start_responders()?;
    lab.start_echo_servers()?;
    lab.start_agents()?;

    lab.wait_until("every host serves", STARTUP_TIMEOUT, || {
        let status = lab.host(1).status()?;
        Ok(!timeline::slices_per_host(&status)?.contains(&0))
    })?;
    lab.wait_settled().map(drop)
}

/// The service includes the ports of the long-lived connections and of the responders, so that
/// their clients move with the others.
fn service_config(contender: &Contender, server: Server) -> Result<String> {
    let ports = [server.port(), tcp::PORT, numbered::PORT];
    let check = server.check();
    let balance = if contender.setup == Setup::Balanced {
        ", balance: load"
    } else {
        ""
    };

    // A duplicate reply must mean that a slice has two owners.
    let has_early_takeover = match &contender.baseline {
        Some(binary) => baseline::knows_key(binary, "early_takeover")?,
        None => true,
    };
    let early_takeover = if has_early_takeover {
        ", early_takeover: false"
    } else {
        ""
    };

    Ok(format!(
        "services: [{{ name: main, protocols: [tcp, udp], ports: {ports:?}, \
         check: {check}{balance}{early_takeover} }}]\n"
    ))
}
