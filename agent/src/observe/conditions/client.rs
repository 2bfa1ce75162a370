//! Faults on one host that affect its clients, and their messages.
//!
//! These types are sent to the other hosts in postcard encoding. Only append variants, and never
//! change the fields of a released one. Their text must not depend on the host that formats it.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use onemac_decisions::delivery::relay::Cause;
use onemac_decisions::delivery::return_path::Missing;
use onemac_rules::MacAddr;
use serde::{Deserialize, Serialize};

use super::address::AddressFault;
use super::codes::{Code, host, network, service};
use super::firewall::FirewallFault;
use super::probe::relay;
use super::text::Text;
use crate::config::instance::describe_owner;
use crate::util::addresses::IPV6_MTU;

const LOSS_CAUSES: &str =
    "the cable, the switch port (including its MTU) and the NIC error counters (`ip -s link`)";
const CONNTRACK_ADVICE: &str = "raise the sysctl net.netfilter.nf_conntrack_max, or shorten \
                                net.netfilter.nf_conntrack_tcp_timeout_time_wait; `onemac explain \
                                conntrack-full` says how to keep that after a reboot, and how to \
                                exempt DNS queries with NOTRACK";

/// The advice for a keepalived that competes with the agent.
pub const STOP_KEEPALIVED: &str = "remove any dependency of other units on keepalived (`systemctl \
                                   list-dependencies --reverse keepalived` shows them), and then \
                                   run `systemctl disable --now keepalived`; if it has other work, \
                                   remove the VIPs from its config instead";

/// A fault that affects this host's clients or soon will. Every host shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientFault {
    Ipv6Unavailable(Ipv6Fault),
    ConntrackFull {
        max: u64,
    },
    ConntrackNearlyFull {
        max: u64,
    },
    Firewall {
        first: FirewallFault,
        /// Number of further firewall faults.
        others: usize,
        /// Only this host's status needs the list, which can be long.
        #[serde(skip)]
        blocked_services: Vec<String>,
    },
    GossipAddressMissing {
        address: IpAddr,
    },
    InboundLoss,
    LossFrom {
        hosts: Vec<String>,
    },
    Misdirected {
        sender: [u8; 6],
        cluster_mac: [u8; 6],
        /// Whether this host relays the traffic to its owners.
        is_relayed: bool,
    },
    ReversePathFilter {
        interface: String,
        reply_interface: String,
    },
    VipConflict(LocalConflict),
    ReturnPathLost {
        is_ipv6: bool,
        interface: String,
        missing: Missing,
    },
    /// Only sent to peers; the host itself has the details in
    /// [`super::LocalFault::RoleHookFailed`]. The arguments and the output are left out, because
    /// they may contain secrets.
    RoleHookFailed {
        service: String,
        role: String,
    },
    RelayedPacketsDropped {
        cause: Cause,
        /// This host, and those that relay to it.
        hosts: Vec<String>,
        services: Vec<String>,
    },
    TrafficNotMoved {
        is_relayed: bool,
    },
    ServiceAddress(AddressFault),
    ServiceRoute {
        route: String,
        cause: String,
    },
    /// Of these hosts' probes, only the small ones arrive.
    LargePacketsLost {
        hosts: Vec<String>,
    },
    ConnectsFromVip {
        vip: IpAddr,
        /// One of the destinations that cannot be reached.
        remote: SocketAddr,
    },
    Ipv6NotForwarded {
        /// Whether `router: true` needs the forwarding, rather than a service with `nat`.
        is_router: bool,
    },
    RulesBypassed {
        /// Whether this host serves its clients all the same, or other hosts have taken them over.
        are_clients_served: bool,
    },
    /// Like [`Self::RoleHookFailed`], for a hook that is still running. That does not make a
    /// switchover fail.
    RoleHookOverdue {
        service: String,
        role: String,
    },
}

/// The reason why an interface cannot use IPv6.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ipv6Fault {
    SmallMtu { interface: String, mtu: u32 },
    Disabled { interface: String },
}

/// A VIP that is configured on another interface of this host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LocalConflict {
    OtherInstance {
        vip: IpAddr,
        interface: String,
    },
    OtherInterface {
        vip: IpAddr,
        prefix: u8,
        interface: String,
    },
    /// The same, while a keepalived is running that may have added it, and would add it again.
    Keepalived {
        vip: IpAddr,
        prefix: u8,
        interface: String,
    },
}

impl ClientFault {
    pub(super) fn code(&self) -> &'static Code {
        match self {
            Self::Ipv6Unavailable(_) => &host::IPV6_UNAVAILABLE,
            Self::Ipv6NotForwarded { .. } => &host::IPV6_FORWARDING_DISABLED,
            Self::ConntrackFull { .. } | Self::ConntrackNearlyFull { .. } => &host::CONNTRACK_FULL,
            Self::Firewall { .. } => &network::FIREWALL_DROPS_TRAFFIC,
            Self::GossipAddressMissing { .. } => &network::GOSSIP_ADDRESS_MISSING,
            Self::InboundLoss | Self::LossFrom { .. } | Self::LargePacketsLost { .. } => {
                &network::PACKET_LOSS
            }
            Self::Misdirected { .. } => &network::MISDIRECTED_TRAFFIC,
            Self::ReversePathFilter { .. } => &network::REVERSE_PATH_FILTER,
            Self::RulesBypassed { .. } => &network::RULES_BYPASSED,
            Self::ServiceAddress(_) => &service::SERVICE_ADDRESS_FAILED,
            Self::ServiceRoute { .. } => &service::SERVICE_ROUTE_FAILED,
            Self::ConnectsFromVip { .. } => &service::CONNECTIONS_FROM_VIP,
            Self::VipConflict(_) => &network::VIP_CONFLICT,
            Self::ReturnPathLost { .. } => &network::RETURN_PATH_LOST,
            Self::RoleHookFailed { .. } | Self::RoleHookOverdue { .. } => {
                &service::ROLE_HOOK_FAILED
            }
            Self::RelayedPacketsDropped { .. } => &network::RELAYED_PACKETS_DROPPED,
            Self::TrafficNotMoved { .. } => &network::TRAFFIC_NOT_MOVED,
        }
    }

    pub fn text(&self) -> Text {
        match self {
            Self::Ipv6Unavailable(fault) => {
                let Text { what, advice } = fault.text();
                Text::new(
                    format!("{what}, so this host serves no IPv6 clients"),
                    advice,
                )
            }
            Self::Ipv6NotForwarded { is_router } => ipv6_forwarding_text(*is_router),
            Self::ConntrackFull { max } => Text::new(
                format!(
                    "the conntrack table is full ({max} entries), so this host drops new \
                     connections"
                ),
                CONNTRACK_ADVICE,
            ),
            Self::ConntrackNearlyFull { max } => Text::new(
                format!("the conntrack table is nearly full (limit: {max} entries)"),
                CONNTRACK_ADVICE,
            ),
            Self::Firewall { first, others, .. } => {
                let Text { what, advice } = first.text();
                if *others == 0 {
                    return Text::new(what, advice);
                }
                Text::new(
                    format!("{what} (and {others} more)"),
                    format!("{advice}; `onemac doctor` lists the others"),
                )
            }
            Self::GossipAddressMissing { address } => Text::new(
                format!(
                    "this host no longer has its gossip address {address}, which the other hosts \
                     use to reach it"
                ),
                "restore the address and make it permanent (a static address or a DHCP \
                 reservation); do not restart the agent until then, because it cannot start \
                 without it",
            ),
            Self::InboundLoss => Text::new(
                "some packets sent to this host are being lost, which also affects clients",
                format!("check {LOSS_CAUSES}, and the switch's storm control settings"),
            ),
            Self::LossFrom { hosts } => {
                let hosts = hosts.join(" and ");
                Text::new(
                    format!(
                        "some packets sent by {hosts} are being lost, which also affects replies \
                         to clients"
                    ),
                    format!(
                        "check {LOSS_CAUSES} on {hosts}; `onemac drain --host NAME` sends new \
                         clients to other hosts"
                    ),
                )
            }
            Self::LargePacketsLost { hosts } => Text::new(
                format!(
                    "full-size packets sent by {} are being lost while small ones arrive, so an \
                     MTU on the way is too small, which also affects clients",
                    hosts.join(" and ")
                ),
                "raise the MTU of the switch ports, bridges and tunnels between the hosts, or \
                 lower it on every machine of this network, including the router",
            ),
            Self::Misdirected {
                sender,
                cluster_mac,
                is_relayed,
            } => misdirected_text(MacAddr(*sender), MacAddr(*cluster_mac), *is_relayed),
            Self::ReversePathFilter {
                interface,
                reply_interface,
            } => Text::new(
                format!(
                    "{interface} has strict reverse path filtering (rp_filter is 1), but replies \
                     to remote clients are routed through {reply_interface}, so this host drops \
                     the IPv4 requests of those clients"
                ),
                format!(
                    "run `echo net/ipv4/conf/{interface}/rp_filter=2 | tee \
                     /etc/sysctl.d/zz-rp-filter-{interface}.conf | sysctl -p -`, or route the \
                     replies to clients through {interface}"
                ),
            ),
            Self::RulesBypassed { .. } => Text::new(
                "VIP traffic bypasses onemac's rules, probably because tc shapes inbound traffic \
                 through an ifb device",
                "look for `mirred` in `tc filter show dev INTERFACE ingress`, and exempt ARP, \
                 ICMPv6 and the VIPs from that filter; see `onemac explain rules-bypassed`",
            ),
            Self::ServiceAddress(fault) => fault.text(),
            Self::ServiceRoute { route, cause } => Text::new(
                format!("the route {route} cannot be added ({cause})"),
                "correct the service's `routes` or the interface; the agent keeps retrying, and \
                 `onemac drain` moves the service to another host",
            ),
            Self::ConnectsFromVip { vip, remote } => super::server::from_vip_text(*vip, *remote),
            Self::VipConflict(LocalConflict::Keepalived {
                vip,
                prefix,
                interface,
            }) => keepalived_text(*vip, *prefix, interface),
            Self::VipConflict(conflict) => Text::new(
                conflict.to_string(),
                "remove the VIP from that interface, because it draws clients away from the \
                 cluster",
            ),
            Self::ReturnPathLost {
                is_ipv6,
                interface,
                missing,
            } => return_path_text(*is_ipv6, interface, missing),
            Self::RoleHookFailed { service, role } => Text::new(
                format!(
                    "the `{role}` hook of service {service} failed, so its server may be in the \
                     wrong state"
                ),
                "run `onemac status` for the error, and `journalctl -u onemac` for the hook's \
                 output",
            ),
            Self::RoleHookOverdue { service, role } => Text::new(
                format!("the `{role}` hook of service {service} is still running, and may hang"),
                "run `onemac status` for its process ID, and `journalctl -u onemac` for its output",
            ),
            Self::RelayedPacketsDropped {
                cause,
                hosts,
                services,
            } => relay::dropped(*cause, hosts, services),
            Self::TrafficNotMoved { is_relayed: false } => Text::new(
                "the network routes VIP traffic to this host, which is not active, so those \
                 clients get no reply",
                "move the floating address by running the command of the `active` role hook on \
                 the active host",
            ),
            Self::TrafficNotMoved { is_relayed: true } => Text::new(
                "VIP traffic still arrives at this host although it is out of service, so those \
                 clients would lose service if it were switched off",
                "the router has probably ignored the gratuitous ARP: clear its ARP and neighbour \
                 entries for the VIPs, or wait until they expire; if a route or a cloud's \
                 floating address points to this host, move it",
            ),
        }
    }
}

fn keepalived_text(vip: IpAddr, prefix: u8, interface: &str) -> Text {
    Text::new(
        format!(
            "keepalived is running on this host, and the VIP {vip} is on interface {interface}"
        ),
        format!(
            "{STOP_KEEPALIVED}. If keepalived has not added the VIP, run `ip addr del \
             {vip}/{prefix} dev {interface}`"
        ),
    )
}

fn ipv6_forwarding_text(is_router: bool) -> Text {
    let effect = if is_router {
        "this host drops the IPv6 packets of clients that use it as their router"
    } else {
        "this host's IPv6 clients of services with `method: nat` get no reply"
    };

    Text::new(
        format!("net.ipv6.conf.all.forwarding is 0, so {effect}"),
        "run `sysctl -w net.ipv6.conf.all.forwarding=1` and add the setting to /etc/sysctl.d; the \
         kernel then ignores router advertisements, so first set `accept_ra=2` on any interface \
         that gets its address or routes from them",
    )
}

fn misdirected_text(sender: MacAddr, cluster_mac: MacAddr, is_relayed: bool) -> Text {
    let effect = if is_relayed {
        "this host has to relay it, and all of those clients depend on this host"
    } else {
        "the clients of the other hosts get no reply"
    };

    Text::new(
        format!(
            "{sender} sends VIP traffic to this host's own MAC address instead of the cluster \
             MAC, so {effect}"
        ),
        format!(
            "clear the ARP and neighbour entries for the VIPs on that machine, which is probably \
             a router; a static entry must point to {cluster_mac}, and no route to a VIP may use \
             this host as its next hop"
        ),
    )
}

fn return_path_text(is_ipv6: bool, interface: &str, missing: &Missing) -> Text {
    let version = if is_ipv6 { "IPv6" } else { "IPv4" };
    let lost = match missing {
        Missing::Address => format!("{interface} has lost its {version} address"),
        Missing::LinkLocalAddress => {
            format!("{interface} has no link-local address (fe80::)")
        }
        Missing::DefaultRoute => {
            format!("this host has lost its {version} default route")
        }
    };

    Text::new(
        format!("{lost}, so it cannot reply to all {version} clients"),
        "restore it (compare `ip address` and `ip route` with another host), or restart this \
         host's networking; if you removed it on purpose, see `onemac explain return-path-lost`",
    )
}

impl Ipv6Fault {
    fn text(&self) -> Text {
        let (what, fix) = match self {
            Self::SmallMtu { interface, mtu } => (
                format!("{interface} has an MTU of {mtu}, and IPv6 needs {IPV6_MTU}"),
                format!("run `ip link set {interface} mtu 1500`"),
            ),
            Self::Disabled { interface } => (
                format!("IPv6 is disabled on {interface}, but the cluster has an IPv6 VIP"),
                format!(
                    "run `sysctl -w net/ipv6/conf/{interface}/disable_ipv6=0` or boot without \
                     `ipv6.disable=1`"
                ),
            ),
        };

        Text::new(
            what,
            format!("{fix}, then restore the interface's IPv6 address"),
        )
    }
}

impl fmt::Display for Ipv6Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Text { what, advice } = self.text();
        write!(f, "{what}: {advice}")
    }
}

impl fmt::Display for LocalConflict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OtherInstance { vip, interface } => write!(
                f,
                "VIP {vip} is already used by another instance on this host; remove it from one \
                 of the two config files; {}",
                describe_owner(interface)
            ),
            Self::OtherInterface {
                vip,
                prefix,
                interface,
            } => write!(
                f,
                "VIP {vip} is already configured on interface {interface} of this host, which \
                 would take all of its traffic; run `ip addr del {vip}/{prefix} dev {interface}`"
            ),
            Self::Keepalived {
                vip,
                prefix,
                interface,
            } => {
                let Text { what, advice } = keepalived_text(*vip, *prefix, interface);
                write!(f, "{what}; {advice}")
            }
        }
    }
}
