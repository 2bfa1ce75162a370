//! Describes and builds a lab, and waits for its cluster to converge.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use onemac_testkit::{command, progress};
use serde_json::Value;

use crate::config::ClusterConfig;
use crate::host::Host;
use crate::network::bridge::Switch;
use crate::network::netns::Netns;
use crate::network::topology::{self, SupportNodes};
use crate::processes::file_limit::raise_file_limit;
use crate::processes::janitor::{self, Janitor};
use crate::wait::{FatalError, PATIENCE, poll_until};

/// Timeout for a cluster to converge. It is generous because other work may be using both cores.
const SETTLE_TIMEOUT: Duration = Duration::from_mins(1);

/// Describes the lab to build.
#[derive(Clone, Debug)]
pub struct Plan {
    /// The cluster configuration. One namespace is created for each host, and the hosts must be
    /// named `h1`, `h2` and so on.
    pub config: ClusterConfig,
    /// Whether every host has a second interface on a dedicated gossip network.
    pub gossip_network: bool,
    /// If set, a second router is placed in front of the clients, and its link to them has this
    /// MTU.
    pub narrow_mtu: Option<u16>,
    /// If set, the namespaces are named `om-LABEL-…` instead of after the process ID and a counter,
    /// any older lab with that name is removed first, and [`Lab::keep`] can be used.
    pub label: Option<String>,
}

impl Plan {
    /// Returns a plan with `count` identical hosts, a lease of [`crate::LAB_LEASE`] and otherwise
    /// default settings.
    #[must_use]
    pub fn hosts(count: u8) -> Self {
        let config = ClusterConfig::equal_hosts(count);
        Self {
            config,
            gossip_network: false,
            narrow_mtu: None,
            label: None,
        }
    }

    /// Uses onemac's default heartbeat and lease, for benchmarks and for tests of those defaults.
    #[must_use]
    pub fn default_timing(mut self) -> Self {
        (self.config.heartbeat, self.config.lease) = (None, None);
        self
    }

    /// Sets the lease.
    #[must_use]
    pub fn lease(mut self, lease: &str) -> Self {
        self.config.lease = Some(lease.to_owned());
        self
    }

    /// Sets the link mode.
    #[must_use]
    pub fn link(mut self, link: &str) -> Self {
        self.config.more += &format!("link: {link}\n");
        self
    }

    /// Adds a dedicated gossip network.
    #[must_use]
    pub fn with_gossip_network(mut self) -> Self {
        self.config.use_gossip_network();
        self.gossip_network = true;
        self
    }
}

/// A running lab. Everything is removed when it is dropped or when this process dies.
#[derive(Debug)]
pub struct Lab {
    // The field order matters for dropping: processes are terminated first, then the janitor
    // removes their namespaces and directory.
    hosts: Vec<Host>,
    bystanders: SupportNodes,
    switch: Switch,
    config: ClusterConfig,
    prefix: String,
    dir: PathBuf,
    janitor: Janitor,
}

/// The cluster secret that every lab uses. It is for tests only.
const SECRET: &str = "6f6e656d6163206c61622c206e6f742061207365637265742c20666f72207465";

/// The kernel's limit on neighbour entries across all namespaces
/// (`net.ipv4.neigh.default.gc_thresh3`), and the number of entries that the lab's other machines
/// need.
const NEIGHBOURS: (usize, usize) = (1024, 128);

/// Gives the hosts of a large lab permanent neighbour entries for each other, which do not count
/// towards the limit. Dynamic entries would exceed it and cause packet loss that would not occur on
/// separate machines.
fn add_static_neighbours(hosts: &[Host]) -> Result<()> {
    let (room, others) = NEIGHBOURS;
    if hosts.len() * hosts.len() <= room - others {
        return Ok(());
    }
    let line = |to: &Host| {
        format!(
            "neigh replace {} lladdr {} dev eth0 nud permanent\n",
            to.v4(),
            to.mac()
        )
    };
    let all: String = hosts.iter().map(line).collect();
    hosts
        .iter()
        .try_for_each(|host| host.netns().ip(&all).map(drop))
}

impl Lab {
    /// Builds the network and writes the hosts' files, without starting any DNS servers or agents.
    ///
    /// # Errors
    /// Returns an error if the caller is not root or a required tool is missing. Anything built up
    /// to that point is removed.
    pub fn build(plan: &Plan) -> Result<Self> {
        static COUNT: AtomicU32 = AtomicU32::new(1);
        let hosts = plan.config.hosts.len();
        ensure!(
            hosts <= topology::HOSTS_MAX.into(),
            "a lab has addresses for {} hosts",
            topology::HOSTS_MAX
        );
        ensure!(
            nix::unistd::geteuid().is_root(),
            "the lab must run as root, because it creates network namespaces"
        );
        raise_file_limit(0)?;
        progress::set_message(format!("building a lab of {hosts} hosts"));
        janitor::sweep();
        let prefix = match &plan.label {
            Some(label) => format!("om-{label}-"),
            None => format!(
                "om{}-{}-",
                std::process::id(),
                COUNT.fetch_add(1, Ordering::Relaxed)
            ),
        };
        let dir = janitor::directory(&prefix);
        let lock = plan
            .label
            .as_ref()
            .map(|_| janitor::lock(&prefix))
            .transpose()?;
        if lock.is_some() {
            // Remove any lab with this name that an earlier run kept.
            janitor::remove(&prefix)?;
        }
        let janitor = Janitor::spawn(&prefix, &dir, lock)?;
        fs::create_dir_all(&dir).with_context(|| format!("could not make {}", dir.display()))?;
        // Use a tmpfs, as for `/run`. An agent blocks on I/O in its run directory, and the disk is
        // slow just after the tests have been built.
        let mount = ["-t", "tmpfs", "-o", "mode=755", "onemac-lab"];
        command::run_command(Command::new("mount").args(mount).arg(&dir))?;
        let bystanders = topology::build(&prefix, plan.narrow_mtu)?;
        let mut hosts = Vec::new();
        for (index, member) in plan.config.hosts.iter().enumerate() {
            let number = u8::try_from(index + 1)?;
            ensure!(
                member.name == format!("h{number}"),
                "host {number} of a lab is named h{number}"
            );
            let outlives = plan.label.is_some();
            hosts.push(Host::build(
                &prefix,
                number,
                &dir,
                &bystanders.switch,
                &plan.config,
                SECRET,
                plan.gossip_network,
                outlives,
            )?);
        }
        add_static_neighbours(&hosts)?;
        let switch = Switch::new(bystanders.switch.clone());
        if plan.config.more.contains("link: relay") {
            switch.make_strict(&hosts)?;
        }
        Ok(Self {
            hosts,
            bystanders,
            switch,
            config: plan.config.clone(),
            prefix,
            dir,
            janitor,
        })
    }

    /// Builds the lab, starts a DNS server and an agent on every host, and waits until the cluster
    /// has converged.
    ///
    /// # Errors
    /// Returns an error if a step fails or the cluster does not converge. The state of every host
    /// is then printed.
    pub fn start(plan: &Plan) -> Result<Self> {
        let lab = Self::build(plan)?;
        lab.start_nameservers()?;
        lab.start_agents()?;
        lab.wait_settled()?;
        Ok(lab)
    }

    /// Starts the DNS server on every host.
    ///
    /// # Errors
    /// Returns an error as soon as one fails to start.
    pub fn start_nameservers(&self) -> Result<()> {
        self.hosts.iter().try_for_each(Host::start_nameserver)
    }

    /// Starts the [`crate::clients::numbered`] server on every host.
    ///
    /// # Errors
    /// Returns an error as soon as one fails to start.
    pub fn start_responders(&self) -> Result<()> {
        self.hosts.iter().try_for_each(Host::start_responder)
    }

    /// Starts the [`crate::clients::tcp`] server on every host.
    ///
    /// # Errors
    /// Returns an error as soon as one fails to start.
    pub fn start_echo_servers(&self) -> Result<()> {
        self.hosts.iter().try_for_each(Host::start_echo)
    }

    /// Starts the agent on every host.
    ///
    /// # Errors
    /// Returns an error as soon as one fails to start.
    pub fn start_agents(&self) -> Result<()> {
        progress::set_message("starting the agents");
        self.hosts.iter().try_for_each(Host::start_agent)
    }

    /// Calls [`Host::allow_ipv6_nat`] on every host.
    ///
    /// # Errors
    /// Returns an error if that fails on any host.
    pub fn allow_ipv6_nat(&self) -> Result<()> {
        self.hosts.iter().try_for_each(Host::allow_ipv6_nat)
    }

    /// Returns the hosts, ordered by name.
    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }

    /// Returns the host `h<number>`.
    ///
    /// # Panics
    /// Panics if the lab has no such host.
    #[must_use]
    pub fn host(&self, number: usize) -> &Host {
        &self.hosts[number - 1]
    }

    /// Returns the host with the given name.
    ///
    /// # Errors
    /// Returns an error if there is no such host.
    pub fn host_named(&self, name: &str) -> Result<&Host> {
        self.hosts
            .iter()
            .find(|host| host.name() == name)
            .with_context(|| format!("no host {name}"))
    }

    /// Returns the switch.
    #[must_use]
    pub fn switch(&self) -> &Switch {
        &self.switch
    }

    /// Returns the namespace that the clients run in.
    #[must_use]
    pub fn clients(&self) -> &Netns {
        &self.bystanders.clients
    }

    /// Returns the router on the LAN.
    #[must_use]
    pub fn router(&self) -> &Netns {
        &self.bystanders.router
    }

    /// Returns the router in front of the low-MTU link, if the plan has one.
    #[must_use]
    pub fn far_router(&self) -> Option<&Netns> {
        self.bystanders.far_router.as_ref()
    }

    /// Returns the machine on the LAN that is not a cluster member.
    #[must_use]
    pub fn neighbour(&self) -> &Netns {
        &self.bystanders.neighbour
    }

    /// Returns the cluster configuration.
    #[must_use]
    pub fn config(&self) -> &ClusterConfig {
        &self.config
    }

    /// Returns the name prefix shared by all namespaces of this lab.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the directory that holds the lab's files.
    #[must_use]
    pub fn dir(&self) -> &std::path::Path {
        &self.dir
    }

    /// Waits for a condition and returns how long that took.
    ///
    /// # Errors
    /// Returns an error if the condition is not met within `limit`. The error names the condition
    /// and the reason why the last check failed, and the state of the whole lab is printed to
    /// standard error.
    pub fn wait_until(
        &self,
        what: &str,
        limit: Duration,
        condition: impl FnMut() -> Result<bool>,
    ) -> Result<Duration> {
        progress::set_message(format!("waiting for: {what}"));
        poll_until(limit, condition)
            .inspect_err(|error| {
                eprintln!("Gave up waiting for: {what}: {error:#}\n{}", self.report());
            })
            .with_context(|| format!("waited for: {what}"))
    }

    /// Waits until all running agents have the same view and every slice has exactly one owner.
    ///
    /// First check results and role hooks may still be outstanding. See [`Self::wait_passing`] and
    /// [`Self::wait_active_hooks`].
    ///
    /// # Errors
    /// Returns an error if that does not happen within a minute.
    pub fn wait_settled(&self) -> Result<Duration> {
        self.wait_until(
            "the cluster agrees and every slice has one owner",
            SETTLE_TIMEOUT,
            || self.is_settled(),
        )
    }

    /// Waits until every host knows that a service's check passes on all hosts, and the cluster has
    /// settled. While only some have a first result, those serve all clients.
    ///
    /// # Errors
    /// Returns an error if either does not happen in time.
    pub fn wait_passing(&self, service: &str) -> Result<()> {
        self.wait_until(&format!("the checks of {service}"), PATIENCE, || {
            for host in &self.hosts {
                let status = host.status()?;
                for member in status["hosts"].as_array().context("no hosts")? {
                    let (name, check) = (&member["name"], &member["services"][service]["check"]);
                    ensure!(check == "passing", "{}: {name} is {check}", host.name());
                }
            }
            Ok(true)
        })?;
        self.wait_settled().map(drop)
    }

    /// Waits until a host is active for a service, and its agent has seen the hooks end. That is
    /// later than their effects appear, and `onemac restart` is refused until then.
    ///
    /// # Errors
    /// Returns an error if that does not happen in time.
    pub fn wait_active_hooks(&self, host: &Host, service: &str) -> Result<()> {
        self.wait_until(&format!("the hooks of {service}"), PATIENCE, || {
            let status = host.status()?;
            let own = own_entry(&status).context("the host does not list itself")?;
            let hooks = &own["services"][service]["hooks"];
            ensure!(hooks["pending_s"] == 0, "{}: {hooks}", host.name());
            Ok(true)
        })
        .map(drop)
    }

    /// Like [`Self::wait_settled`], but prints nothing on failure. Use it for a cluster that might
    /// not converge.
    ///
    /// # Errors
    /// Returns an error that names the unmet condition.
    pub fn settles_within(&self, limit: Duration) -> Result<()> {
        progress::set_message("waiting for the cluster to converge");
        // Poll less often in a large cluster, because the agents need the CPU time to converge.
        let pause = Duration::from_millis(10) * self.hosts.len() as u32;
        let look = || {
            std::thread::sleep(pause);
            self.is_settled()
        };
        poll_until(limit, look).map(drop)
    }

    /// Checks whether the running agents have converged. If not, the error names the unmet
    /// condition.
    fn is_settled(&self) -> Result<bool> {
        let living: BTreeSet<String> = self
            .hosts
            .iter()
            .filter(|host| host.agent_is_running())
            .map(Host::name)
            .collect();
        for host in &self.hosts {
            if let Some(status) = host.agent_exit_status() {
                let (name, log) = (host.name(), host.agent_log(10));
                return Err(FatalError(format!(
                    "the agent of {name} has exited ({status}). The end of its log:\n{log}"
                ))
                .into());
            }
        }
        ensure!(!living.is_empty(), "no agent is running");
        let mut views = BTreeSet::new();
        let mut owned = 0;
        for name in &living {
            let status = self.host_named(name)?.status()?;
            let takes_part = status["state"] == "serving" || status["state"] == "draining";
            ensure!(takes_part, "{name} is {}", status["state"]);
            ensure!(
                status["view"]["agreed"] == true,
                "{name} has not reached agreement: view {}",
                status["view"]
            );
            let alive: BTreeSet<String> = status["hosts"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|host| host["alive"] == true)
                .filter_map(|host| host["name"].as_str().map(str::to_owned))
                .collect();
            ensure!(
                alive == living,
                "{name} considers {alive:?} alive, expected {living:?}"
            );
            let blind = status["hosts"]
                .as_array()
                .into_iter()
                .flatten()
                .find(|host| host["blind"] == true);
            ensure!(
                blind.is_none(),
                "{name} reports that {} receives no VIP traffic",
                blind
                    .map(|host| host["name"].to_string())
                    .unwrap_or_default()
            );
            owned += settled_slices(&status)?;
            ensure!(
                !is_starting_director(&status),
                "{name} is not ready to forward"
            );
            views.insert(status["view"]["id"].to_string());
        }
        ensure!(views.len() == 1, "different views: {views:?}");
        let all = u64::from(self.config.slices);
        ensure!(owned == all, "{owned} slices are owned instead of {all}");
        Ok(true)
    }

    /// Leaves a labelled lab and all of its processes running after this process exits.
    ///
    /// # Errors
    /// Returns an error if the lab has no label, because its processes would then die with the
    /// thread that started them.
    pub fn keep(mut self) -> Result<()> {
        ensure!(
            self.prefix.starts_with("om-"),
            "only a lab with a label can be kept"
        );
        self.janitor.disarm()?;
        for host in self.hosts {
            host.release();
        }
        Ok(())
    }
}

/// Returns what a host's status says about that host in its list of hosts.
fn own_entry(status: &Value) -> Option<&Value> {
    let mut hosts = status["hosts"].as_array()?.iter();
    hosts.find(|host| host["name"] == status["host"])
}

/// Returns whether a host still waits for its real servers' first checks, or for the other
/// directors' connections. It then has yet to take its slices.
fn is_starting_director(status: &Value) -> bool {
    let Some(own) = own_entry(status) else {
        return false;
    };

    let services = status["services"].as_array().into_iter().flatten();
    services
        .filter(|service| service["backends"].get(0).is_some())
        .filter_map(|service| service["name"].as_str())
        .any(|name| own["services"][name]["check"] == "pending")
}

/// Like [`owned_slices`], for a wait after which the kernel must accept the slices.
///
/// # Errors
/// Returns an error while slices of any service are being handed over.
pub fn settled_slices(status: &Value) -> Result<u64> {
    let services = status["services"].as_array().into_iter().flatten();
    let unsettled: u64 = services
        .filter_map(|service| service["unsettled"].as_u64())
        .sum();
    ensure!(
        unsettled == 0,
        "{unsettled} slices are being handed over on {}",
        status["host"].as_str().unwrap_or_default()
    );
    owned_slices(status)
}

/// Returns the number of slices of the first service that a host owns, according to its own status.
/// A slice counts a moment before the kernel accepts it.
///
/// # Errors
/// Returns an error if the status does not contain that number.
pub fn owned_slices(status: &Value) -> Result<u64> {
    let owned = &status["services"][0]["owned"];
    owned.as_u64().with_context(|| {
        format!(
            "no number of owned slices in services: {}",
            status["services"]
        )
    })
}
