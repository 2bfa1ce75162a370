//! Detects internal interfaces, which lead to this host's own containers, virtual machines and VPN
//! peers. A client behind one cannot reach any other cluster host, so it may use the VIPs
//! regardless of its slice.
//!
//! The ruleset drops packets from every interface except the service interface. This module adds
//! and removes exceptions for internal interfaces. An interface of uncertain type stays blocked,
//! because otherwise this host could respond to packets from a second NIC without holding the slice
//! or a lease.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::pin::pin;
use std::time::{Duration, Instant};

use futures_util::{Stream, StreamExt, TryStreamExt};
use ipnet::IpNet;
use netlink_packet_route::AddressFamily;
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::InfoKind;
use netlink_packet_route::route::{
    RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteType,
};
use rtnetlink::{Handle, MulticastGroup, RouteMessageBuilder, new_multicast_connection};
use std::net::{Ipv4Addr, Ipv6Addr};

use tokio::sync::watch;

use onemac_core::delivery::PerVersion;
use onemac_decisions::delivery::return_path::{Baseline, Connectivity};
use onemac_rules::MAX_INTERNAL_INTERFACES;

use super::link::{self, Interface};
use super::netfilter::Netfilter;
use super::return_path::ReturnPath;
use super::reverse_path::{self, ReturnRoute, ReversePath};
use super::routes;
use super::rtnl::{self, attribute};
use crate::config::instance::names;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::CONTAINERS_NOT_ROUTED;
use crate::observe::warnings::Warnings;
use crate::util::error::Result;

/// How long to wait for more notifications after the first one.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Minimum delay between two scans, as a fixed duration and as a multiple of the last scan's
/// duration. Scans can be slow because some hosts have a million routes.
const MIN_SCAN_DELAY: Duration = Duration::from_millis(100);
const SCAN_DELAY_FACTOR: u32 = 20;

/// Maximum number of routers to monitor.
const NEXT_HOPS_MAX: usize = 4;
/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The interfaces and addresses that an internal interface must not be connected to.
#[derive(Clone, Debug)]
pub struct ExternalNetwork {
    /// Index and name of the service interface.
    pub service: u32,
    pub name: String,
    /// The VIPs.
    pub vips: Vec<IpAddr>,
    /// Addresses of the cluster's hosts.
    pub hosts: Vec<IpAddr>,
}

#[derive(Clone, Debug, Default)]
struct NetworkSnapshot {
    devices: Vec<Interface>,
    /// Networks that are directly connected or behind an IP tunnel, each with its interface index.
    on_link: Vec<(u32, IpNet)>,
    /// Interfaces that have a default route or, unless they are IP tunnels, a route through a
    /// gateway.
    uplinks: BTreeSet<u32>,
    /// The interfaces for which [`is_ip_tunnel`] holds.
    ip_tunnels: BTreeSet<u32>,
    /// Interfaces used by the default routes, per IP version.
    default: PerVersion<BTreeSet<u32>>,
    /// Interfaces that have an IPv6 link-local address.
    link_local: BTreeSet<u32>,
    /// The IPv4 addresses, each with its interface.
    own_v4: Vec<(u32, IpAddr)>,
    /// Gateways, each with the interface that leads to it.
    gateways: BTreeSet<(u32, IpAddr)>,
    /// Interfaces that other instances serve on, and which therefore lead to multiple hosts.
    used_by_other_instances: BTreeSet<u32>,
}

impl NetworkSnapshot {
    /// Queries the kernel for the interface it would use to reply to a remote IPv4 client.
    async fn return_route(
        &self,
        handle: &Handle,
        outside: &ExternalNetwork,
    ) -> Option<ReturnRoute> {
        let own = self
            .own_v4
            .iter()
            .filter(|(index, _)| *index == outside.service)
            .map(|(_, address)| address);
        // The kernel rejects a VIP as the source until the agent has started, so also try the
        // host's own addresses.
        let sources = outside.vips.iter().filter(|vip| vip.is_ipv4()).chain(own);
        let interfaces =
            reverse_path::interfaces_to_clients(handle, sources.copied().collect()).await;
        let other = self
            .devices
            .iter()
            .find(|device| interfaces.contains(&device.index))?;
        let has_routed_clients = self
            .gateways
            .iter()
            .any(|(index, hop)| *index == outside.service && hop.is_ipv4());
        (!interfaces.contains(&outside.service)).then(|| ReturnRoute {
            interface: other.name.clone(),
            has_routed_clients,
        })
    }

    /// Returns up to [`NEXT_HOPS_MAX`] gateways on the service network.
    fn next_hops(&self, outside: &ExternalNetwork) -> Vec<IpAddr> {
        let hops = self
            .gateways
            .iter()
            .filter(|(device, _)| *device == outside.service);
        hops.map(|(_, gateway)| *gateway)
            .take(NEXT_HOPS_MAX)
            .collect()
    }

    /// Returns the routes available for replies to clients. Returns `None` while the service
    /// interface has no carrier and therefore no routes.
    fn return_paths(&self, outside: &ExternalNetwork) -> Option<PerVersion<Connectivity>> {
        self.devices
            .iter()
            .find(|device| device.index == outside.service && device.carrier)?;
        let has_network = |v4: bool| {
            self.on_link
                .iter()
                .any(|(index, net)| *index == outside.service && net.addr().is_ipv4() == v4)
        };
        Some(PerVersion {
            v4: Connectivity {
                default_route: !self.default.v4.is_empty(),
                network: has_network(true),
                can_resolve_neighbours: true,
            },
            v6: Connectivity {
                default_route: !self.default.v6.is_empty(),
                network: has_network(false),
                can_resolve_neighbours: self.link_local.contains(&outside.service),
            },
        })
    }
}

/// Returns the indices of the internal interfaces.
pub async fn detect(outside: &ExternalNetwork) -> Result<BTreeSet<u32>> {
    Ok(classify(&read_snapshot(&rtnl::connect()?).await?, outside))
}

/// Checks the routes once and warns about any that cause client requests to be dropped.
pub async fn check_routes(outside: &ExternalNetwork, warnings: &Warnings) -> Result<()> {
    let handle = rtnl::connect()?;
    let route = read_snapshot(&handle)
        .await?
        .return_route(&handle, outside)
        .await;
    ReversePath::default().update_route(&outside.name, route, warnings);
    Ok(())
}

/// Returns whether this host has a default route on any interface.
pub async fn default_routes() -> Result<PerVersion<bool>> {
    let PerVersion { v4, v6 } = read_snapshot(&rtnl::connect()?).await?.default;
    Ok(PerVersion {
        v4: !v4.is_empty(),
        v6: !v6.is_empty(),
    })
}

/// Spawns a task that keeps the ruleset's list of internal interfaces up to date. It also warns
/// about routes that cause client requests to be dropped.
pub fn spawn_monitor(
    mut outside: watch::Receiver<ExternalNetwork>,
    now: BTreeSet<u32>,
    netfilter: &Netfilter,
    (reverse_path, way_back): (ReversePath, ReturnPath),
    warnings: Warnings,
) -> Result<()> {
    use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Link};
    let groups = [Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route, Ipv4Rule];
    let (connection, handle, mut news) =
        new_multicast_connection(&groups).map_err(cannot!("subscribe to interface changes"))?;
    tokio::spawn(connection);
    let update_rules = netfilter.internal_interface_updater();
    tokio::spawn(async move {
        // Start with a scan, to catch changes made before the subscription.
        let mut known = now;
        let mut baseline = Baseline::new(crate::util::clock::now());
        loop {
            drain_during(&mut news, tokio::time::sleep(DEBOUNCE)).await;
            let began = Instant::now();
            let apart_from = outside.borrow_and_update().clone();
            // Scanning does not itself cause notifications, so any that arrive during it trigger
            // another scan.
            let (read, more) = drain_during(&mut news, read_snapshot(&handle)).await;
            let was_read = read.is_ok();
            let found = match read {
                Ok(facts) => {
                    let route = facts.return_route(&handle, &apart_from).await;
                    reverse_path.update_route(&apart_from.name, route, &warnings);
                    if let Some(ways) = facts.return_paths(&apart_from) {
                        way_back.set_next_hops(facts.next_hops(&apart_from));
                        way_back.check(
                            &mut baseline,
                            ways,
                            &apart_from.name,
                            &apart_from.vips,
                            &warnings,
                        );
                    }
                    classify(&facts, &apart_from)
                }
                Err(error) => {
                    tracing::warn!(
                        "{error}; containers on this host cannot use the VIPs until the next \
                         attempt succeeds"
                    );
                    BTreeSet::new()
                }
            };
            let fault = KernelFault::TooManyContainerInterfaces { count: found.len() };
            warnings.set(
                &CONTAINERS_NOT_ROUTED,
                (found.len() > MAX_INTERNAL_INTERFACES).then_some(fault),
            );
            if found != known {
                tracing::debug!("container interfaces on this host: {found:?}");
                if !update_rules(found.clone()) {
                    return;
                }
                known = found;
            }
            let rest = tokio::time::sleep(MIN_SCAN_DELAY.max(began.elapsed() * SCAN_DELAY_FACTOR));
            let ((), still_more) = drain_during(&mut news, rest).await;
            if more || still_more {
                continue;
            }
            tokio::select! {
                more = news.next() => if more.is_none() {
                    return warnings.raise(KernelFault::InterfaceMonitorStopped);
                },
                changed = outside.changed() => if changed.is_err() { return },
                // Retry on a timer, because on a quiet host the next notification may be days away.
                () = tokio::time::sleep(RETRY_DELAY), if !was_read => {}
            }
        }
    });
    Ok(())
}

/// Awaits `wait` while draining the notification queue, which would otherwise grow without bound.
/// Also returns whether any notifications arrived.
async fn drain_during<T>(
    news: &mut (impl Stream + Unpin),
    wait: impl Future<Output = T>,
) -> (T, bool) {
    let mut wait = pin!(wait);
    let (mut any, mut goes_on) = (false, true);
    loop {
        tokio::select! {
            done = &mut wait => return (done, any),
            more = news.next(), if goes_on => {
                goes_on = more.is_some();
                any |= goes_on;
            }
        }
    }
}

/// Whether an interface is a VPN without Ethernet frames. It delivers each packet to one machine,
/// so a gateway on it means nothing. OpenVPN's default topology routes its clients through one.
fn is_ip_tunnel(device: &Interface) -> bool {
    match &device.kind {
        Some(InfoKind::Tun) => device.mac.is_none(),
        Some(kind) => ["wireguard", "ovpn", "ovpn-dco"].contains(&kind.to_string().as_str()),
        None => false,
    }
}

fn classify(facts: &NetworkSnapshot, outside: &ExternalNetwork) -> BTreeSet<u32> {
    let of = |index: u32| {
        facts
            .on_link
            .iter()
            .filter(move |(i, _)| *i == index)
            .map(|(_, net)| net)
    };
    let service: Vec<&IpNet> = of(outside.service).collect();
    let overlap = |a: &IpNet, b: &IpNet| a.contains(b) || b.contains(a);
    let is_apart = |net: &IpNet| {
        !service.iter().any(|s| overlap(s, net))
            && !outside
                .vips
                .iter()
                .chain(&outside.hosts)
                .any(|a| net.contains(a))
    };
    let leads_nowhere_else = |device: &Interface| match device.kind {
        Some(InfoKind::Veth | InfoKind::Tun) => true,
        // A bridge port that is a NIC or a tunnel leads to other machines.
        Some(InfoKind::Bridge) => facts
            .devices
            .iter()
            .filter(|port| port.master == Some(device.index))
            .all(|port| matches!(port.kind, Some(InfoKind::Veth | InfoKind::Tun))),
        _ => is_ip_tunnel(device),
    };
    facts
        .devices
        .iter()
        .filter(|d| {
            d.index != outside.service
                && !facts.used_by_other_instances.contains(&d.index)
                && d.master.is_none()
        })
        .filter(|d| leads_nowhere_else(d) && !facts.uplinks.contains(&d.index))
        .filter(|d| of(d.index).next().is_some() && of(d.index).all(is_apart))
        .map(|d| d.index)
        .collect()
}

async fn read_snapshot(handle: &Handle) -> Result<NetworkSnapshot> {
    let mut facts = NetworkSnapshot {
        devices: link::list_interfaces(handle).await?,
        ..NetworkSnapshot::default()
    };
    facts.ip_tunnels = facts
        .devices
        .iter()
        .filter(|it| is_ip_tunnel(it))
        .map(|it| it.index)
        .collect();
    let others = facts
        .devices
        .iter()
        .filter(|made| names().belongs_to_other_instance(&made.name));
    facts.used_by_other_instances = others.filter_map(|made| made.macvlan_on).collect();
    let addresses: Vec<AddressMessage> = handle
        .address()
        .get()
        .execute()
        .try_collect()
        .await
        .map_err(cannot!("list the addresses"))?;
    facts.on_link.extend(addresses.iter().filter_map(subnet));
    let own_v4 = |message: &AddressMessage| {
        let address = attribute!(message.attributes, AddressAttribute::Local)
            .filter(|address| address.is_ipv4())?;
        Some((message.header.index, *address))
    };
    facts.own_v4 = addresses.iter().filter_map(own_v4).collect();
    let v4 = RouteMessageBuilder::<Ipv4Addr>::new().build();
    let v6 = RouteMessageBuilder::<Ipv6Addr>::new().build();
    for family in [v4, v6] {
        let mut routes = Box::pin(handle.route().get(family).execute());
        while let Some(route) = routes
            .try_next()
            .await
            .map_err(cannot!("list the routes"))?
        {
            record_route(&route, &mut facts);
        }
    }
    // No client is reachable through link-local addresses alone.
    let is_link_local =
        |net: &IpNet| matches!(net, IpNet::V6(v6) if v6.addr().is_unicast_link_local());
    facts.link_local = facts
        .on_link
        .iter()
        .filter(|(_, net)| is_link_local(net))
        .map(|(index, _)| *index)
        .collect();
    facts
        .on_link
        .retain(|(index, net)| !is_link_local(net) && *net != routes::placeholders(*index));
    Ok(facts)
}

/// Returns the subnet of an address, or of its peer if it has one.
fn subnet(message: &AddressMessage) -> Option<(u32, IpNet)> {
    let address = *attribute!(message.attributes, AddressAttribute::Address)?;
    Some((
        message.header.index,
        IpNet::new(address, message.header.prefix_len).ok()?.trunc(),
    ))
}

fn record_route(route: &RouteMessage, facts: &mut NetworkSnapshot) {
    if route.header.kind != RouteType::Unicast {
        return;
    }
    let gateway =
        |attributes: &[RouteAttribute]| rtnl::ip(attribute!(attributes, RouteAttribute::Gateway)?);
    let hops =
        attribute!(route.attributes, RouteAttribute::MultiPath).map_or(&[][..], Vec::as_slice);
    let oif = attribute!(route.attributes, RouteAttribute::Oif)
        .copied()
        .into_iter();
    let oif: Vec<u32> = oif
        .chain(hops.iter().map(|hop| hop.interface_index))
        .collect();
    let has_gateway = rtnl::has_gateway(&route.attributes)
        || hops.iter().any(|hop| rtnl::has_gateway(&hop.attributes));
    let is_uplink = route.header.destination_prefix_length == 0
        || has_gateway && !oif.iter().all(|index| facts.ip_tunnels.contains(index));
    facts.gateways.extend(
        hops.iter()
            .filter_map(|hop| Some((hop.interface_index, gateway(&hop.attributes)?))),
    );
    facts
        .gateways
        .extend(oif.first().copied().zip(gateway(&route.attributes)));
    // Only the main table counts, because routes in other tables apply to only some packets.
    let stands = !route
        .header
        .flags
        .intersects(RouteFlags::Dead | RouteFlags::Linkdown);
    let is_main = route.header.table == RouteHeader::RT_TABLE_MAIN;
    if route.header.destination_prefix_length == 0 && is_main && stands {
        match route.header.address_family {
            AddressFamily::Inet => facts.default.v4.extend(&oif),
            AddressFamily::Inet6 => facts.default.v6.extend(&oif),
            _ => {}
        }
    }
    if is_uplink {
        facts.uplinks.extend(oif);
    } else if let Some(net) = rtnl::destination(route)
        .and_then(|a| IpNet::new(a, route.header.destination_prefix_length).ok())
    {
        facts
            .on_link
            .extend(oif.into_iter().map(|index| (index, net)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    const SERVICE: u32 = 2;
    const OTHER: u32 = 7;

    fn facts(kind: Option<InfoKind>, subnets: &[&str]) -> NetworkSnapshot {
        let device = |index, name: &str, kind| Interface {
            index,
            name: name.into(),
            kind,
            ..Interface::default()
        };
        let on_link = |index| move |text: &&str| (index, text.parse::<IpNet>().unwrap());
        let mut facts = NetworkSnapshot {
            devices: vec![
                device(SERVICE, "eth0", None),
                device(3, "onemac0", Some(InfoKind::MacVlan)),
                device(OTHER, "other", kind),
            ],
            on_link: ["192.0.2.11/24", "2001:db8::11/64"]
                .iter()
                .map(on_link(SERVICE))
                .collect(),
            uplinks: [SERVICE].into(),
            ..NetworkSnapshot::default()
        };
        facts.on_link.extend(subnets.iter().map(on_link(OTHER)));
        facts
    }

    fn is_inside(facts: &NetworkSnapshot) -> bool {
        let [a, b, c] = ["192.0.2.53", "2001:db8::53", "10.77.0.12"].map(|a| a.parse().unwrap());
        let (vips, hosts) = (vec![a, b], vec![c]);
        let found = classify(
            facts,
            &ExternalNetwork {
                service: SERVICE,
                name: "eth0".into(),
                vips,
                hosts,
            },
        );
        assert!(found.is_subset(&[OTHER].into()), "{found:?}");
        !found.is_empty()
    }

    #[tokio::test]
    async fn notifications_are_drained_while_waiting() {
        let (sender, mut news) = tokio::sync::mpsc::unbounded_channel();
        let mut stream = pin!(futures_util::stream::poll_fn(
            |context| news.poll_recv(context)
        ));
        let moment = || tokio::time::sleep(Duration::from_millis(20));
        assert_eq!(drain_during(&mut stream, moment()).await, ((), false));
        (0..10_000).for_each(|n| sender.send(n).unwrap());
        assert_eq!(drain_during(&mut stream, moment()).await, ((), true));
        // On a busy machine, draining the queue can take several waits.
        while drain_during(&mut stream, moment()).await.1 {}
        assert!(
            stream.next().now_or_never().is_none(),
            "all of it was taken"
        );
        drop(sender);
        assert_eq!(
            drain_during(&mut stream, moment()).await,
            ((), false),
            "nobody is left to tell anything"
        );
    }

    #[test]
    fn container_interfaces_are_internal_but_nics_are_not() {
        use InfoKind::*;
        for kind in [Veth, Tun, Wireguard, Bridge] {
            assert!(
                is_inside(&facts(Some(kind.clone()), &["172.17.0.1/16"])),
                "{kind}"
            );
        }
        assert!(!is_inside(&facts(None, &["172.17.0.1/16"])), "a card");
        for kind in [
            Vlan,
            Bond,
            MacVlan,
            IpVlan,
            Vxlan,
            GreTun,
            Dummy,
            Other("new".into()),
        ] {
            assert!(
                !is_inside(&facts(Some(kind.clone()), &["172.17.0.1/16"])),
                "{kind}"
            );
        }
    }

    #[test]
    fn interface_reaching_other_machines_is_external() {
        let veth = |subnets: &[&str]| facts(Some(InfoKind::Veth), subnets);
        assert!(!is_inside(&veth(&[])), "nobody is there");
        assert!(
            !is_inside(&veth(&["172.17.0.1/16", "192.0.2.128/25"])),
            "the subnet of the service device"
        );
        assert!(!is_inside(&veth(&["192.0.0.0/16"])), "one around it");
        assert!(
            !is_inside(&veth(&["10.77.0.11/24"])),
            "another host of the cluster is there"
        );
        let mut way_out = veth(&["172.17.0.1/16"]);
        way_out.uplinks.insert(OTHER);
        assert!(!is_inside(&way_out), "a gateway is there");
        let mut served = veth(&["172.17.0.1/16"]);
        served.used_by_other_instances.insert(OTHER);
        assert!(!is_inside(&served), "another instance serves there");
        let mut part = veth(&["172.17.0.1/16"]);
        part.devices[2].master = Some(9);
        assert!(!is_inside(&part), "a part of another device");
    }

    #[test]
    fn gateway_does_not_make_an_ip_tunnel_an_uplink() {
        let is_inside_with = |mac, network: &str| {
            let mut facts = facts(Some(InfoKind::Tun), &["10.8.0.2/32"]);
            facts.devices[2].mac = mac;
            facts
                .ip_tunnels
                .extend(is_ip_tunnel(&facts.devices[2]).then_some(OTHER));
            let network: ipnet::Ipv4Net = network.parse().unwrap();
            let route = RouteMessageBuilder::<Ipv4Addr>::new()
                .destination_prefix(network.addr(), network.prefix_len())
                .gateway(Ipv4Addr::new(10, 8, 0, 2))
                .output_interface(OTHER);
            record_route(&route.build(), &mut facts);
            is_inside(&facts)
        };
        assert!(is_inside_with(None, "10.8.0.0/24"));
        assert!(
            !is_inside_with(Some([2; 6].into()), "10.8.0.0/24"),
            "a tap interface"
        );
        for network in ["0.0.0.0/0", "128.0.0.0/1", "10.77.0.0/24"] {
            assert!(
                !is_inside_with(None, network),
                "{network} contains another host"
            );
        }
    }

    #[test]
    fn bridge_is_classified_by_its_ports() {
        let mut bridge = facts(Some(InfoKind::Bridge), &["172.17.0.1/16"]);
        let port = |index, kind| Interface {
            index,
            kind,
            master: Some(OTHER),
            ..Interface::default()
        };
        bridge.devices.push(port(8, Some(InfoKind::Veth)));
        assert!(is_inside(&bridge));
        bridge.devices.push(port(9, None));
        assert!(!is_inside(&bridge));
    }
}
