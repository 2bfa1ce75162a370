//! Finds targets for reachability probes: routers and neighbours that are not part of the cluster.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use onemac_config::{ClusterConfig, ServerAddress};
use onemac_core::node::Node;
use onemac_core::time::Time;
use parking_lot::Mutex;

/// Interval at which the kernel's ARP table is read while neighbours are needed.
const REFRESH: Duration = Duration::from_secs(1);
/// Maximum number of neighbours to probe.
const NEIGHBOURS_MAX: usize = 8;

/// An entry of the kernel's ARP table.
type Entry = (Ipv4Addr, [u8; 6]);

/// The neighbours on the service interface.
#[derive(Default)]
pub(super) struct Neighbours {
    entries: Arc<Mutex<Vec<Entry>>>,
    /// The entries outside the cluster, as of the last time that there were any.
    outside: Vec<Entry>,
    next_refresh: Time,
}

impl Neighbours {
    /// Rereads the ARP table if a refresh is due. This runs on another thread because the table may be large.
    pub(super) fn refresh(&mut self, now: Time, interface: &str) {
        if now < self.next_refresh {
            return;
        }
        self.next_refresh = now + REFRESH;
        let (entries, interface) = (Arc::clone(&self.entries), interface.to_owned());
        tokio::task::spawn_blocking(move || {
            let table = std::fs::read_to_string("/proc/net/arp").unwrap_or_default();
            // On-link clients of the VIPs appear as neighbours of the VIP interface.
            *entries.lock() = parse(&table, [&interface, &crate::config::instance::names().vip_interface]);
        });
    }

    /// Returns the neighbours that are not part of the cluster.
    ///
    /// The kernel forgets its neighbours when their replies stop arriving, which is when they are needed most. The last known
    /// ones are therefore kept until there are others.
    pub(super) fn non_members(
        &mut self,
        config: &ClusterConfig,
        is_host: impl Fn([u8; 6]) -> bool,
    ) -> Vec<IpAddr> {
        let is_outside = |(address, mac): &Entry| !is_host(*mac) && !is_member(config, (*address).into());
        let current: Vec<Entry> =
            self.entries.lock().iter().copied().filter(is_outside).take(NEIGHBOURS_MAX).collect();
        if current.is_empty() {
            self.outside.retain(is_outside);
        } else {
            self.outside = current;
        }
        self.outside.iter().map(|(address, _)| IpAddr::from(*address)).collect()
    }
}

/// Whether a MAC address belongs to another host of the cluster.
pub(super) fn is_host(config: &ClusterConfig, node: &Node, mac: [u8; 6]) -> bool {
    config.hosts.iter().any(|host| node.peer_mac(&host.name) == Some(mac))
}

/// Returns whether an address belongs to a host or a real server, or is a VIP. Such a machine may fail together with a
/// host, or sit behind the same broken link, so its replies say nothing about the path to the clients.
fn is_member(config: &ClusterConfig, address: IpAddr) -> bool {
    let backends = config.services.iter().filter_map(|service| service.backends.as_ref());
    let mut servers = backends.flat_map(|backends| &backends.servers);
    config.vips.contains(&address)
        || config.hosts.iter().any(|host| host.gossip.ip() == address)
        || servers.any(|server| server.address == ServerAddress::Ip(address))
}

/// Returns whether an address is in the subnet of an IPv4 VIP that has a prefix length.
pub(super) fn is_in_vip_subnet(config: &ClusterConfig, address: IpAddr) -> bool {
    let mut subnets = config.vip_prefixes.iter().flat_map(|(vip, length)| ipnet::IpNet::new(*vip, *length));
    address.is_ipv4() && subnets.any(|subnet| subnet.contains(&address))
}

/// Returns the next hops that are not part of the cluster, without duplicates.
pub(super) fn routers(config: &ClusterConfig, mut next_hops: Vec<IpAddr>) -> Vec<IpAddr> {
    next_hops.retain(|address| !is_member(config, *address));
    next_hops.sort_unstable();
    next_hops.dedup();
    next_hops
}

/// Returns the resolved entries of `/proc/net/arp` on these interfaces. Its columns are `address type flags MAC mask device`.
fn parse(table: &str, interfaces: [&str; 2]) -> Vec<Entry> {
    const RESOLVED: u32 = 2;
    let entry = |line: &str| {
        let [address, _, flags, mac, _, device] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let flags = u32::from_str_radix(flags.strip_prefix("0x")?, 16).ok()?;
        let mac: Vec<u8> = mac.split(':').filter_map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
        let entry = (address.parse().ok()?, mac.try_into().ok()?);
        (flags & RESOLVED != 0 && interfaces.contains(&device)).then_some(entry)
    };
    table.lines().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_resolved_entries_on_our_interfaces_are_neighbours() {
        let table = "IP address       HW type     Flags       HW address            Mask     Device\n\
                     10.0.0.7         0x1         0x2         02:00:00:00:00:07     *        onemac0\n\
                     10.0.0.8         0x1         0x0         00:00:00:00:00:00     *        eth0\n\
                     10.0.0.9         0x1         0x2         02:00:00:00:00:09     *        eth0\n\
                     172.17.0.2       0x1         0x2         02:00:00:00:00:06     *        docker0\n";
        let entry = |n: u8| (Ipv4Addr::new(10, 0, 0, n), [2, 0, 0, 0, 0, n]);
        assert_eq!(parse(table, ["eth0", "onemac0"]), [entry(7), entry(9)]);
    }

    fn config() -> ClusterConfig {
        let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53],
            hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }] }";
        onemac_config::parse("", text).unwrap()
    }

    #[test]
    fn last_neighbours_are_kept_when_the_kernel_forgets_them() {
        let mut neighbours = Neighbours::default();
        // Address 11 belongs to the cluster.
        for (in_table, probed) in [(7, 7), (11, 7), (8, 8)] {
            *neighbours.entries.lock() = vec![(Ipv4Addr::new(192, 0, 2, in_table), [2; 6])];
            assert_eq!(neighbours.non_members(&config(), |_| false), [IpAddr::from([192, 0, 2, probed])]);
        }
    }

    #[test]
    fn next_hops_inside_the_cluster_are_not_probed() {
        let config = config();
        let hops = [1, 11, 53, 1].map(|n| IpAddr::from([192, 0, 2, n]));
        assert_eq!(routers(&config, hops.to_vec()), hops[..1]);
    }
}
