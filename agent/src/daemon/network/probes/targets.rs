//! Selects the targets of the reachability probes, which must not be part of the cluster.

use std::net::IpAddr;

use onemac_config::{ClusterConfig, ServerAddress};
use onemac_core::node::Node;

/// Whether a MAC address belongs to another host of the cluster.
pub(super) fn is_host(config: &ClusterConfig, node: &Node, mac: [u8; 6]) -> bool {
    config
        .hosts
        .iter()
        .any(|host| node.peer_mac(&host.name) == Some(mac))
}

/// Returns whether an address belongs to a host or a real server, or is a VIP. Such a machine may
/// fail together with a host, or sit behind the same broken link, so its replies say nothing about
/// the path to the clients.
pub(super) fn is_member(config: &ClusterConfig, address: IpAddr) -> bool {
    let backends = config
        .services
        .iter()
        .filter_map(|service| service.backends.as_ref());
    let mut servers = backends.flat_map(|backends| &backends.servers);

    config.is_client_address(address)
        || config.hosts.iter().any(|host| host.gossip.ip() == address)
        || servers.any(|server| server.address == ServerAddress::Ip(address))
}

/// Returns whether an address is in the subnet of an IPv4 client address that has a prefix length.
pub(super) fn is_in_vip_subnet(config: &ClusterConfig, address: IpAddr) -> bool {
    let vips = config.vip_prefixes.iter().map(|(vip, it)| (*vip, *it));
    let floating = config.floating_addresses();
    let floating = floating.map(|(_, entry)| (entry.address, entry.prefix_length));

    let mut subnets = vips
        .chain(floating)
        .flat_map(|(vip, length)| ipnet::IpNet::new(vip, length));
    address.is_ipv4() && subnets.any(|subnet| subnet.contains(&address))
}

/// Returns the next hops that are not part of the cluster, without duplicates.
pub(super) fn routers(config: &ClusterConfig, mut next_hops: Vec<IpAddr>) -> Vec<IpAddr> {
    next_hops.retain(|address| !is_member(config, *address));
    next_hops.sort_unstable();
    next_hops.dedup();
    next_hops
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> ClusterConfig {
        let text = "{ cluster: c, secret_file: s, vips: [192.0.2.53],
            hosts: [{ name: a, gossip: '192.0.2.11:7946', interface: eth0 }] }";
        onemac_config::parse("", text).unwrap()
    }

    #[test]
    fn next_hops_inside_the_cluster_are_not_probed() {
        let config = config();
        let hops = [1, 11, 53, 1].map(|n| IpAddr::from([192, 0, 2, n]));
        assert_eq!(routers(&config, hops.to_vec()), hops[..1]);
    }
}
