//! Computes the state that `run` would install, without installing it.

mod short;

use std::collections::BTreeMap;
use std::net::IpAddr;

use onemac_config::{ClusterConfig, Host};
use onemac_decisions::core_config::table;
use onemac_rules::model::{Chain, Ruleset};
use onemac_rules::sysctl::{self, Sysctl};
use onemac_rules::{DesiredState, Forwarding, joined_group, macvlan_mac, ruleset};
use serde::Serialize;

use crate::config::setup;
use crate::director::virtual_services::{self, VirtualService};
use crate::director::{engine, synchronisation, timeouts};
use crate::kernel::host_prefix;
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
    /// Addresses on other interfaces that the host has while it is active, by service.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub addresses: BTreeMap<String, Vec<ServiceAddress>>,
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
    let owned_of = |service: &str| -> Vec<u32> {
        match alive.contains(&host.name) {
            true => table(config, service, &alive)
                .slices_of(&host.name)
                .collect(),
            false => Vec::new(),
        }
    };
    let owned: BTreeMap<String, Vec<u32>> = wanted
        .services
        .iter()
        .map(|s| (s.name.clone(), owned_of(&s.name)))
        .collect();
    let services = wanted
        .services
        .iter()
        .map(|s| s.owning(owned[&s.name].iter().copied()))
        .collect();
    let has = |v4: bool| config.vips.iter().any(|vip| vip.is_ipv4() == v4);
    let mut settings = sysctl::required_for(&wanted, true);
    if wanted
        .forwards
        .iter()
        .any(|forward| forward.method == Forwarding::Nat)
    {
        // The agent also sets these on the interfaces that lead to its real servers.
        settings.extend(sysctl::forwarding(
            [host.interface.as_str()],
            has(true),
            has(false),
        ));
    }
    let addresses = |of: &[IpAddr]| {
        of.iter()
            .map(|address| format!("{address}/{}", host_prefix(address)))
            .collect()
    };
    let rules = ruleset(&DesiredState {
        services,
        ..wanted.clone()
    });
    Plan {
        cluster: config.cluster.clone(),
        host: host.name.clone(),
        alive,
        link: Link {
            name: wanted.macvlan.clone(),
            kind: "macvlan",
            on: host.interface.clone(),
            mac: config.mac.to_string(),
            own_mac: macvlan_mac(wanted.cluster_mac).to_string(),
            group: joined_group(wanted.cluster_mac).map(|group| group.to_string()),
            addresses: addresses(&config.vips),
            relay: wanted.is_relay_mode(),
        },
        gateway: wanted.gateway.as_ref().map(|gateway| Link {
            name: gateway.macvlan.clone(),
            kind: "macvlan",
            on: gateway.interface.clone(),
            mac: gateway.mac.to_string(),
            own_mac: gateway.mac.to_string(),
            group: None,
            addresses: addresses(&gateway.addresses),
            relay: false,
        }),
        addresses: config
            .services
            .iter()
            .filter(|it| !it.addresses.is_empty())
            .map(|it| (it.name.clone(), ServiceAddress::list(it)))
            .collect(),
        sysctls: settings.iter().map(setting).collect(),
        slices: config.slices,
        owned: owned
            .get(setup::DEFAULT_SERVICE)
            .cloned()
            .unwrap_or_default(),
        services: owned,
        hooks: hooks(&rules),
        nft: rules.to_nft(),
        forwarded_by: engine::describe_all(config),
        ipvs: virtual_services::from_config(config),
        synchronisation: config
            .sync
            .iter()
            .flat_map(synchronisation::daemons)
            .map(|daemon| daemon.to_string())
            .collect(),
        timeouts: config
            .ipvs_timeouts
            .as_ref()
            .map(|of| timeouts::from_config(of).to_string()),
    }
}

fn hooks(rules: &Ruleset) -> Vec<Hook> {
    let of = |table: &onemac_rules::model::Table| {
        let hook = |chain: &Chain| {
            let place = chain
                .hook
                .as_ref()?
                .place
                .to_nft()
                .replace(" device ", " of ")
                .replace('"', "");
            Some(Hook {
                place: format!("{} {place}", table.family.name()),
                purpose: chain.comment.clone(),
            })
        };
        table.chains.iter().filter_map(hook).collect::<Vec<_>>()
    };
    rules.tables.iter().flat_map(of).collect()
}

fn setting(s: &Sysctl) -> Setting {
    // sysctl(8) swaps the separators, so dots in an interface name become slashes.
    let name = s.path.chars().map(|c| match c {
        '/' => '.',
        '.' => '/',
        other => other,
    });
    Setting {
        name: name.collect(),
        value: s.value,
        reason: s.reason,
    }
}

impl Plan {
    /// Returns the plan as a human-readable, commented script that can be loaded with `nft -f`.
    pub fn to_text(&self) -> String {
        let mut text = format!(
            "# cluster {}, host {}, assuming these hosts are up: {}; owns {} of {} slices\n#\n# link: {} ({} on {}), {}\n",
            self.cluster,
            self.host,
            self.alive.join(", "),
            self.services
                .iter()
                .map(|(name, owned)| match self.services.len() {
                    1 => owned.len().to_string(),
                    _ => format!("{name} {}", owned.len()),
                })
                .collect::<Vec<_>>()
                .join(", "),
            self.slices,
            self.link.name,
            self.link.kind,
            self.link.on,
            if self.link.relay {
                "relay mode"
            } else {
                &self.link.mac
            },
        );
        for address in &self.link.addresses {
            text += &format!("#   {address}\n");
        }
        if self.link.own_mac != self.link.mac {
            text += &format!(
                "#   internal MAC address (never sent on the network): {}\n",
                self.link.own_mac
            );
        }
        if let Some(group) = &self.link.group {
            text += &format!("#   joins multicast group {group} (IGMP)\n");
        }
        if let Some(gateway) = &self.gateway {
            text += &format!(
                "#\n# gateway for the real servers: {} on {}, {}\n",
                gateway.name, gateway.on, gateway.mac
            );
            gateway
                .addresses
                .iter()
                .for_each(|address| text += &format!("#   {address}\n"));
        }
        for (service, addresses) in &self.addresses {
            text += &format!("#\n# addresses while this host is active for service {service}:\n");
            text.extend(addresses.iter().map(|address| format!("#   {address}\n")));
        }
        text += "#\n# sysctls:\n";
        for setting in &self.sysctls {
            text += &format!(
                "#   {} = {}   ({})\n",
                setting.name, setting.value, setting.reason
            );
        }
        if !self.forwarded_by.is_empty() {
            text += "#\n# forwarding to real servers:\n";
        }
        for (service, by) in &self.forwarded_by {
            text += &format!("#   {service}: {by}\n");
        }
        if !self.ipvs.is_empty() {
            text += "#\n# IPVS table:\n";
            let commands = virtual_services::commands(&self.ipvs);
            let all = commands
                .iter()
                .chain(&self.synchronisation)
                .chain(&self.timeouts);
            all.for_each(|command| text += &format!("#   {command}\n"));
        }
        text += "#\n# rules:\n";
        text + &self.nft
    }
}
