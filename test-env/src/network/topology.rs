//! Lab network topology: the address of each machine, and the commands that build the network.
//!
//! ```text
//!   h1 … hN   neighbour      LAN 192.0.2.0/24, 2001:db8:0:1::/64, switched by a Linux bridge
//!    │    │       │
//!   ─┴────┴───┬───┴─
//!           router
//!             │              203.0.113.0/24, 2001:db8:0:2::/64
//!         (far router)       only with a low-MTU link, which is 198.51.100.0/24, 2001:db8:0:3::/64
//!             │
//!          clients           own all of 198.18.0.0/22 and 2001:db8:100::/64
//! ```
//!
//! If the plan requests it, a second bridge connects the hosts' second NICs (10.77.0.0/24 and
//! 2001:db8:77::/64). That network either carries only gossip, or also connects real servers behind
//! the hosts.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use anyhow::{Context, Result};

use crate::network::netns::Netns;
use crate::wait::{PATIENCE, poll_until};

/// Fixed addresses. Labs are isolated from each other, so they all use the same ones.
pub mod addr {
    use std::net::{Ipv4Addr, Ipv6Addr};

    /// The IPv4 VIP.
    pub const VIP4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 53);
    /// The IPv6 VIP.
    pub const VIP6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 0x53);
    /// The cluster MAC address that `mac: auto` derives from [`VIP4`] in unicast link mode.
    pub const CLUSTER_MAC: &str = "02:bf:c0:00:02:35";
    /// The link modes in which the cluster MAC is a multicast address.
    pub const MULTICAST_MODES: [&str; 2] = ["multicast", "igmp"];
    /// Returns the cluster MAC address for the given link mode.
    #[must_use]
    pub fn cluster_mac(link: &str) -> &'static str {
        match link {
            "multicast" => "03:bf:c0:00:02:35",
            "igmp" => "01:00:5e:7f:02:35",
            _ => CLUSTER_MAC,
        }
    }
    /// The router's IPv4 address on the LAN.
    pub const ROUTER4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);
    /// The router's IPv6 address on the LAN.
    pub const ROUTER6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 1);
    /// IPv4 address of the neighbour, a machine on the LAN that is not a cluster member.
    pub const NEIGHBOUR4: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 200);
    /// IPv6 address of the neighbour, a machine on the LAN that is not a cluster member.
    pub const NEIGHBOUR6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 0, 0x200);
    /// MAC address of the neighbour machine.
    pub const NEIGHBOUR_MAC: &str = "02:00:00:00:00:c8";
    /// The router's MAC address on the LAN.
    pub const ROUTER_MAC: &str = "02:00:00:00:00:01";
}

/// Maximum number of hosts on the LAN. Host addresses lie between the router's and the neighbour's,
/// skipping the VIP.
pub(crate) const HOSTS_MAX: u8 = 188;

/// Returns the IPv4 LAN address of host `number` (1 to [`HOSTS_MAX`]). Host 1 is 192.0.2.11, and
/// the VIP is skipped.
pub(crate) fn host_v4(number: u8) -> Ipv4Addr {
    let [a, b, c, shared] = addr::VIP4.octets();
    let plain = 10 + number;
    Ipv4Addr::new(a, b, c, plain + u8::from(plain >= shared))
}

/// Returns the IPv6 LAN address of host `number` (1-based). Host 1 is 2001:db8:0:1::11, and the VIP
/// is skipped.
pub(crate) fn host_v6(number: u8) -> Ipv6Addr {
    let [a, b, c, d, .., shared] = addr::VIP6.segments();
    let plain = 0x10 + u16::from(number);
    Ipv6Addr::new(a, b, c, d, 0, 0, 0, plain + u16::from(plain >= shared))
}

/// Returns the address of host `number` (1-based) on the dedicated gossip network.
pub(crate) fn gossip_v4(number: u8) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 0, 10 + number)
}

/// Returns the MAC address of a host's NIC.
pub(crate) fn host_mac(number: u8) -> String {
    format!("02:00:00:00:01:{number:02x}")
}

/// Returns the first `count` IPv4 client addresses, up to 1,022.
#[must_use]
pub fn client_v4(count: u16) -> Vec<IpAddr> {
    let first = u32::from(Ipv4Addr::new(198, 18, 0, 1));
    (0..u32::from(count.min(1022)))
        .map(|n| IpAddr::V4(Ipv4Addr::from(first + n)))
        .collect()
}

/// Returns the first `count` IPv6 client addresses.
#[must_use]
pub fn client_v6(count: u16) -> Vec<IpAddr> {
    (1..=count)
        .map(|n| IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0x100, 0, 0, 0, 0, n)))
        .collect()
}

/// Number of additional addresses that the neighbour machine has in each address family.
const NEIGHBOURS: u8 = 50;

/// Returns up to 50 IPv4 LAN addresses of the neighbour machine, starting at 192.0.2.201.
#[must_use]
pub fn neighbour_v4(count: u8) -> Vec<Ipv4Addr> {
    (1..=count.min(NEIGHBOURS))
        .map(|n| Ipv4Addr::new(192, 0, 2, 200 + n))
        .collect()
}

/// Returns up to 50 IPv6 LAN addresses of the neighbour machine.
#[must_use]
pub fn neighbour_v6(count: u8) -> Vec<Ipv6Addr> {
    (1..=count.min(NEIGHBOURS))
        .map(|n| Ipv6Addr::new(0x2001, 0xdb8, 0, 1, 0, 0, 1, u16::from(n)))
        .collect()
}

/// Sysctls for machines that are not cluster hosts. They make addresses usable immediately, avoid
/// background traffic, and disable rate limiting of the ICMP errors that tests wait for.
const SUPPORT_NODE_SYSCTLS: &[(&str, &str)] = &[
    ("net.ipv6.conf.all.accept_dad", "0"),
    ("net.ipv6.conf.default.accept_dad", "0"),
    ("net.ipv6.conf.default.accept_ra", "0"),
    ("net.ipv4.conf.all.rp_filter", "0"),
    ("net.ipv4.conf.default.rp_filter", "0"),
    ("net.ipv4.icmp_ratelimit", "0"),
    ("net.ipv6.icmp.ratelimit", "0"),
    // Only root sends pings, and no other group exists in an unprivileged user namespace.
    ("net.ipv4.ping_group_range", "0 0"),
];

const FORWARDING: &[(&str, &str)] = &[
    ("net.ipv4.ip_forward", "1"),
    ("net.ipv6.conf.all.forwarding", "1"),
];

/// Sysctls for a cluster host, matching Debian 12: loose reverse-path filtering and no forwarding.
/// Duplicate address detection is disabled, because it would prevent the host from resolving its
/// router for the first second after boot.
const HOST: &[(&str, &str)] = &[
    ("net.ipv4.conf.all.rp_filter", "2"),
    ("net.ipv4.conf.default.rp_filter", "2"),
    ("net.ipv4.ip_forward", "0"),
    ("net.ipv6.conf.default.accept_ra", "0"),
    ("net.ipv6.conf.default.accept_dad", "0"),
];

/// Sysctls that restore the usual defaults for interfaces that are added later.
const HOST_LATE_SYSCTLS: &[(&str, &str)] = &[("net.ipv6.conf.default.accept_dad", "1")];

/// The machines that are not cluster hosts.
#[derive(Debug)]
pub(crate) struct SupportNodes {
    pub switch: Netns,
    pub router: Netns,
    pub far_router: Option<Netns>,
    pub clients: Netns,
    pub neighbour: Netns,
}

/// Creates the switch, the routers, the clients and the neighbour.
pub(crate) fn build(prefix: &str, narrow_mtu: Option<u16>) -> Result<SupportNodes> {
    let switch = Netns::create(&format!("{prefix}switch"))?;
    // Disable IP on the bridge itself, so that the segment carries only the machines' frames.
    switch.sysctl(&[("net.ipv6.conf.default.disable_ipv6", "1")])?;
    switch.ip(
        "link add br0 type bridge\nlink set br0 up\nlink add br1 type bridge\nlink set br1 up",
    )?;
    disable_bridge_netfilter(&switch)?;

    let router = create_support_node(prefix, "router")?;
    router.sysctl(FORWARDING)?;
    plug(&switch, "router", &router, addr::ROUTER_MAC, None)?;
    router.ip("addr add 192.0.2.1/24 dev eth0\naddr add 2001:db8:0:1::1/64 dev eth0 nodad")?;

    let neighbour = create_support_node(prefix, "lan")?;
    plug(&switch, "lan", &neighbour, addr::NEIGHBOUR_MAC, None)?;
    neighbour.ip(
        "addr add 192.0.2.200/24 dev eth0\naddr add 2001:db8:0:1::200/64 dev eth0 nodad\n\
                  route add default via 192.0.2.1\nroute add default via 2001:db8:0:1::1",
    )?;
    let more = neighbour_v4(NEIGHBOURS)
        .into_iter()
        .map(|address| format!("addr add {address}/24 dev eth0\n"));
    let more6 = neighbour_v6(NEIGHBOURS)
        .into_iter()
        .map(|address| format!("addr add {address}/64 dev eth0 nodad\n"));
    neighbour.ip(&more.chain(more6).collect::<String>())?;

    let clients = create_support_node(prefix, "client")?;
    clients.sysctl(&[("net.ipv6.ip_nonlocal_bind", "1")])?;
    // Local routes give the client machine every address in these ranges without configuring each
    // one.
    clients.ip("route add local 198.18.0.0/22 dev lo\nroute add local 2001:db8:100::/64 dev lo")?;

    let far_router = match narrow_mtu {
        None => {
            join(&router, &clients, None, "203.0.113", "2001:db8:0:2")?;
            None
        }
        Some(mtu) => {
            let far = create_support_node(prefix, "far")?;
            far.sysctl(FORWARDING)?;
            join(&router, &far, None, "203.0.113", "2001:db8:0:2")?;
            join(&far, &clients, Some(mtu), "198.51.100", "2001:db8:0:3")?;
            router.ip("route add 198.51.100.0/24 via 203.0.113.2\nroute add \
                            2001:db8:0:3::/64 via 2001:db8:0:2::2")?;
            Some(far)
        }
    };
    Ok(SupportNodes {
        switch,
        router,
        far_router,
        clients,
        neighbour,
    })
}

/// Stops br_netfilter, if it is loaded, from passing bridged frames to the IP firewall hooks. A
/// real switch has no such hooks, and they account for a quarter of the cost of a flooded packet.
fn disable_bridge_netfilter(switch: &Netns) -> Result<()> {
    switch.within(|| {
        for family in ["arp", "ip", "ip6"] {
            let path = format!("/proc/sys/net/bridge/bridge-nf-call-{family}tables");
            if fs::exists(&path)? {
                fs::write(&path, "0").with_context(|| format!("could not write 0 to {path}"))?;
            }
        }
        Ok(())
    })
}

fn create_support_node(prefix: &str, role: &str) -> Result<Netns> {
    let netns = Netns::create(&format!("{prefix}{role}"))?;
    netns.sysctl(SUPPORT_NODE_SYSCTLS)?;
    Ok(netns)
}

/// Creates host `number` and connects it to the switch. Called at startup and whenever the host is
/// powered on again.
pub(crate) fn build_host(
    switch: &Netns,
    name: &str,
    number: u8,
    gossip_network: bool,
) -> Result<Netns> {
    let netns = Netns::create(name)?;
    netns.sysctl(HOST)?;
    plug_host(switch, &netns, number, None)?;
    if gossip_network {
        let port = gossip_port(number);
        switch.ip(&format!(
            "link add {port} type veth peer name eth1 netns {name}\nlink set {port} master br1 up"
        ))?;
        let v4 = gossip_v4(number);
        netns.ip(&format!(
            "link set eth1 up\naddr add {v4}/24 dev eth1\naddr add 2001:db8:77::{number}/64 dev \
             eth1 nodad"
        ))?;
    }
    netns.sysctl(HOST_LATE_SYSCTLS)?;

    let nics = if gossip_network { 2 } else { 1 };
    wait_for_ipv6(&netns, nics)?;
    Ok(netns)
}

/// Waits until each of a host's NICs has local routes for its link-local and its global address.
///
/// The kernel adds those from work queues, even without duplicate address detection. On a busy
/// machine, they could otherwise appear after a test has recorded the host's initial state.
fn wait_for_ipv6(netns: &Netns, nics: usize) -> Result<()> {
    poll_until(PATIENCE, || {
        let routes = netns.ip("route show table all type local")?;
        let count = |prefix| routes.matches(prefix).count();
        Ok(count("local fe80:") == nics && count("local 2001:db8:") == nics)
    })
    .context("a new host's IPv6 addresses did not become usable")?;
    Ok(())
}

/// Connects the NIC of host `number` and configures the host's addresses and routes.
pub(crate) fn plug_host(
    switch: &Netns,
    netns: &Netns,
    number: u8,
    index: Option<u32>,
) -> Result<()> {
    plug(switch, &port(number), netns, &host_mac(number), index)?;
    let (v4, v6) = (host_v4(number), host_v6(number));
    netns.ip(&format!(
        "addr add {v4}/24 dev eth0\naddr add {v6}/64 dev eth0 nodad"
    ))?;
    add_default_routes(netns, "eth0")?;
    enlarge_neighbour_queue(netns, "eth0")
}

/// Adds a host's default routes, which are lost whenever its interface goes down.
pub(crate) fn add_default_routes(netns: &Netns, device: &str) -> Result<()> {
    let (v4, v6) = (addr::ROUTER4, addr::ROUTER6);
    netns
        .ip(&format!(
            "route replace default via {v4} dev {device}\nroute replace default via {v6} dev \
             {device}"
        ))
        .map(drop)
}

/// Returns the name of the switch port for host `number`.
pub(crate) fn port(number: u8) -> String {
    format!("h{number}")
}

/// Returns the name of the switch port for host `number` on the dedicated gossip network.
pub(crate) fn gossip_port(number: u8) -> String {
    format!("g{number}")
}

fn plug(switch: &Netns, port: &str, machine: &Netns, mac: &str, index: Option<u32>) -> Result<()> {
    // The kernel accepts an index for one end of a veth pair only if the other end is also given an
    // unused index.
    let ends = index.map(|index| {
        (
            format!("index {}", 10_000 + index),
            format!("index {index}"),
        )
    });
    let (near, far) = ends.unwrap_or_default();
    switch.ip(&format!(
        "link add {port} {near} type veth peer name eth0 address {mac} {far} netns {machine}\n\
         link set {port} master br0 up",
        machine = machine.name()
    ))?;
    machine.ip("link set eth0 up").map(drop)
}

/// Connects an additional machine to the LAN through its eth0.
pub(crate) fn plug_machine(switch: &Netns, machine: &Netns, port: &str, mac: &str) -> Result<()> {
    machine.sysctl(SUPPORT_NODE_SYSCTLS)?;
    plug(switch, port, machine, mac, None)
}

/// Enlarges the queue for packets that are waiting for next-hop resolution, so that it holds many
/// hundreds. The default holds about two hundred small packets.
///
/// Do not use this on the router's LAN interface. The router floods all queued packets at once, and
/// all copies must fit into one CPU's backlog of 1,000 packets (net.core.netdev_max_backlog), which
/// is a machine-wide setting that the lab does not control.
fn enlarge_neighbour_queue(netns: &Netns, device: &str) -> Result<()> {
    ["ipv4", "ipv6"].iter().try_for_each(|family| {
        netns.sysctl(&[(
            &format!("net.{family}.neigh.{device}.unres_qlen_bytes"),
            "4194304",
        )])
    })
}

/// Connects eth1 of `near` (address .1) to eth0 of `far` (address .2) and adds routes. The near end
/// routes the client ranges over the link, and the far end uses it as its default route.
fn join(near: &Netns, far: &Netns, mtu: Option<u16>, v4: &str, v6: &str) -> Result<()> {
    let mtu = mtu.map(|mtu| format!(" mtu {mtu}")).unwrap_or_default();
    near.ip(&format!(
        "link add eth1 type veth peer name eth0 netns {far}\nlink set eth1 up{mtu}\n\
         addr add {v4}.1/24 dev eth1\naddr add {v6}::1/64 dev eth1 nodad\n\
         route add 198.18.0.0/22 via {v4}.2",
        far = far.name()
    ))?;
    enlarge_neighbour_queue(near, "eth1")?;
    enlarge_neighbour_queue(far, "eth0")?;
    // A low-MTU link simulates a bottleneck further along the path. A real client would not know
    // that MTU, so this one advertises the normal Ethernet MSS.
    let [size4, size6] = if mtu.is_empty() {
        ["", ""]
    } else {
        [" advmss 1460", " advmss 1440"]
    };
    far.ip(&format!(
        "link set eth0 up{mtu}\naddr add {v4}.2/24 dev eth0\naddr add {v6}::2/64 dev eth0 nodad\n\
         route add default via {v4}.1{size4}\nroute add default via {v6}::1{size6}"
    ))?;
    // The kernel rejects a route over this link until the far end is up.
    near.ip(&format!("route add 2001:db8:100::/64 via {v6}::2"))
        .map(drop)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn lab_addresses_are_unique() {
        let hosts = 1..=HOSTS_MAX;
        let v4: Vec<Ipv4Addr> = hosts
            .clone()
            .map(host_v4)
            .chain([addr::VIP4, addr::ROUTER4, addr::NEIGHBOUR4])
            .chain(neighbour_v4(NEIGHBOURS))
            .collect();
        let v6: Vec<Ipv6Addr> = hosts
            .map(host_v6)
            .chain([addr::VIP6, addr::ROUTER6, addr::NEIGHBOUR6])
            .chain(neighbour_v6(NEIGHBOURS))
            .collect();
        assert_eq!(v4.iter().collect::<BTreeSet<_>>().len(), v4.len(), "{v4:?}");
        assert_eq!(v6.iter().collect::<BTreeSet<_>>().len(), v6.len(), "{v6:?}");
        assert_eq!(host_v4(1), Ipv4Addr::new(192, 0, 2, 11));
        assert_eq!(host_v4(43), Ipv4Addr::new(192, 0, 2, 54));
        assert!(host_v4(HOSTS_MAX) < addr::NEIGHBOUR4);
    }
}
