//! Reads a snapshot of the interfaces, addresses and routes from the kernel.

use std::net::IpAddr;

use futures_util::TryStreamExt;
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType,
};
use rtnetlink::Handle;

use super::next_hops::{NextHop, RouteKind};
use super::{NetworkSnapshot, is_ip_tunnel};
use crate::config::instance::names;
use crate::kernel::interfaces::lister::Lister;
use crate::kernel::routing::routes;
use crate::kernel::rtnl::{self, attribute};
use crate::util::error::Result;

pub(super) async fn read_snapshot_once() -> Result<NetworkSnapshot> {
    read_snapshot(&rtnl::connect()?, &Lister::connect()?).await
}

/// Reads the host's interfaces, addresses and routes from the kernel.
pub(super) async fn read_snapshot(handle: &Handle, lister: &Lister) -> Result<NetworkSnapshot> {
    let mut snapshot = NetworkSnapshot {
        devices: lister.interfaces().await?,
        ..NetworkSnapshot::default()
    };
    for device in &snapshot.devices {
        if is_ip_tunnel(device) {
            snapshot.ip_tunnels.insert(device.index);
        }
        if names().belongs_to_other_instance(&device.name) {
            snapshot.used_by_other_instances.extend(device.macvlan_on);
        }
    }

    let addresses = lister.addresses().await?;
    for message in &addresses {
        let metric = attribute!(message.attributes, AddressAttribute::RoutePriority);
        snapshot.on_link_list(metric).extend(subnet(message));
    }
    snapshot.own_v4 = addresses.iter().filter_map(local_ipv4_address).collect();

    for family in [AddressFamily::Inet, AddressFamily::Inet6] {
        let request = handle.route().dump().match_family(family);
        let mut routes = Box::pin(rtnl::decodable(request.execute()));
        while let Some(route) = routes
            .try_next()
            .await
            .map_err(cannot!("list the routes"))?
        {
            record_route(&route, &mut snapshot);
        }
    }

    for (index, network) in &snapshot.on_link {
        if is_link_local(network) {
            snapshot.link_local.insert(*index);
        }
    }

    // No client is reachable through link-local addresses alone, or the agent's placeholder route.
    snapshot
        .on_link
        .retain(|(index, net)| !is_link_local(net) && *net != routes::placeholders(*index));
    Ok(snapshot)
}

fn is_link_local(network: &IpNet) -> bool {
    matches!(network, IpNet::V6(v6) if v6.addr().is_unicast_link_local())
}

fn local_ipv4_address(message: &AddressMessage) -> Option<(u32, IpAddr)> {
    let address = *attribute!(message.attributes, AddressAttribute::Local)?;
    address.is_ipv4().then_some((message.header.index, address))
}

/// Returns the subnet of an address, or of its peer if it has one.
fn subnet(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let address = *attribute!(message.attributes, AddressAttribute::Address)?;
    let network = IpNet::new(address, message.header.prefix_len).ok()?;
    Some((message.header.index, network.trunc()))
}

/// Adds a unicast route's gateways to the snapshot, and records either its interfaces as uplinks or
/// its destination as on-link. The interfaces of a usable default route also go into
/// `snapshot.default`. `snapshot.ip_tunnels` must already be complete.
pub(super) fn record_route(route: &RouteMessage, snapshot: &mut NetworkSnapshot) {
    if route.header.kind != RouteType::Unicast {
        return;
    }

    let hops =
        attribute!(route.attributes, RouteAttribute::MultiPath).map_or(&[][..], Vec::as_slice);
    let mut interfaces: Vec<u32> = Vec::new();
    interfaces.extend(attribute!(route.attributes, RouteAttribute::Oif));
    interfaces.extend(hops.iter().map(|hop| hop.interface_index));

    for hop in hops {
        if let Some(gateway) = rtnl::hop_gateway(hop) {
            snapshot.gateways.insert(NextHop {
                route: RouteKind::of(&route.header),
                interface: hop.interface_index,
                address: gateway,
            });
        }
    }
    if let Some(&interface) = interfaces.first()
        && let Some(gateway) = rtnl::gateway(&route.attributes)
    {
        snapshot.gateways.insert(NextHop {
            route: RouteKind::of(&route.header),
            interface,
            address: gateway,
        });
    }

    if is_usable_default_route(&route.header) {
        let source = attribute!(route.attributes, RouteAttribute::PrefSource);
        snapshot.default_sources.extend(source.and_then(rtnl::ip));

        match route.header.address_family {
            AddressFamily::Inet => snapshot.default.v4.extend(&interfaces),
            AddressFamily::Inet6 => snapshot.default.v6.extend(&interfaces),
            _ => {}
        }
    }

    let prefix_length = route.header.destination_prefix_length;
    let has_gateway =
        rtnl::has_gateway(&route.attributes) || hops.iter().any(rtnl::hop_has_gateway);
    let is_tunnelled = interfaces
        .iter()
        .all(|index| snapshot.ip_tunnels.contains(index));
    // A network behind an IP tunnel, such as a VPN's, counts as on-link even with a gateway.
    if prefix_length == 0 || (has_gateway && !is_tunnelled) {
        snapshot.uplinks.extend(interfaces);
    } else if let Some(destination) = rtnl::destination(route)
        && let Ok(network) = IpNet::new(destination, prefix_length)
    {
        let metric = attribute!(route.attributes, RouteAttribute::Priority);
        for index in interfaces {
            snapshot.on_link_list(metric).push((index, network));
        }
    }
}

fn is_usable_default_route(header: &RouteHeader) -> bool {
    // Only the main table counts, because routes in other tables apply to only some packets.
    let is_main = header.table == RouteHeader::RT_TABLE_MAIN;
    let is_down = header
        .flags
        .intersects(RouteFlags::Dead | RouteFlags::LinkDown);
    header.destination_prefix_length == 0 && is_main && !is_down
}
