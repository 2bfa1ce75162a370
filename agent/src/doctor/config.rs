//! Checks this machine against its host entry in a configuration: files, interfaces, addresses and
//! firewall.

use std::net::{IpAddr, UdpSocket};

use onemac_config::{Backends, Engine};
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_ipvs::Ipvs;

use super::site::Site;
use super::unit::Unit;
use super::{Report, commands, files, firewall, keepalived, machine, rehearsal};
use crate::config::instance::names;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::Status;
use crate::director::engine;
use crate::director::initial_state;
use crate::kernel::internal_interfaces::{self, ExternalNetwork};
use crate::kernel::link::{Links, ServiceInterface};
use crate::kernel::{conflict, describe_vip_conflict, ethtool, interface_modes, sysctl, trial};
use crate::observe::conditions::KernelFault;
use crate::observe::warnings::Warnings;
use crate::util::addresses::{self, IPV6_MTU};

/// Checks the config file that the running agent was started with.
pub async fn check_running_agent(report: &mut Report, status: &Status) {
    let file = &status.process.config;
    let read = setup::load_config(file);
    let found = read.and_then(|config| {
        let host = setup::pick_host(&config, Some(&status.host))?.clone();
        Ok((config, host))
    });
    match found {
        Ok((config, host)) => {
            let site = Site {
                file,
                config: &config,
                host: &host,
                agent: Some(status),
            };
            site.check(report).await;
        }
        Err(error) => report.bad(
            format!("the agent could not restart with {}", file.display()),
            error.to_string(),
            format!(
                "correct the file, then run `onemac check {}` and `onemac reload`",
                file.display()
            ),
        ),
    }
}

impl Site<'_> {
    pub async fn check(&self, report: &mut Report) {
        let unit = Unit::read();
        files::check(report, self, unit.as_ref());
        self.check_ipvs(report);
        commands::check(report, self, unit.as_ref());
        if self.agent.is_none() {
            let is_migration = keepalived::manages(&self.config.vips);
            if is_migration && unit.is_some() {
                keepalived::check_boot(report);
            }
            rehearsal::check(report, self, unit.as_ref(), is_migration).await;
            if is_migration && !keepalived::manages(&self.config.vips) {
                return report.bad(
                    "keepalived has stopped while the health checks were being tried",
                    "a check script has probably stopped it, in a way that was not recognised",
                    "run `systemctl start keepalived` now; then give onemac a copy of the script \
                     that runs `exit 1` instead",
                );
            }
        }
        if self
            .config
            .services
            .iter()
            .any(|service| service.cut_connections)
        {
            machine::check_socket_destruction(report);
        }
        let links = match Links::open() {
            Ok(links) => links,
            Err(error) => {
                return report.bad(
                    "the interfaces cannot be listed",
                    error.to_string(),
                    "this needs root",
                );
            }
        };
        self.check_gossip(report, &links).await;
        let service = match self.agent {
            // The agent tracks a renamed interface itself, and warns about it.
            Some(_) => links
                .macvlan_parent(&names().vip_interface)
                .await
                .map(|device| device.and_then(|d| d.into_service_interface().ok())),
            None => links
                .service_interface(&self.host.interface)
                .await
                .map(Some),
        };
        match service {
            Ok(Some(service)) => self.check_interface(report, &links, &service).await,
            Ok(None) => {}
            Err(error) => report.bad(
                format!(
                    "{} cannot be used as the service interface",
                    self.host.interface
                ),
                error.to_string(),
                format!(
                    "correct `interface` of host {} in the config file, or fix the interface",
                    self.host.name
                ),
            ),
        }
        let pid = self.agent.map(|agent| agent.process.pid);
        for warning in super::check_servers(self.config, self.host, pid) {
            report.note(
                warning.what,
                "this affects clients of the VIPs",
                warning.advice,
            );
        }
        if let Some(note) = super::unchecked_ports(self.config, self.host, pid) {
            report.note(
                note.what,
                "if one of these servers stops on a host, its clients stay on that host and fail",
                note.advice,
            );
        }
        // A running agent reports these itself.
        for note in self
            .config
            .notes()
            .into_iter()
            .filter(|_| self.agent.is_none())
        {
            report.note(note.what, "this follows from the config file", note.advice);
        }
    }

    /// Checks that the kernel supports IPVS, if the configuration needs it for real servers.
    fn check_ipvs(&self, report: &mut Report) {
        let services = self.config.services.iter();
        let by_ipvs = |b: &&Backends| b.effective_engine() == Engine::Ipvs;
        let Some(backends) = services.filter_map(|s| s.backends.as_ref()).find(by_ipvs) else {
            return;
        };
        match Ipvs::open() {
            Ok(_) => report.good(
                "the kernel supports IPVS",
                "IPVS forwards traffic to the real servers",
            ),
            Err(error) => report.bad(
                format!(
                    "the kernel does not support IPVS, which {} needs",
                    engine::describe(backends)
                ),
                error.to_string(),
                "run `modprobe ip_vs` or install the distribution's standard kernel, or use \
                 `engine: nft` with a `scheduler` that it supports",
            ),
        }
    }

    async fn check_gossip(&self, report: &mut Report, links: &Links) {
        let gossip = self.host.gossip;
        let why = "the other hosts send their heartbeats to this address";
        if !matches!(links.by_address(gossip.ip()).await, Ok(Some(_)) | Err(_)) {
            return report.bad(
                format!("this host does not have the address {}", gossip.ip()),
                format!(
                    "the config file gives host {} the gossip address {gossip}",
                    self.host.name
                ),
                "add the address or correct `gossip`; if this is a different host, name it with \
                 --host",
            );
        }
        match UdpSocket::bind(gossip) {
            // If the VIP interface exists, the port is held by a running agent.
            Err(error)
                if self.agent.is_none()
                    && !links.exists(&names().vip_interface).await.unwrap_or(false) =>
            {
                report.bad(
                    format!("the agent cannot listen for gossip on {gossip}"),
                    error.to_string(),
                    format!(
                        "find the process that uses the port with `ss -ulpn 'sport = :{}'`",
                        gossip.port()
                    ),
                );
            }
            _ => report.good(format!("the gossip address {gossip} is available"), why),
        }
    }

    async fn check_interface(
        &self,
        report: &mut Report,
        links: &Links,
        service: &ServiceInterface,
    ) {
        let name = &service.name;
        let why = "client traffic arrives on this interface";
        match service.carrier {
            true => report.good(format!("{name} is up, with MTU {}", service.mtu), why),
            false => report.bad(
                format!("{name} has no carrier"),
                why,
                "check the cable and the switch port",
            ),
        }
        if service.mtu < IPV6_MTU {
            report.bad(
                format!("{name} has an MTU of {}", service.mtu),
                format!("IPv6 and the frames between the hosts need an MTU of at least {IPV6_MTU}"),
                format!(
                    "run `ip link set {name} mtu 1500`, then restore the interface's IPv6 address"
                ),
            );
        }
        if self.config.router {
            match sysctl::require_forwarding(name, &self.config.vips) {
                Ok(()) => report.good(
                    "IP forwarding is enabled",
                    "clients use the VIPs as their gateway",
                ),
                Err(error) => report.bad(
                    "IP forwarding is disabled",
                    error.to_string(),
                    "enable forwarding; until then, the other hosts forward the traffic of all \
                     clients",
                ),
            }
        }
        match internal_interfaces::default_routes().await {
            Ok(found) => self.report_default_routes(report, found),
            Err(error) => report.note(
                "the default route was not checked",
                error.to_string(),
                "check `ip route`",
            ),
        }
        // In relay mode, the agent turns it off.
        if self.config.link != onemac_config::Link::Relay && ethtool::is_enabled(name, ethtool::LRO)
        {
            report.note(
                format!("{name} has large receive offload (LRO) enabled"),
                "merged packets cannot be relayed to another host while a slice moves",
                format!("run `ethtool -K {name} lro off`"),
            );
        }
        let guests = links
            .guest_interfaces(service.index)
            .await
            .unwrap_or_default();
        if !guests.is_empty() {
            report.note(
                format!(
                    "guests attached through {} cannot reach the VIPs",
                    guests.join(", ")
                ),
                format!(
                    "the kernel delivers frames between macvlan and ipvlan interfaces on {name}, \
                     including {}, locally, so they never reach the other hosts",
                    names().vip_interface
                ),
                "give the guest a second NIC on a bridge of this host, or use a bridge as \
                 `interface` (see docs/reference/interfaces.md)",
            );
        }
        for fault in interface_modes::check(name).iter().map(KernelFault::text) {
            report.bad(
                fault.what,
                "clients of this host, or of all hosts, get no reply",
                fault.advice,
            );
        }
        match self.agent {
            None => self.check_start(report, links, service).await,
            Some(agent) => {
                self.check_vip_conflicts(report, links, service, agent)
                    .await;
                super::relay::check(report, agent);
            }
        }
        if let Some(wanted) = self.desired_state(service) {
            super::service_addresses::check(report, self, links, &wanted).await;
        }
        firewall::check(report, self, service, links, firewall::Ports::All).await;
        super::guests::check(report, self, service, links).await;
    }

    fn report_default_routes(&self, report: &mut Report, found: PerVersion<bool>) {
        for (version, name) in [(IpVersion::V4, "IPv4"), (IpVersion::V6, "IPv6")] {
            let is_shared = self
                .config
                .vips
                .iter()
                .any(|vip| vip.is_ipv6() == (version == IpVersion::V6));
            if is_shared && !found.get(version) {
                report.note(
                    format!("this host has no {name} default route"),
                    "it can only reply to clients in networks for which it has a route",
                    "if clients are behind a router, add the default route that the other hosts \
                     have (`ip route`)",
                );
            }
        }
    }

    /// Checks whether another interface or a machine outside the cluster has claimed a VIP since
    /// the agent started.
    async fn check_vip_conflicts(
        &self,
        report: &mut Report,
        links: &Links,
        service: &ServiceInterface,
        agent: &Status,
    ) {
        // Use the agent's values, because the config file may have changed since it was loaded.
        let mac = agent.mac.parse::<onemac_config::MacAddr>();
        let (Some(wanted), Ok(mac)) = (self.desired_state(service), mac) else {
            return;
        };
        let (vips, cluster_mac) = (agent.vips.clone(), mac.octets().into());
        let wanted = onemac_rules::DesiredState {
            vips,
            cluster_mac,
            ..wanted
        };
        match describe_vip_conflict(links, &wanted).await {
            Ok(None) => report.good(
                "no other interface and no machine outside the cluster uses the VIPs",
                "an address conflict would take clients away from the cluster",
            ),
            Err(error) => {
                let advice = match nix::unistd::geteuid().is_root() {
                    true => "check with `ip link` that the service interface is up",
                    false => "run `onemac doctor` as root",
                };
                report.note(
                    "the VIPs were not checked for address conflicts",
                    error.to_string(),
                    advice,
                );
            }
            Ok(Some(what)) => report.bad(
                "another interface or machine uses a VIP",
                what,
                "look up the MAC address on the switch to find the machine, and remove the VIP \
                 there; on a real server, run `onemac realserver apply` instead",
            ),
        }
    }

    /// Returns the kernel state that an agent would install on this host.
    fn desired_state(&self, service: &ServiceInterface) -> Option<onemac_rules::DesiredState> {
        let zeros = || Secrets::parse(&"0".repeat(64));
        let secrets = Secrets::load(&setup::secret_path(self.file, self.config))
            .ok()
            .or_else(|| zeros().ok())?;
        let wanted = initial_state(self.config, self.host, &secrets);
        Some(onemac_rules::DesiredState {
            interface: service.name.clone(),
            interface_mac: service.mac,
            ..wanted
        })
    }

    /// Runs the same checks as an agent does at startup, in the same order.
    async fn check_start(&self, report: &mut Report, links: &Links, service: &ServiceInterface) {
        let vips = &self.config.vips;
        let Some(wanted) = self.desired_state(service) else {
            return;
        };
        let hosts: Vec<IpAddr> = self
            .config
            .hosts
            .iter()
            .map(|host| host.gossip.ip())
            .collect();

        if let Err(error) = links.ensure_no_other_instance(service).await {
            report.bad(
                "another agent uses the service interface",
                error.to_string(),
                "give each agent its own interface",
            );
        }
        let there = links.exists(&names().vip_interface).await.unwrap_or(false);
        let held = links.ensure_no_name_conflict(&names().vip_interface).await;
        let held = match held {
            Ok(()) => links.ensure_no_local_conflict(vips).await,
            refused => refused,
        };
        // Skip the VIPs that this host already serves. Its peers would reply for them, possibly
        // with the MAC address of an earlier configuration.
        let served: Vec<IpAddr> = addresses::list(Some(&names().vip_interface)).collect();
        let mut new = wanted.clone();
        new.vips.retain(|vip| !served.contains(vip));
        let (free, probe_failed) = match held {
            Ok(()) if new.vips.is_empty() => (Ok(None), false),
            Ok(()) => match conflict::holders(&new).await {
                Ok(holders) => (holders.ensure_no_conflict(&wanted), false),
                Err(error) => (Err(error), true),
            },
            Err(error) => (Err(error), false),
        };
        let root = nix::unistd::geteuid().is_root();
        match free {
            Ok(_) if there => report.note(
                format!("interface {} already exists", names().vip_interface),
                "an agent is running on this host, has stopped only seconds ago, or was killed",
                "run `onemac doctor` without a file to check that agent, or `onemac clean` to \
                 remove what a killed agent has left behind",
            ),
            Ok(None) => report.good(
                "no other machine and no other interface uses the VIPs",
                "an address conflict would take clients away from the cluster",
            ),
            Ok(Some(mac)) => report.note(
                format!(
                    "a VIP is already served with this cluster's MAC address, by the machine {mac}"
                ),
                "this is expected if another host of this cluster is running; otherwise another \
                 cluster uses the same VIP, and this host would wait for as long as that machine \
                 answers",
                "if no host of this cluster is running yet, look up the MAC address on the switch \
                 to find the machine, and give one of the clusters another VIP",
            ),
            Err(error) if !root && probe_failed => {
                report.note(
                    "the VIPs were not checked for address conflicts",
                    error.to_string(),
                    "run `onemac doctor` as root",
                );
            }
            Err(_) if !probe_failed && keepalived::manages(vips) => report.note(
                "the VIPs are in use, as is expected while keepalived runs",
                "the agent does not start until keepalived has released them",
                "once this command finds no problem on any host, cut over as \
                 docs/how-to/migrate-from-keepalived.md describes",
            ),
            Err(error) => report.bad(
                "a VIP is already in use",
                error.to_string(),
                "choose an unused address as the VIP, or if this one is right, remove it there; \
                 only the agents may configure a VIP",
            ),
        }

        let warnings = Warnings::default();
        let outside = ExternalNetwork {
            service: service.index,
            name: service.name.clone(),
            vips: vips.clone(),
            hosts: hosts.clone(),
        };
        if let Err(error) = internal_interfaces::check_routes(&outside, &warnings).await {
            report.note(
                "the routes were not checked",
                error.to_string(),
                "check `ip route`",
            );
        }
        match warnings.list() {
            none if none.is_empty() => {
                report.good(
                    "reverse path filtering accepts client traffic",
                    "strict filtering drops packets whose replies would leave through another \
                     interface",
                );
            }
            some => some.into_iter().for_each(|warning| {
                report.bad(
                    warning.what,
                    "caused by the sysctl rp_filter",
                    warning.advice,
                );
            }),
        }
        machine::report_trial(report, trial::run(wanted, hosts));
    }
}
