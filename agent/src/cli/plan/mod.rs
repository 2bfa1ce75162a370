//! Computes the state that `run` would install, without installing it.

mod short;

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Host};
use onemac_decisions::core_config::table;
use onemac_rules::model::Ruleset;
use onemac_rules::sysctl::{self, Sysctl};
use onemac_rules::{DesiredState, Forwarding, joined_group, macvlan_mac, ruleset};
use serde::Serialize;

use crate::config::setup;
use crate::director::virtual_services::{self, VirtualService};
use crate::director::{engine, synchronisation, timeouts};
use crate::kernel::host_prefix;
use crate::kernel::routing::service_routes::Route;
use crate::observe::status::ServiceAddress;

/// Plan for one host, given a set of live hosts.
#[derive(Debug, Serialize)]
pub struct Plan {
    pub cluster: String,
    pub host: String,
    /// Hosts that are assumed to be alive.
    pub alive: Vec<String>,
    pub link: Link,
    /// Interface that acts as the gateway for the real servers.
    pub gateway: Option<Link>,
    /// The addresses that the host has while it is active, by service.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, Vec<ServiceAddress>>,
    /// Routes that the host has while it is active, by service, in the syntax of `ip route`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<String, Vec<String>>,
    pub sysctls: Vec<Setting>,
    /// Ruleset in the syntax accepted by `nft -f`.
    pub nft: String,
    /// Netfilter hooks that the rules are attached to.
    #[serde(skip)]
    pub hooks: Vec<Hook>,
    pub slices: u32,
    /// Slices that the host accepts for `default`, the service that handles traffic not matched by
    /// any other.
    pub owned: Vec<u32>,
    /// Slices that the host accepts, by service.
    pub services: BTreeMap<String, Vec<u32>>,
    /// Forwarding engine and method for each service that has real servers.
    pub forwarded_by: BTreeMap<String, String>,
    /// IPVS virtual services, assuming that every real server is healthy.
    pub ipvs: Vec<VirtualService>,
    /// IPVS connection synchronisation daemons, as ipvsadm commands.
    pub synchronisation: Vec<String>,
    /// IPVS timeouts, as an ipvsadm command. A value of 0 leaves that timeout unchanged.
    pub timeouts: Option<String>,
}

#[derive(Debug, Serialize)]
pub struct Link {
    pub name: String,
    pub kind: &'static str,
    /// Parent interface.
    pub on: String,
    /// Cluster MAC.
    pub mac: String,
    /// MAC address of the interface itself, which differs from the cluster MAC if that is a
    /// multicast address.
    pub own_mac: String,
    /// IPv4 multicast group that the interface joins in link mode `igmp`.
    pub group: Option<String>,
    /// IP addresses with prefix length.
    pub addresses: Vec<String>,
    /// Whether the link mode is `relay`, in which the MAC addresses above never leave the host.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub relay: bool,
}

/// A netfilter hook that rules are attached to.
#[derive(Debug)]
pub struct Hook {
    /// Table family, hook and interface, in nft notation.
    pub place: String,
    pub purpose: String,
}

#[derive(Debug, Serialize)]
pub struct Setting {
    /// Name in the format used by sysctl(8).
    pub name: String,
    pub value: u32,
    pub reason: &'static str,
}

/// Returns the plan for `host`. `wanted` is the part of the desired state that does not depend on
/// which hosts are alive.
pub fn plan(config: &ClusterConfig, host: &Host, alive: Vec<String>, wanted: DesiredState) -> Plan {
    let owned: BTreeMap<String, Vec<u32>> = wanted
        .services
        .iter()
        .map(|service| {
            let slices = owned_slices(config, &service.name, host, &alive);
            (service.name.clone(), slices)
        })
        .collect();
    let default_slices = owned.get(setup::DEFAULT_SERVICE).cloned();

    let services = wanted
        .services
        .iter()
        .map(|service| service.owning(owned[&service.name].iter().copied()))
        .collect();
    let rules = ruleset(&DesiredState {
        services,
        ..wanted.clone()
    });

    let sync_daemons = config.sync.iter().flat_map(synchronisation::daemons);
    let timeouts = config.ipvs_timeouts.as_ref().map(timeouts::from_config);

    Plan {
        cluster: config.cluster.clone(),
        host: host.name.clone(),
        alive,
        link: vip_link(config, host, &wanted),
        gateway: gateway_link(&wanted),
        addresses: service_addresses(config),
        routes: service_routes(config),
        sysctls: sysctls(config, host, &wanted),
        slices: config.slices,
        owned: default_slices.unwrap_or_default(),
        services: owned,
        hooks: hooks(&rules),
        nft: rules.to_nft(),
        forwarded_by: engine::describe_all(config),
        ipvs: virtual_services::from_config(config),
        synchronisation: sync_daemons.map(|daemon| daemon.to_string()).collect(),
        timeouts: timeouts.map(|timeouts| timeouts.to_string()),
    }
}

fn owned_slices(config: &ClusterConfig, service: &str, host: &Host, alive: &[String]) -> Vec<u32> {
    if !alive.contains(&host.name) {
        return Vec::new();
    }
    table(config, service, alive)
        .slices_of(&host.name)
        .collect()
}

fn vip_link(config: &ClusterConfig, host: &Host, wanted: &DesiredState) -> Link {
    Link {
        name: wanted.macvlan.clone(),
        kind: "macvlan",
        on: host.interface.clone(),
        mac: config.mac.to_string(),
        own_mac: macvlan_mac(wanted.cluster_mac).to_string(),
        group: joined_group(wanted.cluster_mac).map(|group| group.to_string()),
        addresses: with_prefix_lengths(&config.vips),
        relay: wanted.is_relay_mode(),
    }
}

fn gateway_link(wanted: &DesiredState) -> Option<Link> {
    let gateway = wanted.gateway.as_ref()?;
    Some(Link {
        name: gateway.macvlan.clone(),
        kind: "macvlan",
        on: gateway.interface.clone(),
        mac: gateway.mac.to_string(),
        own_mac: gateway.mac.to_string(),
        group: None,
        addresses: with_prefix_lengths(&gateway.addresses),
        relay: false,
    })
}

fn with_prefix_lengths(addresses: &[IpAddr]) -> Vec<String> {
    addresses
        .iter()
        .map(|address| format!("{address}/{}", host_prefix(address)))
        .collect()
}

fn service_addresses(config: &ClusterConfig) -> BTreeMap<String, Vec<ServiceAddress>> {
    config
        .services
        .iter()
        .filter(|service| !service.addresses.is_empty())
        .map(|service| (service.name.clone(), ServiceAddress::list(service)))
        .collect()
}

fn service_routes(config: &ClusterConfig) -> BTreeMap<String, Vec<String>> {
    let mut routes: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for service in &config.services {
        for route in &service.routes {
            let list = routes.entry(service.name.clone()).or_default();
            list.push(Route::from(route).to_string());
        }
    }
    routes
}

fn sysctls(config: &ClusterConfig, host: &Host, wanted: &DesiredState) -> Vec<Setting> {
    let mut sysctls = sysctl::required_for(wanted, true);

    let uses_nat = wanted
        .forwards
        .iter()
        .any(|forward| forward.method == Forwarding::Nat);
    if uses_nat {
        let has_ipv4 = config.vips.iter().any(IpAddr::is_ipv4);
        let has_ipv6 = config.vips.iter().any(IpAddr::is_ipv6);
        // The agent also sets these on the interfaces that lead to its real servers.
        let interfaces = [host.interface.as_str()];
        sysctls.extend(sysctl::forwarding(interfaces, has_ipv4, has_ipv6));
    }

    sysctls.iter().map(setting).collect()
}

fn hooks(rules: &Ruleset) -> Vec<Hook> {
    let mut hooks = Vec::new();
    for table in &rules.tables {
        for chain in &table.chains {
            let Some(hook) = &chain.hook else {
                continue;
            };

            let place = hook
                .place
                .to_nft()
                .replace(" device ", " of ")
                .replace('"', "");
            hooks.push(Hook {
                place: format!("{} {place}", table.family.name()),
                purpose: chain.comment.clone(),
            });
        }
    }
    hooks
}

fn setting(sysctl: &Sysctl) -> Setting {
    // sysctl(8) swaps the separators, so dots in an interface name become slashes.
    let name = sysctl.path.chars().map(|c| match c {
        '/' => '.',
        '.' => '/',
        other => other,
    });
    Setting {
        name: name.collect(),
        value: sysctl.value,
        reason: sysctl.reason,
    }
}

impl Plan {
    /// Returns the plan as a human-readable, commented script that can be loaded with `nft -f`.
    pub fn to_text(&self) -> String {
        let mut text = self.summary_comment();
        text += &self.link_comment();
        text += &self.other_addresses_comment();

        text += "#\n# sysctls:\n";
        for setting in &self.sysctls {
            text += &format!(
                "#   {} = {}   ({})\n",
                setting.name, setting.value, setting.reason
            );
        }

        text += &self.forwarding_comment();
        text += "#\n# rules:\n";
        text + &self.nft
    }

    fn summary_comment(&self) -> String {
        let owned: Vec<String> = self
            .services
            .iter()
            .map(|(name, owned)| match self.services.len() {
                1 => owned.len().to_string(),
                _ => format!("{name} {}", owned.len()),
            })
            .collect();

        format!(
            "# cluster {}, host {}, assuming these hosts are up: {}; owns {} of {} slices\n",
            self.cluster,
            self.host,
            self.alive.join(", "),
            owned.join(", "),
            self.slices
        )
    }

    fn link_comment(&self) -> String {
        let link = &self.link;
        let mac = if link.relay { "relay mode" } else { &link.mac };
        let mut text = format!(
            "#\n# link: {} ({} on {}), {mac}\n",
            link.name, link.kind, link.on
        );
        text += &comment_list(&link.addresses);

        if link.own_mac != link.mac {
            text += &format!(
                "#   internal MAC address (never sent on the network): {}\n",
                link.own_mac
            );
        }
        if let Some(group) = &link.group {
            text += &format!("#   joins multicast group {group} (IGMP)\n");
        }
        text
    }

    fn other_addresses_comment(&self) -> String {
        let mut text = String::new();
        if let Some(gateway) = &self.gateway {
            text += &format!(
                "#\n# gateway for the real servers: {} on {}, {}\n",
                gateway.name, gateway.on, gateway.mac
            );
            text += &comment_list(&gateway.addresses);
        }

        for (service, addresses) in &self.addresses {
            text += &format!("#\n# addresses while this host is active for service {service}:\n");
            text += &comment_list(addresses);
        }
        for (service, routes) in &self.routes {
            text += &format!("#\n# routes while this host is active for service {service}:\n");
            text += &comment_list(routes);
        }
        text
    }

    fn forwarding_comment(&self) -> String {
        let mut text = String::new();
        if !self.forwarded_by.is_empty() {
            text += "#\n# forwarding to real servers:\n";
        }
        for (service, engine) in &self.forwarded_by {
            text += &format!("#   {service}: {engine}\n");
        }

        if !self.ipvs.is_empty() {
            text += "#\n# IPVS table:\n";
            text += &comment_list(&virtual_services::commands(&self.ipvs));
            text += &comment_list(&self.synchronisation);
            text += &comment_list(self.timeouts.as_slice());
        }
        text
    }
}

/// Formats each item as an indented comment line.
fn comment_list(items: &[impl std::fmt::Display]) -> String {
    items.iter().map(|item| format!("#   {item}\n")).collect()
}
