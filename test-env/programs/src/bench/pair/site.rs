//! A pair of virtual machines that run onemac or keepalived, and the injection of faults into it.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::thread::sleep;
use std::time::Duration;
use std::{fmt, fs};

use anyhow::{Result, ensure};
use clap::ValueEnum;
use nix::sys::signal::Signal;
use onemac_test_env::clients::numbered::Responder;
use onemac_test_env::clients::tcp::{self, EchoServer, Session};
use onemac_test_env::faults::pair::{drop_at_switch, repair_switch, with_exact_timing};
use onemac_test_env::{
    Hypervisor, Lab, Netns, PATIENCE, Plan, Process, Queue, Vrrp, addr, client_v4,
};

use super::series::{Fault, Kind};
use crate::baseline;

/// The queue length of a tap device.
const TAP_QUEUE: Queue = Queue(1000);
/// For how long a host runs between two stalls.
const BETWEEN_STALLS: Duration = Duration::from_millis(50);

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Setup {
    /// onemac with both hosts active.
    Unicast,
    /// The same with `link: relay`.
    Relay,
    /// onemac with `mode: single`.
    Single,
    /// keepalived with `nopreempt` and `higher_prio_send_advert`.
    Keepalived,
}

#[derive(Clone)]
pub struct Contender {
    pub setup: Setup,
    /// The binary to run in place of the one under test.
    pub baseline: Option<PathBuf>,
}

impl Contender {
    pub fn is_under_test(&self) -> bool {
        self.setup != Setup::Keepalived && self.baseline.is_none()
    }

    fn plan(&self) -> Plan {
        let link = if self.setup == Setup::Relay {
            "relay"
        } else {
            "unicast"
        };
        let mode = if self.setup == Setup::Single {
            "mode: single, "
        } else {
            ""
        };
        let check = format!(
            "type: tcp, port: {}, interval: 1s, timeout: 1s, fall: 2, rise: 2",
            tcp::PORT
        );
        let mut plan = Plan::hosts(2).default_timing().link(link);
        plan.config.vips = vec![addr::VIP4.into()];
        plan.config.more +=
            &format!("services: [{{ name: default, {mode}check: {{ {check} }} }}]\n");
        plan
    }
}

impl fmt::Display for Contender {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = if self.baseline.is_some() {
            "baseline"
        } else {
            "onemac"
        };
        match self.setup {
            Setup::Unicast => write!(out, "{name}"),
            Setup::Relay => write!(out, "{name}, relay"),
            Setup::Single => write!(out, "{name}, active/standby"),
            Setup::Keepalived => write!(out, "keepalived"),
        }
    }
}

/// A running pair. Its hosts have the numbers 1 and 2.
pub struct Site {
    setup: Setup,
    keepalived: [Option<Process>; 2],
    servers: [Option<(EchoServer, Responder)>; 2],
    links: [Hypervisor; 2],
    lab: Lab,
}

impl Site {
    pub fn start(contender: &Contender) -> Result<Self> {
        let lab = Lab::build(&contender.plan())?;
        if let Some(binary) = &contender.baseline {
            baseline::install(&lab, binary)?;
        }
        // A router that is down sends no ICMP errors. They would undo the backoff of the clients'
        // TCP.
        let chain = "chain output { type filter hook output priority 0; oifname eth1 ip protocol \
                     icmp drop; }";
        lab.router()
            .run("nft", &[&format!("table ip silent {{ {chain}; }}")])?;
        let links = [
            Hypervisor::insert(&lab, lab.host(1))?,
            Hypervisor::insert(&lab, lab.host(2))?,
        ];
        let mut site = Self {
            setup: contender.setup,
            keepalived: [None, None],
            servers: [None, None],
            links,
            lab,
        };
        for host in [1, 2] {
            site.start_servers(host)?;
            site.start_daemon(host)?;
        }
        if site.setup != Setup::Keepalived {
            site.lab.wait_settled()?;
        }
        site.serving_host()?;
        Ok(site)
    }

    pub fn clients(&self) -> &Netns {
        self.lab.clients()
    }

    /// Returns the host that accepts a new connection from the first client.
    pub fn serving_host(&self) -> Result<usize> {
        let mut host = 0;
        self.lab.wait_until("a host serves", PATIENCE, || {
            host = Session::open(self.clients(), (client_v4(1)[0], 0).into())?.host();
            Ok(true)
        })?;
        Ok(host.into())
    }

    /// Injects a fault, and returns when it has been repaired.
    pub fn inject(&mut self, fault: &Fault, host: usize) -> Result<()> {
        let Fault { kind, length, .. } = *fault;
        match kind {
            Kind::ShortPause | Kind::Pause | Kind::LongPause => {
                with_exact_timing(|| self.pause(host, TAP_QUEUE, length))
            }
            Kind::TwoStalls => with_exact_timing(|| {
                self.pause(host, Queue::NONE, length / 3)?;
                sleep(BETWEEN_STALLS);
                self.pause(host, Queue::NONE, length * 2 / 3 - BETWEEN_STALLS)
            }),
            Kind::ShortInterruption | Kind::LongInterruption => {
                with_exact_timing(|| self.links[host - 1].hold_for(Queue::NONE, length));
                Ok(())
            }
            Kind::Loss => {
                for direction in ["iifname", "oifname"] {
                    drop_at_switch(
                        &self.lab,
                        &format!("{direction} h{host} numgen random mod 100 < 15"),
                    )?;
                }
                sleep(length);
                repair_switch(&self.lab)
            }
            Kind::RouterReboot => self.unplug("router", length),
            Kind::Cable => self.unplug(self.links[host - 1].nic(), length),
            Kind::Crash => {
                self.kill_daemon(host);
                sleep(length);
                self.start_daemon(host)
            }
            Kind::ServerFailure => {
                self.servers[host - 1] = None;
                sleep(length);
                self.start_servers(host)
            }
            Kind::PowerCut => self.cut_power(host, length),
        }
    }

    /// Returns how often a host has taken over all clients so far. Quiet clients would miss a short
    /// takeover, so this reads the logs.
    pub fn takeovers(&self) -> Result<usize> {
        let (any_change, takeover) = if self.setup == Setup::Keepalived {
            (" STATE", "Entering MASTER STATE")
        } else {
            ("now serves ", "now serves 100 %")
        };
        let logs = self.logs()?;
        ensure!(
            logs.contains(any_change),
            "cannot count failovers, because no log has \"{any_change}\":\n{logs}"
        );
        Ok(logs.matches(takeover).count())
    }

    pub fn logs(&self) -> Result<String> {
        let mut logs = String::new();
        for host in self.lab.hosts() {
            let path = if self.setup == Setup::Keepalived {
                host.dir().join("keepalived/log")
            } else {
                host.agent_log_path()
            };
            logs += &format!("Log of {}:\n{}", host.name(), fs::read_to_string(path)?);
        }
        Ok(logs)
    }

    fn pause(&self, host: usize, queue: Queue, length: Duration) -> Result<()> {
        let signal = |signal| match &self.keepalived[host - 1] {
            Some(keepalived) => keepalived.signal_all(signal),
            None => self.lab.host(host).signal_agent(signal),
        };
        signal(Signal::SIGSTOP)?;
        self.links[host - 1].hold_for(queue, length);
        signal(Signal::SIGCONT)
    }

    fn unplug(&self, port: &str, length: Duration) -> Result<()> {
        self.lab.switch().set_port(port, false)?;
        sleep(length);
        self.lab.switch().set_port(port, true)
    }

    fn cut_power(&mut self, host: usize, length: Duration) -> Result<()> {
        self.lab
            .switch()
            .netns()
            .ip(&format!("link del {}", self.links[host - 1].nic()))?;
        self.kill_daemon(host);
        self.servers[host - 1] = None;
        sleep(length);
        self.lab.host(host).boot()?;
        self.links[host - 1] = Hypervisor::insert(&self.lab, self.lab.host(host))?;
        self.start_servers(host)?;
        self.start_daemon(host)
    }

    fn start_servers(&mut self, host: usize) -> Result<()> {
        let (netns, number) = (self.lab.host(host).netns(), u8::try_from(host)?);
        // keepalived's standby does not have the VIP, so its check uses the loopback address.
        let echo = EchoServer::start(
            netns,
            number,
            &[addr::VIP4.into(), Ipv4Addr::LOCALHOST.into()],
        )?;
        self.servers[host - 1] =
            Some((echo, Responder::start(netns, number, &[addr::VIP4.into()])?));
        Ok(())
    }

    fn start_daemon(&mut self, host: usize) -> Result<()> {
        if self.setup != Setup::Keepalived {
            return self.lab.host(host).start_agent();
        }
        let vrrp = Vrrp {
            nopreempt: true,
            checked_port: Some(tcp::PORT),
            ..Vrrp::every(1000)
        };
        self.keepalived[host - 1] = Some(vrrp.start_on(self.lab.hosts(), host - 1)?);
        Ok(())
    }

    fn kill_daemon(&mut self, host: usize) {
        self.keepalived[host - 1] = None;
        self.lab.host(host).kill_agent();
    }
}
