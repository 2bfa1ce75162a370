//! Network faults that the probes of all hosts reveal together, and their messages.

pub(super) mod relay;

use std::path::PathBuf;

use onemac_core::delivery::IpVersion;
use onemac_decisions::delivery::relay::Cause;
use onemac_rules::MacAddr;

use super::codes::{Code, network};
use super::text::Text;
use crate::util::names::join_abbreviated;

/// A network fault that is derived from the probe results of all hosts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProbeFault {
    /// No host receives delivery probes.
    NoHostReached { config_file: PathBuf },
    /// The same in relay mode, where the hosts send them directly to each other.
    HostsIsolated { port: u16 },
    /// The network drops relayed packets, but no client depends on them now.
    RelayUnavailable { cause: Cause, hosts: Vec<String> },
    /// A host misses VIP traffic that other hosts receive. No other host can take `kept_services`.
    HostNotReached {
        host: String,
        is_relay_mode: bool,
        kept_services: Vec<String>,
    },
    /// A host misses VIP traffic, and only `receiver` gets it.
    ClusterMacLearned { host: String, receiver: String },
    /// VIP traffic reaches a host, which drops it or cannot reply.
    DroppedOnHost {
        host: String,
        kept_services: Vec<String>,
    },
    /// A host's firewall drops the delivery probes.
    ProbesFiltered { host: String, port: u16 },
    /// A machine outside the cluster answers for a VIP.
    ForeignHost { vip: String, mac: MacAddr },
    /// A host's ARP replies or neighbour advertisements are lost. `proxy` replies on its behalf.
    RepliesBlocked {
        host: String,
        missed_by: Vec<String>,
        version: IpVersion,
        proxy: Option<String>,
        cluster_mac: MacAddr,
    },
    /// A router does not respond to the hosts in `unanswered`.
    GatewayUnreachable {
        router: String,
        unanswered: Vec<String>,
        answered: Vec<String>,
    },
    /// Unlike a peer, a host has no default route, or its `gateway` has never responded.
    NoDefaultGateway {
        host: String,
        version: IpVersion,
        gateway: Option<String>,
    },
}

impl ProbeFault {
    pub(super) fn code(&self) -> &'static Code {
        match self {
            Self::NoHostReached { .. }
            | Self::HostsIsolated { .. }
            | Self::HostNotReached { .. }
            | Self::ClusterMacLearned { .. }
            | Self::DroppedOnHost { .. }
            | Self::ProbesFiltered { .. } => &network::VIP_TRAFFIC_NOT_RECEIVED,
            Self::RelayUnavailable { .. } => &network::RELAYED_PACKETS_DROPPED,
            Self::ForeignHost { .. } => &network::VIP_CONFLICT,
            Self::RepliesBlocked { .. } => &network::ARP_REPLIES_BLOCKED,
            Self::GatewayUnreachable { .. } => &network::GATEWAY_UNREACHABLE,
            Self::NoDefaultGateway { .. } => &network::NO_DEFAULT_GATEWAY,
        }
    }

    pub(super) fn is_critical(&self) -> bool {
        match self {
            Self::NoHostReached { .. } | Self::HostsIsolated { .. } | Self::ForeignHost { .. } => {
                true
            }
            Self::GatewayUnreachable { answered, .. } => answered.is_empty(),
            _ => false,
        }
    }

    pub(super) fn text(&self) -> Text {
        match self {
            Self::NoHostReached { config_file } => Text::new(
                "no host receives the probes sent to the cluster MAC: the switch does not flood \
                 it or has learned it, so clients may get no reply",
                format!(
                    "if the network cannot flood, use `link: relay`: {}",
                    relay::switch_to_relay_mode(config_file)
                ),
            ),
            Self::HostsIsolated { port } => Text::new(
                "the hosts do not receive each other's probes, so relayed packets are probably \
                 lost too",
                format!(
                    "turn off port isolation between the hosts, and allow UDP port {port} to the \
                     VIPs in the hypervisor's firewall or the security group; each host also \
                     needs its own address of the VIP's IP version on the VIP interface; in a \
                     routed cloud, follow docs/how-to/routed-clouds.md"
                ),
            ),
            Self::RelayUnavailable { cause, hosts } => relay::unavailable(*cause, hosts),

            Self::HostNotReached {
                host,
                is_relay_mode,
                kept_services,
            } => Text::new(
                format!(
                    "{host} is not receiving VIP traffic, or only part of it, although other \
                     hosts are; {}",
                    fate_of_clients(host, kept_services)
                ),
                not_reached_advice(*is_relay_mode),
            ),
            Self::ClusterMacLearned { host, receiver } => Text::new(
                format!(
                    "{host} is not receiving VIP traffic; only {receiver} is, so the switch has \
                     probably learned the cluster MAC on the port of {receiver}"
                ),
                format!(
                    "clear that entry from the switch's MAC table, or wait a few minutes for it \
                     to age out; do not drain or stop {receiver} until then"
                ),
            ),
            Self::DroppedOnHost {
                host,
                kept_services,
            } => Text::new(
                format!(
                    "{host} cannot serve some or all clients: either its replies have no route or \
                     are lost on the way, or VIP traffic reaches {host}, but is dropped there \
                     before the firewall's input chain; {}",
                    fate_of_clients(host, kept_services)
                ),
                "if another warning names a lost route or address on that host, restore it; \
                 otherwise check its cable and switch port for packet loss, and then its routes, \
                 reverse path filtering (rp_filter or `fib` rules) and other prerouting rules",
            ),
            Self::ProbesFiltered { host, port } => Text::new(
                format!(
                    "a firewall on {host} drops delivery probes, so the cluster cannot tell \
                     whether VIP traffic reaches {host}"
                ),
                format!(
                    "on that host, allow UDP port {port} on the VIP interface, including to the \
                     VIPs"
                ),
            ),

            Self::ForeignHost { vip, mac } => Text::new(
                format!("a machine outside the cluster ({mac}) is answering for the VIP {vip}"),
                "if keepalived is running there, stop and disable it; otherwise remove the VIP from \
                 that machine, because it draws clients away from the cluster (on a real server, \
                 run `onemac realserver apply`); then clear the router's ARP entry for the VIP. \
                 Until then, a cold start will fail: if all agents stop, none of the VIPs will be \
                 served",
            ),
            Self::RepliesBlocked {
                host,
                missed_by,
                version,
                proxy,
                cluster_mac,
            } => {
                let (protocol, guard) = match version {
                    IpVersion::V4 => ("ARP", "dynamic ARP inspection"),
                    IpVersion::V6 => ("neighbour discovery", "neighbour discovery inspection"),
                };
                let effect = match proxy {
                    Some(proxy) => format!("{proxy} is replying on its behalf"),
                    None => "no other host can reply on its behalf, so clients may be unable to \
                             resolve the VIP"
                        .into(),
                };

                Text::new(
                    format!(
                        "{protocol} replies from {host} do not reach {}; {effect}",
                        missed_by.join(", ")
                    ),
                    format!(
                        "its switch port or hypervisor is probably dropping replies that \
                         advertise a MAC address other than the sender's ({guard}); allow \
                         {cluster_mac} for the VIPs on that port"
                    ),
                )
            }

            Self::GatewayUnreachable {
                router, answered, ..
            } if answered.is_empty() => Text::new(
                format!("router {router} is not responding to any host"),
                "test the VIP from a client behind it; if that works, the router only ignores or \
                 rate-limits ARP and neighbour solicitations; otherwise check the router and the \
                 path to it",
            ),
            Self::GatewayUnreachable {
                router,
                unanswered,
                answered,
            } => Text::new(
                format!(
                    "router {router} is not responding reliably to {}, although it responds to {}",
                    unanswered.join(", "),
                    answered.join(", ")
                ),
                "check the cable, switch port and bond members of the affected host. If it has \
                 lost the router completely, other hosts take over its clients if they can; \
                 otherwise run `onemac drain` on it",
            ),
            Self::NoDefaultGateway {
                host,
                version,
                gateway,
            } => no_default_gateway_text(host, *version, gateway.as_deref()),
        }
    }
}

fn no_default_gateway_text(host: &str, version: IpVersion, gateway: Option<&str>) -> Text {
    let (version, command) = match version {
        IpVersion::V4 => ("IPv4", "ip route"),
        IpVersion::V6 => ("IPv6", "ip -6 route"),
    };
    let cause = match gateway {
        Some(gateway) => format!("the default gateway of {host}, {gateway}, has never responded"),
        None => format!("{host} has no {version} default route"),
    };

    Text::new(
        format!("{cause}, so its {version} clients behind the router probably get no reply"),
        format!(
            "compare `{command}` on {host} with the other hosts, and correct its default route; \
             until then, `onemac drain --host {host}` moves its clients away"
        ),
    )
}

fn fate_of_clients(host: &str, kept_services: &[String]) -> String {
    if kept_services.is_empty() {
        return "other hosts are serving its clients in the meantime".into();
    }

    format!(
        "{host} keeps the clients of {} because no other host can take them, so those that it \
         cannot serve fail",
        join_abbreviated(kept_services)
    )
}

fn not_reached_advice(is_relay_mode: bool) -> &'static str {
    if is_relay_mode {
        "check its switch port for filters, port isolation or a wrong VLAN, or in a routed cloud, \
         follow docs/how-to/routed-clouds.md"
    } else {
        "enable unknown-unicast flooding on its switch port, and check that the switch has not \
         learned the cluster MAC"
    }
}
