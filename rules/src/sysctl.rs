//! The sysctls that the VIP needs, as a table of path, value and reason. The agent reads, compares,
//! writes and restores them.
//!
//! These settings are deliberately omitted:
//!
//! - `rp_filter` on the service interface is the operator's policy.
//! - IPv6 `all/forwarding` makes the host ignore router advertisements.
//! - `accept_redirects` cannot be turned off for a single interface.
//! - `send_redirects` does not affect packets that are delivered locally.
//! - `nf_conntrack_tcp_loose` applies to the whole host, and the rules work with either value. Only
//!   a director with NAT needs the default of 1, to continue the connections of a failed director.

use std::net::IpAddr;

use crate::desired::{DesiredState, Gateway};

/// A required sysctl setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sysctl {
    /// Path relative to /proc/sys. Uses slashes because interface names may contain dots.
    pub path: String,
    /// Value to write if the current one is not acceptable.
    pub value: u32,
    /// Acceptable values, including `value`. An operator may have chosen a stricter one.
    pub accepted: &'static [u32],
    /// Whether any larger value is also acceptable.
    pub or_more: bool,
    /// Path of the corresponding `all` setting, if the kernel uses the larger of the two values.
    pub combined_with: Option<String>,
    /// Whether it is acceptable for the kernel not to have this setting.
    pub optional: bool,
    /// Reason for the setting.
    pub reason: &'static str,
}

impl Sysctl {
    /// Whether the effective value is acceptable, given the setting's own value and that of
    /// [`combined_with`](Self::combined_with), if any.
    ///
    /// If this returns false even though `own` is correct, the `all` setting is overriding it.
    pub fn is_met(&self, own: u32, all: Option<u32>) -> bool {
        let effective = own.max(all.unwrap_or(0));
        self.accepted.contains(&effective) || (self.or_more && effective > self.value)
    }
}

/// Returns the settings for a service interface and the macvlan interface on top of it that holds
/// the VIPs, in the order in which they must be applied.
///
/// `tracked` is true if any service uses connection tracking.
pub fn for_interfaces(
    device: &str,
    macvlan: &str,
    has_v4: bool,
    has_v6: bool,
    tracked: bool,
) -> Vec<Sysctl> {
    let mut table = Vec::new();
    if tracked {
        table.extend(conntrack_settings());
    }
    if has_v4 {
        table.extend(service_interface_settings(device));
    }

    // These are needed even without an IPv4 VIP, to stop the interface from answering ARP for the
    // host's own addresses.
    table.extend(macvlan_arp_settings(macvlan));
    table.push(macvlan_forwarding(macvlan, false));
    if has_v4 {
        table.push(combined(
            V4,
            macvlan,
            "rp_filter",
            2,
            &[2],
            "ARP requests arrive on the macvlan interface while routes use the service interface, \
             so strict filtering would drop them",
        ));
    }

    if has_v6 {
        table.extend(macvlan_ipv6_settings(macvlan));
    } else {
        table.push(ipv6_disabled(macvlan));
    }
    table
}

fn conntrack_settings() -> [Sysctl; 2] {
    [
        conntrack(
            "timestamp",
            1,
            &[1],
            "lets `drain --wait` show the age of the remaining connections",
        ),
        conntrack(
            "tcp_timeout_close_wait",
            600,
            &[600],
            "a half-closed connection may wait a long time for its reply, also while its slice \
             moves",
        ),
    ]
}

/// Returns the setting that keeps the service interface from answering ARP requests for the addresses
/// of other interfaces.
pub fn own_addresses_only(device: &str) -> Sysctl {
    combined(
        V4,
        device,
        "arp_ignore",
        1,
        // 3 is not acceptable, because it replies for addresses on other interfaces unless they
        // have host scope.
        &[1, 2, 8],
        "the service interface must not answer ARP requests for a VIP with its own MAC address",
    )
}

fn service_interface_settings(device: &str) -> [Sysctl; 2] {
    let arp_announce = Sysctl {
        combined_with: None,
        // Set this for all interfaces, because replies may leave through any of them, including
        // ones added later.
        ..combined(
            V4,
            "all",
            "arp_announce",
            2,
            &[2],
            "ARP requests must not have a VIP as their sender, or the router would learn the \
             wrong MAC address for it",
        )
    };
    [own_addresses_only(device), arp_announce]
}

fn macvlan_arp_settings(macvlan: &str) -> [Sysctl; 3] {
    [
        combined(
            V4,
            macvlan,
            "arp_ignore",
            1,
            // 2 is not acceptable, because a /32 has no neighbours in its subnet, so no ARP request
            // would be answered.
            &[1],
            "the macvlan interface must not answer ARP requests for the host's own addresses with \
             the cluster MAC",
        ),
        combined(
            V4,
            macvlan,
            "arp_filter",
            0,
            &[0],
            "routes use the service interface, so the filter would stop the macvlan interface from \
             answering ARP requests",
        ),
        combined(
            V4,
            macvlan,
            "proxy_arp",
            0,
            &[0],
            "the macvlan interface must not answer proxy ARP with the cluster MAC",
        ),
    ]
}

fn ipv6_disabled(macvlan: &str) -> Sysctl {
    let setting = single(
        macvlan,
        "disable_ipv6",
        1,
        "without an IPv6 VIP, the interface needs no link-local address and no multicast \
         listener reports",
    );

    // The setting does not exist if IPv6 is disabled in the kernel (`ipv6.disable=1`).
    Sysctl {
        optional: true,
        ..setting
    }
}

fn macvlan_ipv6_settings(macvlan: &str) -> [Sysctl; 6] {
    let settings = [
        (
            "disable_ipv6",
            0,
            "the IPv6 VIP cannot be added if new interfaces start with IPv6 disabled",
        ),
        (
            "addr_gen_mode",
            1,
            "all hosts have the same MAC address, so they would all generate the same link-local \
             address",
        ),
        (
            "accept_ra",
            0,
            "the interface must not get addresses or routes from router advertisements",
        ),
        (
            "accept_dad",
            0,
            "all hosts have the same addresses on purpose, so duplicate address detection must be \
             off",
        ),
        (
            "dad_transmits",
            0,
            "ends duplicate address detection at once if conf/all/accept_dad enforces it",
        ),
        (
            "forwarding",
            0,
            "neighbour advertisements for a VIP must not carry the Router flag unless `router` is \
             on",
        ),
    ];

    settings.map(|(name, value, reason)| single(macvlan, name, value, reason))
}

/// Returns all settings for a [`DesiredState`] except [`forwarding`], because only the host knows
/// which interfaces lead to real servers. If `takes_v6` is false, the macvlan interface will have
/// no IPv6 address.
pub fn required_for(wanted: &DesiredState, takes_v6: bool) -> Vec<Sysctl> {
    let has_v4 = wanted.vips.iter().any(IpAddr::is_ipv4);
    let has_v6 = wanted.vips.iter().any(IpAddr::is_ipv6) && takes_v6;
    let tracked = wanted.services.iter().any(|service| service.tracked);
    let mut table = for_interfaces(&wanted.interface, &wanted.macvlan, has_v4, has_v6, tracked);

    if wanted.router {
        enable_router_flag(&mut table, &wanted.macvlan);
    }

    if has_v4 {
        let reason =
            "replies of other hosts to local clients come from a VIP, which is a local address";
        for interface in [wanted.macvlan.as_str(), "lo"] {
            table.push(combined(V4, interface, "accept_local", 1, &[1], reason));
        }
    }

    if wanted.cluster_mac.is_multicast() {
        const NAME: &str = "drop_unicast_in_l2_multicast";
        let reason = "while the nftables rules are flushed, the host must not accept packets sent \
                      to a multicast cluster MAC";
        if has_v4 {
            table.push(combined(V4, &wanted.interface, NAME, 1, &[1], reason));
        }
        if has_v6 {
            table.push(single(&wanted.interface, NAME, 1, reason));
        }
    }

    if let Some(gateway) = &wanted.gateway {
        let mut settings = gateway_settings(gateway);
        // Skip duplicates, because one of the settings applies to all interfaces.
        settings.retain(|new| !table.iter().any(|old| old.path == new.path));
        table.extend(settings);
    }
    table
}

/// Turns on the macvlan interface's IPv6 forwarding, if the table has that setting.
fn enable_router_flag(table: &mut [Sysctl], macvlan: &str) {
    let forwarding = path(V6, macvlan, "forwarding");
    let reason = "neighbour advertisements carry the Router flag only if the interface forwards";
    for setting in table {
        if setting.path == forwarding {
            *setting = single(macvlan, "forwarding", 1, reason);
        }
    }
}

fn gateway_settings(gateway: &Gateway) -> Vec<Sysctl> {
    let has_v4 = gateway.addresses.iter().any(IpAddr::is_ipv4);
    let has_v6 = gateway.addresses.iter().any(IpAddr::is_ipv6);
    let tracked = false;
    for_interfaces(
        &gateway.interface,
        &gateway.macvlan,
        has_v4,
        has_v6,
        tracked,
    )
}

/// Returns the setting for IPv4 forwarding on a macvlan interface.
pub fn macvlan_forwarding(device: &str, is_enabled: bool) -> Sysctl {
    let reason = if is_enabled {
        "other hosts' replies to containers and VPN clients arrive on the macvlan interface"
    } else {
        "while the nftables rules are flushed, the host must not forward packets that were flooded \
         to all hosts"
    };

    // The kernel only checks the setting of the ingress interface.
    Sysctl {
        path: path(V4, device, "forwarding"),
        ..single(device, "forwarding", is_enabled.into(), reason)
    }
}

/// Returns the setting for each interface of a host whose only global IPv6 addresses are VIPs.
pub fn no_vip_as_source(device: &str) -> Sysctl {
    let reason = "the host's own connections must not come from a VIP, because other hosts would \
                  get the replies";
    Sysctl {
        optional: true,
        ..single(device, "use_oif_addrs_only", 1, reason)
    }
}

/// Returns the setting for another NIC in the subnet of an IPv4 VIP.
pub fn no_arp_for_vips(device: &str) -> Sysctl {
    let reason =
        "while the nftables rules are flushed, a second NIC must not answer ARP requests for a VIP";
    Sysctl {
        optional: true,
        ..combined(V4, device, "arp_ignore", 1, &[1, 2, 8], reason)
    }
}

/// Returns the settings for hosts that DNAT to real servers. `devices` are the interfaces facing
/// clients and servers.
pub fn forwarding<'a>(
    devices: impl IntoIterator<Item = &'a str>,
    has_v4: bool,
    has_v6: bool,
) -> Vec<Sysctl> {
    let mut table = Vec::new();
    for device in devices {
        if has_v4 {
            table.push(Sysctl {
                // The kernel only checks the setting of the ingress interface.
                combined_with: None,
                ..combined(
                    V4,
                    device,
                    "forwarding",
                    1,
                    &[1],
                    "the host forwards packets between clients and real servers",
                )
            });
        }

        if has_v6 {
            table.push(Sysctl {
                // Before Linux 6.17 there is only a global setting. It also changes how the host
                // handles router advertisements, so it is left to the operator.
                optional: true,
                ..single(
                    device,
                    "force_forwarding",
                    1,
                    "the host forwards IPv6 packets between clients and real servers without \
                     becoming a router",
                )
            });
        }
    }
    table
}

const V4: &str = "ipv4";
const V6: &str = "ipv6";

fn path(family: &str, device: &str, name: &str) -> String {
    format!("net/{family}/conf/{device}/{name}")
}

fn conntrack(name: &str, value: u32, accepted: &'static [u32], reason: &'static str) -> Sysctl {
    Sysctl {
        path: format!("net/netfilter/nf_conntrack_{name}"),
        value,
        accepted,
        or_more: value > 1,
        combined_with: None,
        // The setting only exists once the rules have loaded conntrack.
        optional: true,
        reason,
    }
}

/// Builds a setting whose effective value is the maximum of itself and the `all` setting. For
/// booleans the kernel uses OR, which is equivalent.
fn combined(
    family: &str,
    device: &str,
    name: &str,
    value: u32,
    accepted: &'static [u32],
    reason: &'static str,
) -> Sysctl {
    Sysctl {
        path: path(family, device, name),
        value,
        accepted,
        or_more: false,
        combined_with: Some(path(family, "all", name)),
        optional: false,
        reason,
    }
}

/// Builds an IPv6 setting that is independent of `all` and must have exactly this value.
fn single(device: &str, name: &str, value: u32, reason: &'static str) -> Sysctl {
    Sysctl {
        path: path(V6, device, name),
        value,
        accepted: if value == 0 { &[0] } else { &[1] },
        or_more: false,
        combined_with: None,
        optional: false,
        reason,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find(table: &[Sysctl], path: &str) -> Sysctl {
        table
            .iter()
            .find(|s| s.path == path)
            .unwrap_or_else(|| panic!("no {path}"))
            .clone()
    }

    #[test]
    fn values_are_acceptable_and_paths_are_unique() {
        for (v4, v6, tracked) in [
            (true, true, true),
            (true, false, false),
            (false, true, true),
        ] {
            let table = for_interfaces("eth0.7", "onemac0", v4, v6, tracked);
            for (n, setting) in table.iter().enumerate() {
                assert!(setting.is_met(setting.value, Some(0)), "{setting:?}");
                assert!(!setting.reason.contains("  "), "{setting:?}");
                assert!(
                    table[n + 1..].iter().all(|s| s.path != setting.path),
                    "{setting:?} twice"
                );
            }
        }
    }

    #[test]
    fn accepts_stricter_values_and_rejects_laxer_ones() {
        let table = for_interfaces("eth0", "onemac0", true, true, false);
        let ignore = find(&table, "net/ipv4/conf/eth0/arp_ignore");
        assert!(ignore.is_met(2, None) && ignore.is_met(8, None) && ignore.is_met(0, Some(1)));
        assert!(!ignore.is_met(0, Some(0)));
        assert!(
            !ignore.is_met(1, Some(3)),
            "3 for all devices answers for every device's addresses"
        );
        let filter = find(&table, "net/ipv4/conf/onemac0/rp_filter");
        let tracked = for_interfaces("eth0", "onemac0", true, true, true);
        let half_closed = find(
            &tracked,
            "net/netfilter/nf_conntrack_tcp_timeout_close_wait",
        );
        assert!(half_closed.is_met(3600, None) && !half_closed.is_met(60, None));
        assert!(
            filter.is_met(2, Some(1)) && !filter.is_met(0, Some(1)) && !filter.is_met(1, Some(0))
        );
    }

    #[test]
    fn disables_ipv6_without_ipv6_vip() {
        let table = for_interfaces("eth0", "onemac0", true, false, false);
        let v6: Vec<&str> = table
            .iter()
            .map(|s| s.path.as_str())
            .filter(|p| p.starts_with("net/ipv6"))
            .collect();
        assert_eq!(v6, ["net/ipv6/conf/onemac0/disable_ipv6"]);
    }

    #[test]
    fn leaves_service_interface_alone_without_ipv4_vip() {
        let table = for_interfaces("eth0", "onemac0", false, true, false);
        assert!(
            table.iter().all(|s| !s.path.contains("/eth0/")),
            "{table:#?}"
        );
        find(&table, "net/ipv4/conf/onemac0/arp_ignore");
    }
}
