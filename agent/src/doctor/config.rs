//! Checks this machine against its host entry in a configuration: files, interfaces, addresses and
//! firewall.

use std::net::{IpAddr, UdpSocket};

use onemac_config::{ConfigFile, Engine, Link};
use onemac_core::delivery::IpVersion;
use onemac_ipvs::Ipvs;
use onemac_rules::DesiredState;

use super::rehearsal::Rehearsal;
use super::site::Site;
use super::unit::Unit;
use super::{Report, commands, conntrack, files, firewall, listeners, machine, rehearsal};
use crate::config::instance::names;
use crate::config::keepalived::running as keepalived;
use crate::config::secret::Secrets;
use crate::config::setup;
use crate::control::messages::Status;
use crate::director::engine;
use crate::director::initial_state;
use crate::kernel::frames::conflict;
use crate::kernel::interfaces::internal;
use crate::kernel::interfaces::link::{Links, ServiceInterface};
use crate::kernel::interfaces::{ethtool, modes};
use crate::kernel::monitors::ipv6_forwarding;
use crate::kernel::monitors::reverse_path::AsymmetricRoute;
use crate::kernel::{
    describe_vip_conflict, ensure_no_local_user, sysctl, trial, with_floating_as_vips,
};
use crate::observe::conditions::{KernelFault, STOP_KEEPALIVED, Text};
use crate::util::addresses::{self, IPV6_MTU};
use crate::util::error::Failure;

/// Who uses the VIPs before the agent starts.
enum VipUse {
    Unused,
    /// This machine serves a VIP with the cluster's MAC address.
    ServedBy {
        mac: String,
    },
    Conflict(Failure),
    ProbeFailed(Failure),
}

/// Checks the config file that the running agent was started with.
pub async fn check_running_agent(report: &mut Report, status: &Status) {
    let file = &status.process.config;
    let loaded = setup::load_config(file).and_then(|config| {
        let host = setup::pick_host(&config, Some(&status.host))?.clone();
        Ok((config, host))
    });

    match loaded {
        Ok((config, host)) => {
            let site = Site {
                file,
                config: &config,
                host: &host,
                agent: Some(status),
            };
            site.check_unit(report, Unit::read().as_ref());
            site.check_host(report).await;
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
    /// Runs every check that depends on the configuration, and a rehearsal, which executes the
    /// services' health checks.
    pub(super) async fn check_before_start(&self, report: &mut Report, parsed: &ConfigFile) {
        let unit = Unit::read();
        self.check_unit(report, unit.as_ref());

        let rehearsal = Rehearsal {
            is_migration: keepalived::serves(self.config),
            is_link_explicit: parsed.is_link_explicit,
        };
        rehearsal::check(report, self, unit.as_ref(), rehearsal).await;

        // Look again, because a script written for keepalived may stop it to force a failover.
        if rehearsal.is_migration && !keepalived::serves(self.config) {
            report.bad(
                "keepalived has stopped while the health checks were being tried",
                "a check script has probably stopped it, in a way that was not recognised",
                "run `systemctl start keepalived` now; then give onemac a copy of the script \
                 that runs `exit 1` instead",
            );
            return;
        }

        self.check_host(report).await;
    }

    /// Checks the files, the commands and the modules that the systemd unit needs.
    fn check_unit(&self, report: &mut Report, unit: Option<&Unit>) {
        files::check(report, self, unit);
        self.check_ipvs(report);
        commands::check(report, self, unit);
    }

    /// Checks the kernel, the network and the servers.
    async fn check_host(&self, report: &mut Report) {
        let services = &self.config.services;
        if services.iter().any(|service| service.cut_connections) {
            machine::check_socket_destruction(report);
        }

        let links = match Links::open() {
            Ok(links) => links,
            Err(error) => {
                report.bad(
                    "the interfaces cannot be listed",
                    error.to_string(),
                    "this needs root",
                );
                return;
            }
        };
        self.check_gossip(report, &links).await;
        if let Some(interface) = self.find_service_interface(report, &links).await {
            self.check_packet_path(report, &links, &interface).await;
        }

        // This comes after the test of the kernel's features, which loads conntrack.
        conntrack::check(report, self);

        self.check_local_servers(report);
        listeners::notes::check(report, self);
        listeners::boot::check(report, self);
        for note in self.config.missing_return_paths() {
            let why = "clients discard a reply that comes from a real server's own address";
            report.bad(note.what, why, note.advice);
        }

        // A running agent reports these itself.
        if self.agent.is_none() {
            for note in self.config.notes() {
                report.note(note.what, "this follows from the config file", note.advice);
            }
        }
    }

    /// Looks up the service interface, and reports it if that fails.
    async fn find_service_interface(
        &self,
        report: &mut Report,
        links: &Links,
    ) -> Option<ServiceInterface> {
        let lookup = if self.agent.is_some() {
            // The agent tracks a renamed interface itself, and warns about it.
            let parent = links.macvlan_parent(&names().vip_interface).await;
            parent.map(|parent| parent?.into_service_interface().ok())
        } else {
            links
                .service_interface(&self.host.interface)
                .await
                .map(Some)
        };

        match lookup {
            Ok(service) => service,
            Err(error) => {
                report.bad(
                    format!(
                        "{} cannot be used as the service interface",
                        self.host.interface
                    ),
                    error.to_string(),
                    format!(
                        "correct `interface` of host {} in the config file, or fix the interface",
                        self.host.name
                    ),
                );
                None
            }
        }
    }

    fn check_local_servers(&self, report: &mut Report) {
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
    }

    /// Checks that the kernel supports IPVS, if the configuration needs it for real servers.
    fn check_ipvs(&self, report: &mut Report) {
        let services = self.config.services.iter();
        let mut pools = services.filter_map(|service| service.backends.as_ref());
        let Some(backends) = pools.find(|pool| pool.effective_engine() == Engine::Ipvs) else {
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
        if let Ok(None) = links.by_address(gossip.ip()).await {
            report.bad(
                format!("this host does not have the address {}", gossip.ip()),
                format!(
                    "the config file gives host {} the gossip address {gossip}",
                    self.host.name
                ),
                "add the address or correct `gossip`; if this is a different host, name it with \
                 --host",
            );
            return;
        }

        // If the VIP interface exists, the port is held by a running agent.
        if let Err(error) = UdpSocket::bind(gossip)
            && self.agent.is_none()
            && !links.exists(&names().vip_interface).await.unwrap_or(false)
        {
            report.bad(
                format!("the agent cannot listen for gossip on {gossip}"),
                error.to_string(),
                format!(
                    "find the process that uses the port with `ss -ulpn 'sport = :{}'`",
                    gossip.port()
                ),
            );
            return;
        }

        let why = "the other hosts send their heartbeats to this address";
        report.good(format!("the gossip address {gossip} is available"), why);
    }

    async fn check_packet_path(
        &self,
        report: &mut Report,
        links: &Links,
        service: &ServiceInterface,
    ) {
        check_carrier_and_mtu(report, service);
        self.check_forwarding(report, &service.name);
        self.check_default_routes(report).await;
        self.check_reverse_path_filter(report, service).await;
        self.check_lro(report, &service.name);
        if !self.config.vips.is_empty() {
            check_attached_guests(report, links, service).await;
        }
        check_interface_modes(report, &service.name);
        super::interfaces::check(report, self, links, service).await;

        match self.agent {
            None => self.check_start(report, links, service).await,
            // The agent itself watches for other users of the services' `addresses`.
            Some(agent) if agent.vips_of_every_host().is_empty() => {}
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

    fn check_forwarding(&self, report: &mut Report, interface: &str) {
        if self.config.router
            && let Err(error) = sysctl::require_forwarding(interface, &self.config.vips)
        {
            report.bad(
                "IP forwarding is disabled",
                error.to_string(),
                "enable forwarding; until then, the other hosts forward the traffic of all \
                 clients",
            );
            return;
        }

        match ipv6_forwarding::check(self.config, &self.host.name, interface) {
            // A running agent reports this itself.
            Some(_) if self.agent.is_some() => {}
            Some(fault) => {
                let Text { what, advice } = fault.text();
                let why = "the agent leaves this setting to you, because it affects the whole host";
                report.bad(what, why, advice);
            }
            None if self.config.router => report.good(
                "IP forwarding is enabled",
                "clients use the VIPs as their gateway",
            ),
            None => {}
        }
    }

    fn check_lro(&self, report: &mut Report, name: &str) {
        // In relay mode, the agent turns it off.
        if self.config.link != Link::Relay && ethtool::is_enabled(name, ethtool::LRO) {
            report.note(
                format!("{name} has large receive offload (LRO) enabled"),
                "merged packets cannot be relayed to another host while a slice moves",
                format!("run `ethtool -K {name} lro off`"),
            );
        }
    }

    async fn check_default_routes(&self, report: &mut Report) {
        let has_route = match internal::default_routes().await {
            Ok(has_route) => has_route,
            Err(error) => {
                report.note(
                    "the default route was not checked",
                    error.to_string(),
                    "check `ip route`",
                );
                return;
            }
        };

        let served = self.config.client_addresses();
        for (version, name) in [(IpVersion::V4, "IPv4"), (IpVersion::V6, "IPv6")] {
            let is_ipv6 = version == IpVersion::V6;
            let has_vip = served.iter().any(|vip| vip.is_ipv6() == is_ipv6);
            if has_vip && !has_route.get(version) {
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
        let wanted = DesiredState {
            vips: agent.vips_of_every_host(),
            cluster_mac: mac.octets().into(),
            ..wanted
        };

        match describe_vip_conflict(links, &wanted).await {
            Ok(None) => report.good(
                "no other interface and no machine outside the cluster uses the VIPs",
                "an address conflict would take clients away from the cluster",
            ),
            Err(error) => {
                let advice = if nix::unistd::geteuid().is_root() {
                    "check with `ip link` that the service interface is up"
                } else {
                    "run `onemac doctor` as root"
                };
                report.note(
                    "the VIPs were not checked for address conflicts",
                    error.to_string(),
                    advice,
                );
            }
            Ok(Some(what)) => {
                let mut advice = "look up the MAC address on the switch to find the machine, and \
                                  remove the VIP there; on a real server, run `onemac realserver \
                                  apply` instead"
                    .to_owned();
                if keepalived::manages(&agent.vips) {
                    advice = format!(
                        "keepalived is running: on every host, {STOP_KEEPALIVED}. If it has not added the VIP, {advice}"
                    );
                }
                report.bad("another interface or machine uses a VIP", what, advice);
            }
        }
    }

    /// Returns the kernel state that an agent would install on this host.
    fn desired_state(&self, service: &ServiceInterface) -> Option<DesiredState> {
        let secrets = match Secrets::load(&setup::secret_path(self.file, self.config)) {
            Ok(secrets) => secrets,
            // An unusable secret is reported separately, so carry on with a placeholder.
            Err(_) => Secrets::parse(&"0".repeat(64)).ok()?,
        };

        let mut wanted = initial_state(self.config, self.host, &secrets);
        wanted.rename_interface(&service.name);
        wanted.interface_mac = service.mac;
        Some(wanted)
    }

    /// Runs the same checks as an agent does at startup, in the same order.
    async fn check_start(&self, report: &mut Report, links: &Links, service: &ServiceInterface) {
        let Some(wanted) = self.desired_state(service) else {
            return;
        };

        if let Err(error) = links.ensure_no_other_instance(service).await {
            report.bad(
                "another agent uses the service interface",
                error.to_string(),
                "give each agent its own interface",
            );
        }

        let has_vip_interface = links.exists(&names().vip_interface).await.unwrap_or(false);
        let vip_use = self.find_vip_use(links, &wanted).await;
        self.report_vip_use(report, vip_use, has_vip_interface);

        machine::report_trial(report, trial::run(wanted, self.host_addresses()));
    }

    /// Looks for the VIPs on this host, and then on the network.
    async fn find_vip_use(&self, links: &Links, wanted: &DesiredState) -> VipUse {
        if let Err(error) = links.ensure_no_name_conflict(&names().vip_interface).await {
            return VipUse::Conflict(error);
        }
        if let Err(error) = ensure_no_local_user(links, wanted).await {
            return VipUse::Conflict(error);
        }

        // Skip the VIPs that this host already serves. Its peers would reply for them, possibly
        // with the MAC address of an earlier configuration.
        let served: Vec<IpAddr> = addresses::list(Some(&names().vip_interface)).collect();
        let mut unserved = with_floating_as_vips(wanted);
        unserved.vips.retain(|vip| !served.contains(vip));
        if unserved.vips.is_empty() {
            return VipUse::Unused;
        }

        let holders = match conflict::holders(&unserved).await {
            Ok(holders) => holders,
            Err(error) => return VipUse::ProbeFailed(error),
        };
        match holders.ensure_no_conflict(wanted) {
            Ok(None) => VipUse::Unused,
            Ok(Some(mac)) => VipUse::ServedBy {
                mac: mac.to_string(),
            },
            Err(error) => VipUse::Conflict(error),
        }
    }

    /// Reports whether the VIPs are free for an agent to start. `has_vip_interface` is true if the
    /// agent's macvlan interface already exists.
    fn report_vip_use(&self, report: &mut Report, vip_use: VipUse, has_vip_interface: bool) {
        match vip_use {
            VipUse::Unused | VipUse::ServedBy { .. } if has_vip_interface => report.note(
                format!("interface {} already exists", names().vip_interface),
                "an agent is running on this host, has stopped only seconds ago, or was killed",
                "run `onemac doctor` without a file to check that agent, or `onemac clean` to \
                 remove what a killed agent has left behind",
            ),
            VipUse::Unused => report.good(
                "no other machine and no other interface uses the VIPs",
                "an address conflict would take clients away from the cluster",
            ),
            // In relay mode, keepalived's master cannot be told from a host of this cluster.
            VipUse::Conflict(_) | VipUse::ServedBy { .. } if keepalived::serves(self.config) => {
                report.note(
                    "the VIPs are in use, as is expected while keepalived runs",
                    "the agent does not start until keepalived has released them",
                    "once this command finds no problem on any host, cut over as \
                     docs/how-to/migrate-from-keepalived.md describes",
                );
            }
            VipUse::ServedBy { mac } => report.note(
                format!("a VIP is already served by the machine {mac}"),
                "this is expected if another host of this cluster is running; otherwise another \
                 cluster uses the same VIP, and this host would wait for as long as that machine \
                 answers",
                "if no host of this cluster is running yet, look up the MAC address on the switch \
                 to find the machine, and give one of the clusters another VIP",
            ),
            VipUse::ProbeFailed(error) if !nix::unistd::geteuid().is_root() => {
                report.note(
                    "the VIPs were not checked for address conflicts",
                    error.to_string(),
                    "run `onemac doctor` as root",
                );
            }
            VipUse::ProbeFailed(error) => report.bad(
                "the VIPs could not be checked for address conflicts",
                error.to_string(),
                "check that the service interface is up, and run `onemac doctor` again",
            ),
            VipUse::Conflict(error) => report.bad(
                "a VIP is already in use",
                error.to_string(),
                "choose an unused address as the VIP, or if this one is right, remove it there; \
                 only the agents may configure a VIP",
            ),
        }
    }

    /// Only a running agent can tell whether the filter drops any client, so this is a note.
    async fn check_reverse_path_filter(&self, report: &mut Report, service: &ServiceInterface) {
        let route = match internal::scan(&self.external_network(service)).await {
            Ok(scan) => scan.asymmetric_route,
            Err(error) => {
                report.note(
                    "the routes were not checked",
                    error.to_string(),
                    "check `ip route`",
                );
                return;
            }
        };

        let Some(route) = route.filter(AsymmetricRoute::is_filtered) else {
            report.good(
                "reverse path filtering accepts client traffic",
                "strict filtering drops packets whose replies would leave through another \
                 interface",
            );
            return;
        };

        let AsymmetricRoute {
            interface,
            reply_interface,
        } = &route;
        report.note(
            format!(
                "{interface} has strict reverse path filtering (rp_filter is 1), and the default \
                 route uses {reply_interface}"
            ),
            format!(
                "this host drops any IPv4 client to which it has no route through {interface}; the \
                 status warns while that happens"
            ),
            format!(
                "if you have such clients, {}",
                route.clone().into_fault().text().advice
            ),
        );
    }
}

fn check_carrier_and_mtu(report: &mut Report, service: &ServiceInterface) {
    let name = &service.name;
    let why = "client traffic arrives on this interface";
    if service.carrier {
        report.good(format!("{name} is up, with MTU {}", service.mtu), why);
    } else {
        report.bad(
            format!("{name} has no carrier"),
            why,
            "check the cable and the switch port",
        );
    }

    if service.mtu < IPV6_MTU {
        report.bad(
            format!("{name} has an MTU of {}", service.mtu),
            format!("IPv6 and the frames between the hosts need an MTU of at least {IPV6_MTU}"),
            format!("run `ip link set {name} mtu 1500`, then restore the interface's IPv6 address"),
        );
    }
}

/// Reports the guests that share the service interface through macvlan.
async fn check_attached_guests(report: &mut Report, links: &Links, service: &ServiceInterface) {
    let name = &service.name;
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
                "the kernel delivers frames between macvlan interfaces on {name}, including {}, \
                 locally, so they never reach the other hosts",
                names().vip_interface
            ),
            "give the guest a second NIC on a bridge of this host, or use a bridge as `interface` \
             (see docs/reference/interfaces.md)",
        );
    }
}

fn check_interface_modes(report: &mut Report, name: &str) {
    for fault in modes::check(name).iter().map(KernelFault::text) {
        report.bad(
            fault.what,
            "clients of this host, or of all hosts, get no reply",
            fault.advice,
        );
    }
}
