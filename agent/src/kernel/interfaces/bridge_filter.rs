//! Decides whether a host can serve in relay mode on a bridge that passes its frames to the IP
//! firewall, as it does with Docker, Kubernetes and the Proxmox firewall.
//!
//! The rules keep conntrack and DNAT away from packets for a VIP until they have passed the lease.
//! That includes a bridge's own option `nf_call_iptables`, so the agent does not read it. They
//! cannot do the same for routed packets, or for a service's `addresses`.
//!
//! A floating address is accepted all the same, because it works there under keepalived. DNAT can
//! take its packets past the lease of a hung agent, but ARP and neighbour discovery stay fenced, and
//! each frame reaches only one host.
//!
//! A host that serves with filtering on refuses a new configuration with which it would stop. Its
//! published ports accept clients only while it is active and has its lease, and connections to the
//! VIPs survive a drain.

use std::net::IpAddr;

use netlink_packet_route::link::InfoKind;
use onemac_config::{ClusterConfig, Mode};

use super::link::{Links, ServiceInterface};
use crate::kernel::sysctl;
use crate::observe::conditions::KernelFault;
use crate::util::error::Result;

const CALL_IPTABLES: &str = "net.bridge.bridge-nf-call-iptables";
const CALL_IP6TABLES: &str = "net.bridge.bridge-nf-call-ip6tables";
const FILTER_TAGGED: &str = "net.bridge.bridge-nf-filter-vlan-tagged";

/// The filtering on a service interface that is a bridge, or a VLAN on one.
pub struct BridgeFilter {
    pub interface: String,
    /// The sysctl that turns filtering on for a VIP's IP version.
    pub setting: &'static str,
    pub is_on: bool,
    /// What keeps the host from serving while filtering is on.
    pub obstacle: Option<Obstacle>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    ActiveActive,
    /// NAT would change the destinations by which the rules tell routed packets from the host's own.
    Router,
    /// DNAT would hide these addresses from the rules that fence them.
    ServiceAddresses,
    /// The firewall sees the VLAN's frames on the bridge, so the rules drop them as having arrived
    /// on another interface.
    TaggedFrames,
}

impl Links {
    /// Returns `None` unless the service interface is a bridge, or a VLAN on one. `in_config` is
    /// the result of [`Obstacle::in_config`].
    pub async fn bridge_filter(
        &self,
        service: &ServiceInterface,
        vips: &[IpAddr],
        in_config: Option<Obstacle>,
    ) -> Result<Option<BridgeFilter>> {
        if !self.is_bridged(service.index).await? {
            return Ok(None);
        }

        let device = self.by_index(service.index).await?;
        let is_vlan = device.is_some_and(|device| device.kind == Some(InfoKind::Vlan));
        let obstacle = if is_vlan && is_on(FILTER_TAGGED) {
            Some(Obstacle::TaggedFrames)
        } else {
            in_config
        };

        let settings = settings_for(vips);
        let enabled = settings.iter().find(|setting| is_on(setting));
        Ok(enabled.or(settings.first()).map(|setting| BridgeFilter {
            interface: service.name.clone(),
            setting,
            is_on: enabled.is_some(),
            obstacle,
        }))
    }
}

impl BridgeFilter {
    /// Fails if the host must not serve, and otherwise returns the warning, if there is one.
    pub fn check(&self) -> Result<Option<KernelFault>> {
        let Self {
            interface, setting, ..
        } = self;

        match self.obstacle {
            _ if !self.is_on => Ok(None),
            None => Ok(Some(KernelFault::BridgeFiltered {
                interface: interface.clone(),
                setting,
            })),
            Some(obstacle) => Err(failed!(
                "`link: relay` cannot be used on the bridge {interface} while {setting} is on, \
                 because {}; run `sysctl -w {setting}=0` if no other software needs it, or {}",
                obstacle.reason(),
                obstacle.remedy()
            )),
        }
    }
}

impl Obstacle {
    /// Returns what in a configuration rules out relay mode on a bridge that filters.
    pub fn in_config(config: &ClusterConfig) -> Option<Self> {
        let mut addresses = config.service_addresses();

        if config.vips.is_empty() {
            None
        } else if config.router {
            Some(Self::Router)
        } else if addresses.any(|(_, entry)| !config.is_floating(entry)) {
            Some(Self::ServiceAddresses)
        } else if !is_active_standby(config) {
            Some(Self::ActiveActive)
        } else {
            None
        }
    }

    pub fn reason(self) -> String {
        match self {
            Self::ActiveActive => "the cluster is not active/standby".into(),
            Self::Router => "the cluster has `router: true`".into(),
            Self::ServiceAddresses => "a service has `addresses`".into(),
            Self::TaggedFrames => format!("{FILTER_TAGGED} applies it to the VLAN"),
        }
    }

    /// Returns the remedies that leave filtering on.
    pub fn remedy(self) -> String {
        match self {
            Self::ActiveActive => "give `default` and every other service `mode: single`, or use \
                                   another interface or link mode"
                .into(),
            Self::Router | Self::ServiceAddresses => "use another interface or link mode".into(),
            Self::TaggedFrames => {
                format!("set {FILTER_TAGGED}=0, or use another interface or link mode")
            }
        }
    }
}

/// Whether no service is shared among the hosts. A follower has the mode of its leader, and
/// `default` is shared unless it is listed.
fn is_active_standby(config: &ClusterConfig) -> bool {
    let mut services = config.services.iter();
    config.service("default").is_some() && services.all(|service| service.mode != Mode::Shared)
}

fn settings_for(vips: &[IpAddr]) -> Vec<&'static str> {
    let mut settings = Vec::new();
    if vips.iter().any(IpAddr::is_ipv4) {
        settings.push(CALL_IPTABLES);
    }
    if vips.iter().any(IpAddr::is_ipv6) {
        settings.push(CALL_IP6TABLES);
    }
    settings
}

/// The settings do not exist until the module br_netfilter is loaded.
fn is_on(setting: &str) -> bool {
    sysctl::read(&setting.replace('.', "/")).is_ok_and(|value| value != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn obstacle_in(top_level: &str, services: &str) -> Option<Obstacle> {
        let text = format!(
            "cluster: a\nsecret_file: key\nvips: [192.0.2.80]\nlink: relay\n{top_level}\n\
             hosts: [{{ name: a, gossip: 192.0.2.11:7953, interface: br0 }}]\n\
             services: [{services}]"
        );
        Obstacle::in_config(&onemac_config::parse("a", &text).unwrap())
    }

    #[test]
    fn traffic_that_is_not_for_a_vip_is_an_obstacle() {
        let router = obstacle_in("router: true", "{ name: default, mode: single }");
        assert_eq!(router, Some(Obstacle::Router));

        let with_address = "{ name: default, mode: single, \
                            addresses: [{ address: 198.51.100.1/24, interface: br1 }] }";
        assert_eq!(
            obstacle_in("", with_address),
            Some(Obstacle::ServiceAddresses)
        );
    }

    #[test]
    fn active_standby_needs_every_service_and_default() {
        let web = "name: web, ports: [80], protocols: [tcp]";
        let single = "{ name: default, mode: single }";

        for (services, expected) in [
            (single.to_owned(), true),
            (format!("{single}, {{ {web}, mode: single }}"), true),
            (format!("{single}, {{ {web}, follows: default }}"), true),
            (format!("{single}, {{ {web}, mode: off }}"), true),
            (
                format!("{{ name: default, follows: web }}, {{ {web}, mode: single }}"),
                true,
            ),
            (format!("{single}, {{ {web} }}"), false),
            (format!("{{ {web}, mode: single }}"), false),
            (
                format!("{{ name: default, follows: web }}, {{ {web} }}"),
                false,
            ),
        ] {
            let obstacle = (!expected).then_some(Obstacle::ActiveActive);
            assert_eq!(obstacle_in("", &services), obstacle, "{services}");
        }
    }
}
