//! Adds what a case needs to the usual lab, and runs the servers.
//!
//! ```text
//!   clients ─ router ─┬─ eth0 ┌────────┐ eth1 ─ s1-behind, s2-behind
//!           neighbour ┤       │ h1 … hN│ eth2 ─ upstream
//!      s1-lan, s2-lan ┘       └────────┘ pod0 ─ a container for each host
//! ```

pub mod addresses;
mod hosts;
pub mod kernel_state;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;

use anyhow::{Context, Result};
use onemac_config::{Method, Service};
use onemac_test_env::{Lab, Netns, Plan, binary};
use onemac_testkit::command::run_command;
use serde_json::Value;

use self::addresses::{GATEWAY, IpVersion, Network, Ports, UNLISTED_PORT, with_prefix};
pub use self::hosts::container_name;
use crate::case::{Case, Setup};
use crate::traffic::Responder;

pub const UPSTREAM: &str = "upstream";

/// Makes the switch record which host forwards each client port, because replies do not show it.
const FORWARDING_LOG: &str = r#"table bridge tester {
    set forwarded { type ifname . inet_service; flags dynamic; size 65535; }
    chain forward {
        type filter hook forward priority 0
        iifname != { "router", "lan" } oifname "to-*" meta l4proto { tcp, udp } th dport 7000-9080 \
            add @forwarded { iifname . th sport }
    }
}"#;

pub struct Site<'a> {
    case: &'a Case,
    machines: BTreeMap<String, Netns>,
    servers: BTreeMap<String, Responder>,
    /// The listeners for health checks, by machine and port.
    health_servers: BTreeMap<(String, u16), Responder>,
    pub lab: Lab,
}

impl<'a> Site<'a> {
    pub fn build(case: &'a Case) -> Result<Self> {
        let choices = &case.before.choices;
        let plan = Plan::hosts(choices.get("hosts").parse()?)
            .link(choices.get("link"))
            .with_gossip_network();
        let mut site = Self {
            case,
            machines: BTreeMap::new(),
            servers: BTreeMap::new(),
            health_servers: BTreeMap::new(),
            lab: Lab::build(&plan)?,
        };

        site.add_clients()?;
        site.add_real_servers()?;
        if site.has_upstream() {
            site.add_upstream()?;
        }
        site.switch().run("nft", &[FORWARDING_LOG])?;

        for number in 1..=choices.get("hosts").parse()? {
            site.prepare_host(number)?;
        }
        Ok(site)
    }

    pub fn machine(&self, name: &str) -> Result<&Netns> {
        self.machines
            .get(name)
            .with_context(|| format!("the site has no machine {name}"))
    }

    pub fn fail_check(&mut self, machine: &str, service: &str) {
        self.health_servers
            .remove(&(machine.to_owned(), Ports::of(service).health));
    }

    pub fn pass_check(&mut self, machine: &str, service: &str) -> Result<()> {
        let port = Ports::of(service).health;
        let server = Responder::start(self.machine(machine)?, machine, &[port])?;
        self.health_servers
            .insert((machine.to_owned(), port), server);
        Ok(())
    }

    /// Returns which hosts have forwarded which client ports since the last call.
    pub fn take_forwarding_log(&self) -> Result<BTreeSet<(String, u16)>> {
        let listing = self
            .switch()
            .run("nft", &["--json", "list set bridge tester forwarded"])?;
        self.switch()
            .run("nft", &["flush set bridge tester forwarded"])?;

        // A host's switch ports are named with a letter and the host's number.
        let entry = |element: &Value| {
            let number = element["concat"][0].as_str()?.get(1..)?;
            let port = element["concat"][1].as_u64()?.try_into().ok()?;
            Some((format!("h{number}"), port))
        };
        let listing: Value = serde_json::from_str(&listing)?;
        let elements = listing["nftables"][1]["set"]["elem"].as_array();
        Ok(elements.into_iter().flatten().filter_map(entry).collect())
    }

    fn switch(&self) -> &Netns {
        self.lab.switch().netns()
    }

    fn any_service(&self, test: impl Fn(&Service) -> bool) -> bool {
        self.case
            .setups()
            .into_iter()
            .flat_map(Setup::services)
            .any(test)
    }

    fn has_upstream(&self) -> bool {
        self.case.before.config.router || self.any_service(|service| !service.addresses.is_empty())
    }

    fn add_clients(&mut self) -> Result<()> {
        let clients = self.lab.clients();
        clients
            .ip("route add local 198.19.0.0/16 dev lo\nroute add local 2001:db8:19::/48 dev lo")?;

        let routes = "route add 198.19.0.0/16 via 203.0.113.2
            route add 2001:db8:19::/48 via 2001:db8:0:2::2";
        let other_subnet =
            self.address_commands("eth0", |version| Network::OtherSubnet.address(version, 1));
        self.lab.router().ip(&(other_subnet + routes))?;

        self.machines.insert("clients".to_owned(), clients.clone());
        self.machines
            .insert("neighbour".to_owned(), self.lab.neighbour().clone());
        Ok(())
    }

    fn add_real_servers(&mut self) -> Result<()> {
        for (network, bridge, router) in
            [(Network::Lan, "br0", 1), (Network::Behind, "br1", GATEWAY)]
        {
            for number in [1, 2] {
                let name = network.real_server_name(number);
                if !self.any_service(|service| real_servers(service).contains(&name.as_str())) {
                    continue;
                }

                let addresses =
                    self.address_commands("eth0", |version| network.real_server(version, number));
                let routes = self.default_route_commands(network, router);
                self.plug_machine(&name, bridge)?
                    .ip(&(addresses + &routes))?;
                self.prepare_for_direct(&name)?;
            }
        }
        Ok(())
    }

    /// Runs `onemac realserver apply` for the configurations before and after the edit.
    fn prepare_for_direct(&self, machine: &str) -> Result<()> {
        for (index, setup) in self.case.setups().into_iter().enumerate() {
            let dir = self.lab.dir().join(format!("{machine}-{index}"));
            let file = dir.join("cluster.yaml");
            fs::create_dir(&dir)?;
            fs::write(&file, &setup.text)?;

            for service in setup.services() {
                if method(service) == Some(Method::Direct)
                    && real_servers(service).contains(&machine)
                {
                    let mut command = self.machine(machine)?.command(&binary()?.to_string_lossy());
                    command.args(["realserver", "apply"]).arg(&file);
                    command
                        .args(["--service", &service.name, "--run-dir"])
                        .arg(&dir);
                    run_command(&mut command)?;
                }
            }
        }
        Ok(())
    }

    fn add_upstream(&mut self) -> Result<()> {
        self.switch().ip("link add br2 up type bridge")?;
        let upstream = self.plug_machine(UPSTREAM, "br2")?;
        upstream.sysctl(&[("net.ipv4.conf.all.arp_announce", "2")])?;

        let mut commands =
            self.address_commands("eth0", |version| Network::Upstream.address(version, 1));
        for service in ["a", "b"] {
            commands += &self
                .address_commands("lo", |version| Network::remote(service).address(version, 1));
        }
        upstream.ip(&commands)?;

        // With `router: true`, the neighbour reaches the upstream machine through a VIP.
        for version in self.case.before.stack() {
            let target = Network::Upstream.address(version, 1);
            let vip = Network::Lan.address(version, 53);
            self.lab
                .neighbour()
                .ip(&format!("route add {target} via {vip}"))?;
        }
        Ok(())
    }

    fn plug_machine(&mut self, name: &str, bridge: &str) -> Result<Netns> {
        let machine = self.create_machine(name)?;
        self.switch().ip(&format!(
            "link add to-{name} up master {bridge} type veth peer name eth0 netns {}",
            machine.name()
        ))?;

        self.start_servers(name, name)?;
        Ok(machine)
    }

    /// Replaces any machine of that name.
    fn create_machine(&mut self, name: &str) -> Result<Netns> {
        if let Some(previous) = self.machines.remove(name) {
            previous.delete()?;
        }

        let machine = Netns::create(&format!("{}{name}", self.lab.prefix()))?;
        machine.sysctl(&[("net.ipv6.conf.default.accept_dad", "0")])?;
        self.machines.insert(name.to_owned(), machine.clone());
        Ok(machine)
    }

    /// Every machine listens on every port, so that a misdirected request gets a telling reply.
    fn start_servers(&mut self, machine: &str, replies_as: &str) -> Result<()> {
        let mut ports = vec![UNLISTED_PORT];
        for service in ["a", "b"] {
            let own = Ports::of(service);
            ports.extend([own.first, own.last, own.translated]);
            self.pass_check(machine, service)?;
        }

        let server = Responder::start(self.machine(machine)?, replies_as, &ports)?;
        self.servers.insert(machine.to_owned(), server);
        Ok(())
    }

    fn address_commands(&self, interface: &str, address: impl Fn(IpVersion) -> IpAddr) -> String {
        let mut commands = format!("link set {interface} up\n");
        for version in self.case.before.stack() {
            commands += &format!(
                "addr add {} dev {interface}\n",
                with_prefix(address(version))
            );
        }
        commands
    }

    fn default_route_commands(&self, network: Network, router: u8) -> String {
        let command = |version| {
            format!(
                "route add default via {}\n",
                network.address(version, router)
            )
        };
        self.case.before.stack().into_iter().map(command).collect()
    }
}

pub fn method(service: &Service) -> Option<Method> {
    service.backends.as_ref().map(|backends| backends.method)
}

/// Returns the machines that a service lists as real servers, without `local`.
pub fn real_servers(service: &Service) -> Vec<&str> {
    let servers = service
        .backends
        .iter()
        .flat_map(|backends| &backends.servers);
    servers
        .filter_map(|server| server.name.as_deref())
        .collect()
}
