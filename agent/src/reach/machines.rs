//! Machines outside the cluster on its service wire: next hops of routes, and neighbours. Pure.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use onemac_core::node::Node;
use onemac_definition::{Definition, ServerAddress};

/// Maximum number of machines to query.
pub const MACHINES_MAX: usize = 8;

/// The kernel's tables as text.
#[derive(Debug, Default)]
pub struct Tables {
    /// `/proc/net/route`.
    pub routes4: String,
    /// `/proc/net/ipv6_route`.
    pub routes6: String,
    /// `/proc/net/arp`.
    pub neighbours4: String,
}

/// Machines that belong to the cluster: its hosts and real servers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Members {
    pub addresses: BTreeSet<IpAddr>,
    /// MAC addresses of the service devices, where hosts may have other IP addresses than for gossip.
    pub macs: BTreeSet<[u8; 6]>,
}

impl Members {
    /// The members that the definition names, with the MAC addresses from the hosts' reports.
    pub fn of(definition: &Definition, node: &Node) -> Self {
        let backends = definition.services.iter().filter_map(|service| service.backends.as_ref());
        let servers =
            backends.flat_map(|backends| &backends.servers).filter_map(|server| match server.address {
                ServerAddress::Ip(address) => Some(address),
                ServerAddress::Local => None,
            });
        let hosts = definition.hosts.iter().map(|host| host.gossip.ip());
        Members {
            addresses: hosts.chain(servers).chain(definition.vips.iter().copied()).collect(),
            macs: definition.hosts.iter().filter_map(|host| node.mac_of(&host.name)).collect(),
        }
    }

    /// Whether a machine is a member, by its address or by the MAC address that the kernel knows for it.
    pub(super) fn has(&self, machine: IpAddr, tables: &Tables) -> bool {
        let mut neighbours = tables.neighbours4.lines().filter_map(Neighbour::read);
        self.addresses.contains(&machine)
            || neighbours.any(|it| machine == it.address && self.macs.contains(&it.mac))
    }
}

/// The machines that can be queried on this device, next hops first.
pub fn candidates(tables: &Tables, device: &str, members: &Members) -> Vec<IpAddr> {
    let mut found = Vec::new();
    let next_hops = tables.routes4.lines().filter_map(|line| next_hop4(line, device)).map(IpAddr::from);
    let next_hops6 = tables.routes6.lines().filter_map(|line| next_hop6(line, device)).map(IpAddr::from);
    // Clients of the shared addresses are neighbours on the device that has these addresses.
    let devices = [device, &crate::instance::names().shared];
    let is_other = |it: &Neighbour<'_>| devices.contains(&it.device) && !members.macs.contains(&it.mac);
    let neighbours = tables
        .neighbours4
        .lines()
        .filter_map(Neighbour::read)
        .filter(is_other)
        .map(|it| IpAddr::from(it.address));
    for machine in next_hops.chain(next_hops6).chain(neighbours) {
        if !machine.is_unspecified() && !members.addresses.contains(&machine) && !found.contains(&machine) {
            found.push(machine);
        }
    }
    found.truncate(MACHINES_MAX);
    found
}

/// The next hop in a line of `/proc/net/route`: `device destination gateway flags …`, addresses in hex in native byte order.
fn next_hop4(line: &str, device: &str) -> Option<Ipv4Addr> {
    let mut fields = line.split_whitespace();
    let gateway = (fields.next()? == device).then(|| fields.nth(1))??;
    Some(Ipv4Addr::from(u32::from_str_radix(gateway, 16).ok()?.to_ne_bytes()))
}

/// The next hop in a line of `/proc/net/ipv6_route`:
/// `destination length source length next-hop metric references uses flags device`.
fn next_hop6(line: &str, device: &str) -> Option<Ipv6Addr> {
    let fields: Vec<&str> = line.split_whitespace().collect();
    let next_hop = (*fields.get(9)? == device).then(|| fields.get(4))??;
    Some(Ipv6Addr::from(u128::from_str_radix(next_hop, 16).ok()?))
}

/// A neighbour whose MAC address is known.
struct Neighbour<'a> {
    address: Ipv4Addr,
    mac: [u8; 6],
    device: &'a str,
}

impl<'a> Neighbour<'a> {
    /// Reads a line of `/proc/net/arp`: `address type flags MAC mask device`; flag 2: the MAC address is known.
    fn read(line: &'a str) -> Option<Self> {
        let [address, _, flags, mac, _, device] = line.split_whitespace().collect::<Vec<_>>()[..] else {
            return None;
        };
        let flags = u32::from_str_radix(flags.strip_prefix("0x")?, 16).ok()?;
        let mac: Vec<u8> = mac.split(':').filter_map(|byte| u8::from_str_radix(byte, 16).ok()).collect();
        (flags & 2 != 0).then_some(Neighbour {
            address: address.parse().ok()?,
            mac: mac.try_into().ok()?,
            device,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn next_hops_and_neighbours_of_the_device_are_found_and_hosts_are_not() {
        let tables = Tables {
            routes4: "Iface\tDestination\tGateway \tFlags\tRefCnt\tUse\tMetric\tMask\t\tMTU\tWindow\tIRTT\n\
                      eth0\t00000000\t0100000A\t0003\t0\t0\t0\t00000000\t0\t0\t0\n\
                      eth1\t0000640A\t0200000A\t0003\t0\t0\t0\t0000FFFF\t0\t0\t0\n\
                      eth0\t0000000A\t00000000\t0001\t0\t0\t0\t00FFFFFF\t0\t0\t0\n"
                .into(),
            routes6: "00000000000000000000000000000000 00 00000000000000000000000000000000 00 \
                      fe800000000000000000000000000001 00000400 00000001 00000000 00000003     eth0\n"
                .into(),
            neighbours4: "IP address       HW type     Flags       HW address            Mask     Device\n\
                          10.0.0.7         0x1         0x2         02:00:00:00:00:07     *        onemac0\n\
                          10.0.0.8         0x1         0x0         00:00:00:00:00:00     *        eth0\n\
                          10.0.0.9         0x1         0x2         02:00:00:00:00:09     *        eth0\n\
                          10.0.0.6         0x1         0x2         02:00:00:00:00:06     *        eth0\n\
                          10.0.0.1         0x1         0x2         02:00:00:00:00:01     *        eth0\n"
                .into(),
        };
        let addresses = |all: &[&str]| all.iter().map(|a| a.parse().unwrap()).collect::<Vec<IpAddr>>();
        let members = Members {
            addresses: addresses(&["10.0.0.9"]).into_iter().collect(),
            macs: [[2, 0, 0, 0, 0, 6]].into(),
        };
        assert_eq!(candidates(&tables, "eth0", &members), addresses(&["10.0.0.1", "fe80::1", "10.0.0.7"]));
        // A client of the shared addresses, whichever device has these.
        assert_eq!(candidates(&tables, "eth2", &members), addresses(&["10.0.0.7"]));
    }

    #[test]
    fn a_machine_is_a_member_by_its_address_or_by_its_mac() {
        let neighbours4 =
            "10.0.0.2 0x1 0x2 02:00:00:00:00:02 * eth0\n10.0.0.3 0x1 0x2 02:00:00:00:00:03 * eth0\n";
        let tables = Tables { neighbours4: neighbours4.into(), ..Tables::default() };
        let members = Members { addresses: [[10, 0, 0, 1].into()].into(), macs: [[2, 0, 0, 0, 0, 2]].into() };
        assert_eq!([1, 2, 3].map(|n| members.has([10, 0, 0, n].into(), &tables)), [true, true, false]);
    }
}
