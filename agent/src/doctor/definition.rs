//! Checks of this machine as one host of a definition: files, devices, addresses, firewall.

use std::net::{IpAddr, UdpSocket};
use std::path::Path;

use onemac_core::sight::{IpVersion, PerVersion};
use onemac_definition::{Backends, Engine};
use onemac_ipvs::Ipvs;

use super::site::Site;
use super::{Report, firewall, machine};
use crate::director::engine;
use crate::instance::names;
use crate::kernel::inside::{self, Outside};
use crate::kernel::link::{Links, ServiceDevice};
use crate::kernel::{IPV6_MTU, conflict, device_modes, ethtool, other_holder, sysctl, trial};
use crate::messages::Status;
use crate::secret::Secrets;
use crate::setup;
use crate::warnings::Warnings;

/// Checks the definition that the running agent was started with.
pub async fn of_agent(report: &mut Report, status: &Status) {
    let file = &status.program.config;
    let read = setup::load_definition(file);
    let found = read.and_then(|definition| {
        let host = setup::pick_host(&definition, Some(&status.host))?.clone();
        Ok((definition, host))
    });
    match found {
        Ok((definition, host)) => {
            let site = Site { file, definition: &definition, host: &host, agent: Some(status) };
            site.check(report).await;
        }
        Err(error) => report.bad(
            format!("the agent could not start again with {}", file.display()),
            error.to_string(),
            format!("correct the file, then `onemac check {}` and `onemac reload`", file.display()),
        ),
    }
}

impl Site<'_> {
    pub async fn check(&self, report: &mut Report) {
        self.check_secret(report);
        self.check_ipvs(report);
        let links = match Links::open() {
            Ok(links) => links,
            Err(error) => {
                return report.bad("the devices cannot be listed", error.to_string(), "run it as root");
            }
        };
        self.check_gossip(report, &links).await;
        let service = match self.agent {
            // The agent follows a renamed device by itself, and warns.
            Some(_) => links.below(&names().shared).await.map(|device| device.and_then(|d| d.service().ok())),
            None => links.service_device(&self.host.interface).await.map(Some),
        };
        match service {
            Ok(Some(service)) => self.check_device(report, &links, &service).await,
            Ok(None) => {}
            Err(error) => report.bad(
                format!("{} cannot be the service device", self.host.interface),
                error.to_string(),
                format!("correct `interface` of {} in the definition, or the device", self.host.name),
            ),
        }
        for warning in super::servers(self.definition, self.host, self.agent.map(|agent| agent.program.pid)) {
            report.note(warning.what, "clients of the shared addresses notice it", warning.advice);
        }
        // A running agent reports these itself.
        for note in self.definition.notes().into_iter().filter(|_| self.agent.is_none()) {
            report.note(note.what, "by the definition", note.advice);
        }
    }

    /// Checks that the kernel has IPVS, if the definition needs it for real servers.
    fn check_ipvs(&self, report: &mut Report) {
        let services = self.definition.services.iter();
        let by_ipvs = |b: &&Backends| b.forwarded_by() == Engine::Ipvs;
        let Some(backends) = services.filter_map(|s| s.backends.as_ref()).find(by_ipvs) else { return };
        match Ipvs::open() {
            Ok(_) => report.good("the kernel has IPVS", "real servers are reached by it"),
            Err(error) => report.bad(
                format!("the kernel has no IPVS, and {} needs it", engine::of(backends)),
                error.to_string(),
                "install the distribution's usual kernel (`modprobe ip_vs`), or take another `scheduler` and `engine: nft`",
            ),
        }
    }

    fn check_secret(&self, report: &mut Report) {
        let path = setup::secret_path(self.file, self.definition);
        match Secrets::load(&path) {
            Ok(_) => report.good(
                format!("the secret {} is good, and only its owner can read it", path.display()),
                "whoever knows it can take clients away",
            ),
            Err(error) if is_forbidden(&path) => {
                report.note("the secret was not checked", error.to_string(), "run `onemac doctor` as root");
            }
            Err(error) => report.bad(
                "the secret cannot be used",
                error.to_string(),
                format!("put the cluster's secret into {}, with mode 0600", path.display()),
            ),
        }
    }

    async fn check_gossip(&self, report: &mut Report, links: &Links) {
        let gossip = self.host.gossip;
        let why = "the other hosts send their reports there";
        if !matches!(links.holder(gossip.ip()).await, Ok(Some(_)) | Err(_)) {
            return report.bad(
                format!("this machine has no address {}", gossip.ip()),
                format!("{} is to gossip at {gossip}, by the definition", self.host.name),
                "add the address, or correct `gossip`; if this machine is another host, say --host",
            );
        }
        match UdpSocket::bind(gossip) {
            // If the shared device exists, an agent runs and has the port.
            Err(error) if self.agent.is_none() && !links.exists(&names().shared).await.unwrap_or(false) => {
                report.bad(
                    format!("an agent cannot listen for gossip at {gossip}"),
                    error.to_string(),
                    format!("find who has the port: ss -ulpn 'sport = :{}'", gossip.port()),
                );
            }
            _ => report.good(format!("{gossip} is there for gossip"), why),
        }
    }

    async fn check_device(&self, report: &mut Report, links: &Links, service: &ServiceDevice) {
        let name = &service.name;
        let why = "clients arrive there";
        match service.carrier {
            true => report.good(format!("{name} is up, with MTU {}", service.mtu), why),
            false => report.bad(
                format!("{name} has no carrier"),
                why,
                "plug the cable in, or look at the switch's port",
            ),
        }
        if service.mtu < IPV6_MTU {
            report.bad(
                format!("{name} has an MTU of {}", service.mtu),
                format!("IPv6 and the frames between the hosts need {IPV6_MTU}"),
                format!("ip link set {name} mtu 1500, then put its IPv6 address back"),
            );
        }
        if self.definition.router {
            match sysctl::ensure_forwards(name, &self.definition.vips) {
                Ok(()) => report.good("this host forwards", "the shared addresses are its clients' router"),
                Err(error) => report.bad(
                    "this host does not forward",
                    error.to_string(),
                    "until then the other hosts forward all clients",
                ),
            }
        }
        match inside::default_routes().await {
            Ok(found) => self.judge_default_routes(report, found),
            Err(error) => {
                report.note("the default route was not looked at", error.to_string(), "see ip route")
            }
        }
        if ethtool::is_on(name, ethtool::LRO) {
            report.note(
                format!("{name} merges packets by itself (large receive offload)"),
                "merged packets cannot be relayed to another host while a slice moves",
                format!("ethtool -K {name} lro off"),
            );
        }
        let guests = links.beside_shared(service.index).await.unwrap_or_default();
        if !guests.is_empty() {
            report.note(
                format!("the guests of {} cannot use the shared addresses", guests.join(", ")),
                format!("the kernel keeps what such devices on {name} send to each other, {} among them, from the other hosts", names().shared),
                "give the guest a second card on a bridge of this host, or a bridge as `interface` (docs/devices.md)",
            );
        }
        for fault in device_modes::present_faults(name) {
            report.bad(fault.what, "clients of this host or of all hosts are lost", fault.advice);
        }
        match self.agent {
            None => self.check_start(report, links, service).await,
            Some(agent) => self.check_foreign(report, links, service, agent).await,
        }
        firewall::check(report, self, service, links).await;
    }

    fn judge_default_routes(&self, report: &mut Report, found: PerVersion<bool>) {
        for (version, name) in [(IpVersion::V4, "IPv4"), (IpVersion::V6, "IPv6")] {
            let is_shared =
                self.definition.vips.iter().any(|vip| vip.is_ipv6() == (version == IpVersion::V6));
            if is_shared && !found.of(version) {
                report.note(
                    format!("this host has no default route of {name}"),
                    "it answers only clients on its own networks",
                    "where clients come by way of a router, add the route that the other hosts have (`ip route`)",
                );
            }
        }
    }

    /// Whether another device or a machine outside the cluster has taken a shared address since the agent started.
    async fn check_foreign(
        &self,
        report: &mut Report,
        links: &Links,
        service: &ServiceDevice,
        agent: &Status,
    ) {
        // The file may hold another definition by now.
        let mac = agent.mac.parse::<onemac_definition::MacAddr>();
        let (Some(wanted), Ok(mac)) = (self.wanted(service), mac) else { return };
        let (vips, cluster_mac) = (agent.vips.clone(), mac.octets().into());
        let wanted = onemac_rules::Wanted { vips, cluster_mac, ..wanted };
        match other_holder(links, &wanted).await {
            Ok(None) => report.good(
                "no other device and no machine outside the cluster has the shared addresses",
                "two that answer for one address take clients from each other",
            ),
            Err(error) => {
                let advice = match nix::unistd::geteuid().is_root() {
                    true => "see `ip link`: the service device must be up",
                    false => "run `onemac doctor` as root",
                };
                report.note("nobody was asked for the shared addresses", error.to_string(), advice);
            }
            Ok(Some(what)) => report.bad(
                "another device or machine has a shared address",
                what,
                "find a machine by its MAC address (the switch knows the port), and remove the address there; if it is a real server: \
                 `onemac realserver apply` there",
            ),
        }
    }

    /// Returns the kernel state that an agent would want here.
    fn wanted(&self, service: &ServiceDevice) -> Option<onemac_rules::Wanted> {
        let zeros = || Secrets::parse(&"0".repeat(64));
        let secrets =
            Secrets::load(&setup::secret_path(self.file, self.definition)).ok().or_else(|| zeros().ok())?;
        let wanted = setup::wanted(self.definition, self.host, &secrets);
        Some(onemac_rules::Wanted { device: service.name.clone(), device_mac: service.mac, ..wanted })
    }

    /// Makes the checks of an agent's start, in the same order.
    async fn check_start(&self, report: &mut Report, links: &Links, service: &ServiceDevice) {
        let vips = &self.definition.vips;
        let Some(wanted) = self.wanted(service) else { return };
        let hosts: Vec<IpAddr> = self.definition.hosts.iter().map(|host| host.gossip.ip()).collect();

        if let Err(error) = links.refuse_other_instance(service).await {
            report.bad(
                "the service device is not free",
                error.to_string(),
                "give each agent a device of its own",
            );
        }
        let there = links.exists(&names().shared).await.unwrap_or(false);
        let held = links.refuse_foreign_device(&names().shared).await;
        let held = match held {
            Ok(()) => links.refuse_foreign_holders(vips).await,
            refused => refused,
        };
        let free = match held {
            // Where the shared device exists, only this host would answer, with the cluster MAC: no conflict.
            Ok(()) if !there => conflict::refuse_address_conflict(&wanted).await,
            held => held.map(|()| None),
        };
        let root = nix::unistd::geteuid().is_root();
        match free {
            Ok(_) if there => report.note(
                format!("{} is there already", names().shared),
                "an agent runs on this machine, or one was killed",
                "`onemac doctor` without a file asks that agent; `onemac clean` removes what a killed one has left",
            ),
            Ok(None) => report.good(
                "no other machine and no other device has the shared addresses",
                "two that answer for one address take clients from each other",
            ),
            Ok(Some(mac)) => report.note(
                format!("{mac} answers for a shared address already, with the MAC address that this definition gives it"),
                "a host of this cluster serves, or another cluster has the same address: then this host would wait as long as that \
                 machine answers",
                "if no host of this cluster runs yet, find that machine (the switch knows the port), and give one of the clusters another \
                 address",
            ),
            Err(error) if !root && !error.to_string().contains("already") => {
                report.note("nobody was asked for the shared addresses", error.to_string(), "run `onemac doctor` as root");
            }
            Err(error) => report.bad(
                "the shared addresses are not free",
                error.to_string(),
                "remove the address there; the agents alone configure it",
            ),
        }

        let warnings = Warnings::default();
        let outside = Outside {
            service: service.index,
            name: service.name.clone(),
            shared: vips.clone(),
            hosts: hosts.clone(),
        };
        if let Err(error) = inside::check_routes(&outside, &warnings).await {
            report.note("the routes were not checked", error.to_string(), "see ip route");
        }
        match warnings.list() {
            none if none.is_empty() => {
                report.good(
                    "the reverse-path check lets clients in",
                    "the kernel drops what it would not answer by that device",
                );
            }
            some => some.into_iter().for_each(|warning| {
                report.bad(warning.what, "the kernel's setting rp_filter", warning.advice);
            }),
        }
        machine::judge_trial(report, trial::run(wanted, hosts));
    }
}

fn is_forbidden(path: &Path) -> bool {
    std::fs::File::open(path).is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}
