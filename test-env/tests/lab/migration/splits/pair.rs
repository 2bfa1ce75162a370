//! Runs a [`Layout`] on two hosts, under keepalived or onemac.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::{Result, ensure};
use onemac_test_env::{Lab, PATIENCE, Process, Server, binary, fetch_tcp, has_warning};

use super::client::address_for;
use super::layout::{Kind, Layout, health_port};
use crate::migration::probe::PORT;
use crate::migration::{Program, config_path, host_options, start_keepalived, write_config};

/// How long the instances must stay on their hosts to count as settled. A host that has just booted
/// or recovered needs up to four seconds to preempt.
const STABLE: Duration = Duration::from_secs(5);
/// Longer than a failed relay test takes to become a warning.
const WARNING_DELAY: Duration = Duration::from_secs(2);

pub struct Pair<'a> {
    lab: &'a Lab,
    layout: Layout,
    program: Program,
    /// The running hosts, by number.
    nodes: BTreeMap<usize, Node>,
}

struct Node {
    /// The servers that the scripts connect to, by instance.
    health: BTreeMap<usize, Server>,
    _server: Server,
    _keepalived: Option<Process>,
}

impl<'a> Pair<'a> {
    /// Boots h1 first, because without preemption a simultaneous start is a race.
    pub fn start(lab: &'a Lab, layout: Layout, program: Program) -> Result<Self> {
        for (index, host) in lab.hosts().iter().enumerate() {
            write_config(host, index, &layout.template())?;
        }
        if program == Program::Onemac {
            import(lab)?;
        }

        let mut pair = Pair {
            lab,
            layout,
            program,
            nodes: BTreeMap::new(),
        };
        pair.start_node(1)?;
        pair.wait_for_takeover(1)?;
        pair.start_node(2)?;
        Ok(pair)
    }

    /// Brings each instance to its host in the layout.
    pub fn divide_instances(&mut self) -> Result<()> {
        let Layout { masters, kind } = self.layout;
        if kind == Kind::NoPreempt {
            self.fail_scripts_on_standbys();
            self.wait_for_masters("after the scripts failed", Duration::ZERO, |it| {
                Some(masters[it])
            })?;
            self.repair_scripts(1)?;
            self.repair_scripts(2)?;
        }
        self.wait_for_masters("before the power cut", STABLE, |it| Some(masters[it]))
    }

    pub fn power_off(&mut self, number: usize) -> Result<()> {
        // The links go down before keepalived exits, so that it cannot notify its peer.
        self.lab.host(number).power_off()?;
        self.nodes.remove(&number);
        Ok(())
    }

    pub fn power_on(&mut self, number: usize) -> Result<()> {
        self.lab.host(number).boot()?;
        self.start_node(number)
    }

    /// Waits until a host that is alone serves every instance whose script passes there.
    pub fn wait_for_takeover(&self, survivor: usize) -> Result<()> {
        self.wait_for_masters("on one host", Duration::ZERO, |instance| {
            (!self.always_fails(instance, survivor)).then_some(survivor)
        })
    }

    /// Waits until the other host has joined, and has taken back what it may.
    pub fn wait_for_return(&self, survivor: usize) -> Result<()> {
        if self.program == Program::Onemac {
            self.lab.wait_settled()?;
        }

        let Layout { masters, kind } = self.layout;
        self.wait_for_masters("after the reboot", STABLE, |instance| match kind {
            Kind::NoPreempt => Some(survivor),
            _ => Some(masters[instance]),
        })
    }

    /// Waits until both agents have found the source filter, and fails if they warn about it.
    pub fn ensure_filter_raises_no_alarm(&self) -> Result<()> {
        // A pair with scripts has no `vips`, so it relays nothing and runs no relay test.
        if !self.layout.has_scripts() {
            for host in self.lab.hosts() {
                self.lab
                    .wait_until("the relay test's result", PATIENCE, || {
                        let hosts = host.status()?["hosts"].to_string();
                        Ok(hosts.contains("source-filter"))
                    })?;
            }
        }
        thread::sleep(WARNING_DELAY);

        for host in self.lab.hosts() {
            let status = host.status()?;
            ensure!(
                !has_warning(&status, "relayed-packets-dropped"),
                "{}",
                status["warnings"]
            );
        }
        Ok(())
    }

    fn start_node(&mut self, number: usize) -> Result<()> {
        let host = self.lab.host(number);
        let server = Server::start(host.netns(), &host.name(), &self.layout.vips(), PORT)?;
        let health = self.start_health_servers(number, |it| !self.always_fails(it, number))?;

        let mut keepalived = None;
        match self.program {
            Program::Keepalived => keepalived = Some(start_keepalived(host)?),
            Program::Onemac => host.start_agent()?,
        }

        let node = Node {
            health,
            _server: server,
            _keepalived: keepalived,
        };
        self.nodes.insert(number, node);
        Ok(())
    }

    fn always_fails(&self, instance: usize, host: usize) -> bool {
        self.layout.kind == Kind::FailingScripts && host == 1 && self.layout.masters[instance] == 2
    }

    fn fail_scripts_on_standbys(&mut self) {
        for (number, node) in &mut self.nodes {
            node.health
                .retain(|instance, _| self.layout.masters[*instance] == *number);
        }
    }

    fn repair_scripts(&mut self, number: usize) -> Result<()> {
        let repaired = self.start_health_servers(number, |it| self.layout.masters[it] != number)?;
        if let Some(node) = self.nodes.get_mut(&number) {
            node.health.extend(repaired);
        }
        Ok(())
    }

    fn start_health_servers(
        &self,
        number: usize,
        is_wanted: impl Fn(usize) -> bool,
    ) -> Result<BTreeMap<usize, Server>> {
        let netns = self.lab.host(number).netns();
        let loopback = [Ipv4Addr::LOCALHOST.into()];

        let mut servers = BTreeMap::new();
        for instance in self.layout.instances().filter(|it| is_wanted(*it)) {
            let server = Server::start(netns, "ok", &loopback, health_port(instance))?;
            servers.insert(instance, server);
        }
        Ok(servers)
    }

    /// Waits until each instance has been served by its expected host for `duration`. Instances
    /// without one are not tested.
    fn wait_for_masters(
        &self,
        stage: &str,
        duration: Duration,
        expected: impl Fn(usize) -> Option<usize>,
    ) -> Result<()> {
        let mut since = None;
        let is_stable = || {
            thread::sleep(Duration::from_millis(200));
            let start = since.take().unwrap_or_else(Instant::now);
            for instance in self.layout.instances() {
                if let Some(host) = expected(instance) {
                    self.ensure_served_by(instance, host)?;
                }
            }
            since = Some(start);
            Ok(start.elapsed() >= duration)
        };

        let what = format!("the instances to be served {stage}");
        self.lab.wait_until(&what, PATIENCE, is_stable).map(drop)
    }

    fn ensure_served_by(&self, instance: usize, host: usize) -> Result<()> {
        let timeout = Duration::from_millis(1500);
        for vip in self.layout.vips_of(instance) {
            let server = SocketAddr::new(vip, PORT);
            let found = fetch_tcp(self.lab.clients(), address_for(vip), server, 1, timeout)?;
            ensure!(found == self.lab.host(host).name(), "{found} serves {vip}");
        }
        Ok(())
    }
}

/// Imports both hosts' files, which must succeed without a difference, and installs the result.
fn import(lab: &Lab) -> Result<()> {
    let output = Command::new(binary()?)
        .args(["import", "keepalived"])
        .args(host_options(lab.hosts()))
        .args(lab.hosts().iter().map(config_path))
        .output()?;
    ensure!(output.status.success(), "{output:?}");

    for host in lab.hosts() {
        fs::write(host.config_path(), &output.stdout)?;
    }
    Ok(())
}
