//! Detects internal interfaces, which lead to this host's own containers, virtual machines and VPN
//! peers. A client behind one cannot reach any other cluster host, so it may use the VIPs
//! regardless of its slice.
//!
//! The ruleset drops packets from every interface except the service interface. This module adds
//! and removes exceptions for internal interfaces. An interface of uncertain type stays blocked,
//! because otherwise this host could respond to packets from a second NIC without holding the slice
//! or a lease.

mod next_hops;
pub mod tunnels;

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
use rtnetlink::{Handle, MulticastGroup, new_multicast_connection};

use tokio::sync::watch;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_decisions::delivery::return_path::Connectivity;
use onemac_decisions::delivery::version_of;
use onemac_rules::MAX_INTERNAL_INTERFACES;

use self::next_hops::{NextHop, RouteKind};
use super::link::Interface;
use super::lister::Lister;
use crate::config::instance::names;
use crate::kernel::Kernel;
use crate::kernel::monitors::return_path::{ReturnPath, Routing};
use crate::kernel::monitors::reverse_path::{self, AsymmetricRoute, ReversePath};
use crate::kernel::routing::routes;
use crate::kernel::rtnl::{self, attribute};
use crate::kernel::service_addresses::own_metric;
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

/// Delay before retrying a failed scan.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The interfaces and addresses that an internal interface must not be connected to.
#[derive(Clone, Debug)]
pub struct ExternalNetwork {
    /// Index and name of the service interface.
    pub service: u32,
    pub name: String,
    /// The VIPs and the floating addresses.
    pub client_addresses: Vec<IpAddr>,
    /// Addresses of the cluster's hosts.
    pub hosts: Vec<IpAddr>,
}

#[derive(Clone, Debug, Default)]
struct NetworkSnapshot {
    devices: Vec<Interface>,
    /// Networks that are directly connected or behind an IP tunnel, each with its interface index.
    on_link: Vec<(u32, IpNet)>,
    /// The networks of the services' `addresses`, which this host has only while it is active.
    on_link_while_active: Vec<(u32, IpNet)>,
    /// Interfaces that have a default route or, unless they are IP tunnels, a route through a
    /// gateway.
    uplinks: BTreeSet<u32>,
    /// The interfaces for which [`is_ip_tunnel`] holds.
    ip_tunnels: BTreeSet<u32>,
    /// Interfaces used by the default routes, per IP version.
    default: PerVersion<BTreeSet<u32>>,
    /// The source addresses that the default routes name.
    default_sources: Vec<IpAddr>,
    /// Interfaces that have an IPv6 link-local address.
    link_local: BTreeSet<u32>,
    /// The IPv4 addresses, each with its interface.
    own_v4: Vec<(u32, IpAddr)>,
    gateways: BTreeSet<NextHop>,
    /// Interfaces that other instances serve on, and which therefore lead to multiple hosts.
    used_by_other_instances: BTreeSet<u32>,
}

impl NetworkSnapshot {
    /// Queries the kernel for the interface it would use to reply to a remote IPv4 client. Returns
    /// `None` if that is the service interface, or if there is no IPv4 VIP.
    async fn asymmetric_route(
        &self,
        handle: &Handle,
        external: &ExternalNetwork,
    ) -> Option<AsymmetricRoute> {
        if !external.client_addresses.iter().any(IpAddr::is_ipv4) {
            return None;
        }

        let own = self
            .own_v4
            .iter()
            .filter(|(index, _)| *index == external.service)
            .map(|(_, address)| address);
        // The kernel rejects a VIP as the source until the agent has started, so also try the
        // host's own addresses.
        let served = external.client_addresses.iter();
        let sources = served.filter(|address| address.is_ipv4()).chain(own);
        let interfaces =
            reverse_path::interfaces_to_clients(handle, sources.copied().collect()).await;

        let other = self
            .devices
            .iter()
            .find(|device| interfaces.contains(&device.index))?;
        if interfaces.contains(&external.service) {
            return None;
        }

        Some(AsymmetricRoute {
            interface: external.name.clone(),
            reply_interface: other.name.clone(),
        })
    }

    /// Returns the routes available for replies to clients. Returns `None` while the service
    /// interface has no carrier and therefore no routes.
    fn routing(&self, external: &ExternalNetwork) -> Option<Routing> {
        let service = external.service;
        let has_carrier = self
            .devices
            .iter()
            .any(|device| device.index == service && device.carrier);
        if !has_carrier {
            return None;
        }

        let [v4, v6] =
            IpVersion::BOTH.map(|version| next_hops::default_routes(self, service, version));
        let default_routes = PerVersion { v4, v6 };

        let connectivity = PerVersion {
            v4: Connectivity {
                default_route: !self.default.v4.is_empty(),
                router: !default_routes.v4.routers.is_empty(),
                network: self.has_own_network(service, IpVersion::V4),
                can_resolve_neighbours: true,
            },
            v6: Connectivity {
                default_route: !self.default.v6.is_empty(),
                router: !default_routes.v6.routers.is_empty(),
                network: self.has_own_network(service, IpVersion::V6),
                can_resolve_neighbours: self.link_local.contains(&service),
            },
        };

        Some(Routing {
            interface: external.name.clone(),
            client_addresses: external.client_addresses.clone(),
            connectivity,
            needs_floating_address: self.default_route_needs_floating_address(external),
            next_hops: next_hops::select(&self.gateways, external),
            default_routes,
        })
    }

    /// Whether the kernel removes an IPv4 default route together with a floating address that this
    /// host has now, because that is its source or the only way to its gateway.
    fn default_route_needs_floating_address(&self, external: &ExternalNetwork) -> bool {
        let is_ipv4_here =
            |(index, net): &(u32, IpNet)| *index == external.service && net.addr().is_ipv4();
        if !self.on_link_while_active.iter().any(is_ipv4_here) {
            return false;
        }

        let mut sources = self.default_sources.iter();
        let is_source =
            sources.any(|source| source.is_ipv4() && external.client_addresses.contains(source));

        let own_networks = self.on_link.iter().filter(|it| is_ipv4_here(it));
        let leads_to_gateway = self.gateways.iter().any(|hop| {
            hop.route == RouteKind::Default
                && hop.interface == external.service
                && hop.address.is_ipv4()
                && !own_networks
                    .clone()
                    .any(|(_, net)| net.contains(&hop.address))
        });
        is_source || leads_to_gateway
    }

    /// Whether an interface has a network that stays when this host becomes a standby.
    fn has_own_network(&self, interface: u32, version: IpVersion) -> bool {
        let mut networks = self.on_link.iter();
        networks.any(|(index, net)| *index == interface && version_of(&net.addr()) == version)
    }

    /// Returns the list for the network of an address or a route that has this metric.
    fn on_link_list(&mut self, metric: Option<&u32>) -> &mut Vec<(u32, IpNet)> {
        if metric == Some(&own_metric()) {
            &mut self.on_link_while_active
        } else {
            &mut self.on_link
        }
    }

    fn networks_on(&self, interface: u32) -> impl Iterator<Item = &IpNet> {
        self.on_link
            .iter()
            .chain(&self.on_link_while_active)
            .filter(move |(index, _)| *index == interface)
            .map(|(_, network)| network)
    }

    fn guest_networks(&self, external: &ExternalNetwork) -> Vec<IpNet> {
        let interfaces = classify(self, external).into_iter();
        interfaces
            .flat_map(|index| self.networks_on(index))
            .copied()
            .collect()
    }

    fn is_internal(&self, device: &Interface, external: &ExternalNetwork) -> bool {
        let is_candidate = device.index != external.service
            && !self.used_by_other_instances.contains(&device.index)
            && device.master.is_none()
            && self.has_internal_link_type(device)
            && !self.uplinks.contains(&device.index);
        if !is_candidate {
            return false;
        }

        let mut networks = self.networks_on(device.index).peekable();
        networks.peek().is_some() && !networks.any(|network| self.is_external(network, external))
    }

    fn has_internal_link_type(&self, device: &Interface) -> bool {
        match device.kind {
            Some(InfoKind::Veth | InfoKind::Tun) => true,
            // A bridge port that is a NIC or a tunnel leads to other machines.
            Some(InfoKind::Bridge) => self
                .devices
                .iter()
                .filter(|port| port.master == Some(device.index))
                .all(|port| matches!(port.kind, Some(InfoKind::Veth | InfoKind::Tun))),
            _ => is_ip_tunnel(device),
        }
    }

    /// Whether a network overlaps one of the service interface's, or contains a VIP or a host.
    fn is_external(&self, network: &IpNet, external: &ExternalNetwork) -> bool {
        let overlaps = self
            .networks_on(external.service)
            .any(|other| other.contains(network) || network.contains(other));
        let mut cluster_addresses = external.client_addresses.iter().chain(&external.hosts);
        overlaps || cluster_addresses.any(|address| network.contains(address))
    }
}

/// What a single scan of the interfaces and routes has found.
pub struct Scan {
    /// The names of the internal interfaces.
    pub internal: BTreeSet<String>,
    pub asymmetric_route: Option<AsymmetricRoute>,
    pub routing: Option<Routing>,
}

pub async fn scan(external: &ExternalNetwork) -> Result<Scan> {
    let handle = rtnl::connect()?;
    let snapshot = read_snapshot(&handle, &Lister::connect()?).await?;

    Ok(Scan {
        internal: internal_names(&snapshot, external),
        asymmetric_route: snapshot.asymmetric_route(&handle, external).await,
        routing: snapshot.routing(external),
    })
}

/// Returns the routers on the service interface that lead to the clients.
pub async fn routers(external: &ExternalNetwork) -> Result<Vec<IpAddr>> {
    let snapshot = read_snapshot_once().await?;
    Ok(next_hops::select(&snapshot.gateways, external))
}

/// Returns whether this host has a default route on any interface.
pub async fn default_routes() -> Result<PerVersion<bool>> {
    let PerVersion { v4, v6 } = read_snapshot_once().await?.default;
    Ok(PerVersion {
        v4: !v4.is_empty(),
        v6: !v6.is_empty(),
    })
}

/// Spawns a task that keeps the ruleset's list of internal interfaces up to date. It also warns
/// about routes that cause client requests to be dropped.
pub(crate) fn spawn_monitor(kernel: &Kernel, known: BTreeSet<String>) -> Result<()> {
    use MulticastGroup::{Ipv4Ifaddr, Ipv4Route, Ipv4Rule, Ipv6Ifaddr, Ipv6Route, Link};
    let groups = [Link, Ipv4Ifaddr, Ipv6Ifaddr, Ipv4Route, Ipv6Route, Ipv4Rule];
    let (connection, handle, notifications) =
        new_multicast_connection(&groups).map_err(cannot!("subscribe to interface changes"))?;
    tokio::spawn(connection);

    let monitor = Monitor {
        handle,
        lister: Lister::connect()?,
        external: kernel.external.subscribe(),
        known,
        guest_networks: kernel.guest_networks.clone(),
        reverse_path: kernel.reverse_path.clone(),
        return_path: kernel.return_path.clone(),
        warnings: kernel.warnings.clone(),
    };
    let update_rules = kernel.netfilter.internal_interface_updater();
    tokio::spawn(monitor.run(notifications, update_rules));
    Ok(())
}

/// The task that scans the interfaces and routes whenever they change.
struct Monitor {
    handle: Handle,
    lister: Lister,
    external: watch::Receiver<ExternalNetwork>,
    /// The internal interfaces that the ruleset lists.
    known: BTreeSet<String>,
    guest_networks: watch::Sender<Vec<IpNet>>,
    reverse_path: ReversePath,
    return_path: ReturnPath,
    warnings: Warnings,
}

/// What ends the monitor's wait.
enum Wakeup {
    ScanDue,
    SubscriptionEnded,
    Shutdown,
}

impl Monitor {
    /// Rescans the interfaces whenever the network changes. `update_rules` receives the names of
    /// the internal ones, and returns `false` if the netfilter thread has exited.
    ///
    /// Each scan also updates the warnings about the routes to clients. After a failed scan, no
    /// interface counts as internal.
    async fn run(
        mut self,
        mut notifications: impl Stream + Unpin,
        update_rules: impl Fn(BTreeSet<String>) -> bool,
    ) {
        // Start with a scan, to catch changes made before the subscription.
        loop {
            drain_during(&mut notifications, tokio::time::sleep(DEBOUNCE)).await;

            // Scanning does not itself cause notifications, so any that arrive during it trigger
            // another scan.
            let started_at = Instant::now();
            let external = self.external.borrow_and_update().clone();
            let (snapshot, changed_during_scan) = drain_during(
                &mut notifications,
                read_snapshot(&self.handle, &self.lister),
            )
            .await;
            let scan_failed = snapshot.is_err();
            if let Ok(snapshot) = &snapshot {
                self.guest_networks
                    .send_replace(snapshot.guest_networks(&external));
                self.update_route_monitoring(snapshot, &external).await;
            }

            let internal = self.classify_and_warn(snapshot, &external);
            if internal != self.known {
                tracing::debug!("container interfaces on this host: {internal:?}");
                if !update_rules(internal.clone()) {
                    return;
                }
                self.known = internal;
            }

            let pause = MIN_SCAN_DELAY.max(started_at.elapsed() * SCAN_DELAY_FACTOR);
            let ((), changed_during_pause) =
                drain_during(&mut notifications, tokio::time::sleep(pause)).await;
            if changed_during_scan || changed_during_pause {
                continue;
            }

            match self.wait(&mut notifications, scan_failed).await {
                Wakeup::ScanDue => {}
                Wakeup::SubscriptionEnded => {
                    self.warnings.raise(KernelFault::InterfaceMonitorStopped);
                    return;
                }
                Wakeup::Shutdown => return,
            }
        }
    }

    async fn wait(
        &mut self,
        notifications: &mut (impl Stream + Unpin),
        scan_failed: bool,
    ) -> Wakeup {
        tokio::select! {
            notification = notifications.next() => match notification {
                Some(_) => Wakeup::ScanDue,
                None => Wakeup::SubscriptionEnded,
            },
            changed = self.external.changed() => match changed {
                Ok(()) => Wakeup::ScanDue,
                Err(_) => Wakeup::Shutdown,
            },
            // Retry on a timer, because on a quiet host the next notification may be days away.
            () = tokio::time::sleep(RETRY_DELAY), if scan_failed => Wakeup::ScanDue,
        }
    }

    /// Updates the monitors of the reverse path filter and the return path.
    async fn update_route_monitoring(
        &self,
        snapshot: &NetworkSnapshot,
        external: &ExternalNetwork,
    ) {
        let route = snapshot.asymmetric_route(&self.handle, external).await;
        self.reverse_path.set_route(route);
        self.return_path.check(snapshot.routing(external));
    }

    /// Returns the internal interfaces, of which there are none if the scan has failed.
    fn classify_and_warn(
        &self,
        snapshot: Result<NetworkSnapshot>,
        external: &ExternalNetwork,
    ) -> BTreeSet<String> {
        let internal = match snapshot {
            Ok(snapshot) => internal_names(&snapshot, external),
            Err(error) => {
                tracing::warn!(
                    "{error}; containers on this host cannot use the VIPs until the next attempt \
                     succeeds"
                );
                BTreeSet::new()
            }
        };

        let count = internal.len();
        let fault = (count > MAX_INTERNAL_INTERFACES)
            .then_some(KernelFault::TooManyContainerInterfaces { count });
        self.warnings.set(&CONTAINERS_NOT_ROUTED, fault);
        internal
    }
}

/// Awaits `wait` while draining the notification queue, which would otherwise grow without bound.
/// Also returns whether any notifications arrived.
async fn drain_during<T>(
    notifications: &mut (impl Stream + Unpin),
    wait: impl Future<Output = T>,
) -> (T, bool) {
    let mut wait = pin!(wait);
    let mut was_notified = false;
    let mut is_open = true;

    loop {
        let notification = tokio::select! {
            output = &mut wait => return (output, was_notified),
            notification = notifications.next(), if is_open => notification,
        };
        match notification {
            Some(_) => was_notified = true,
            None => is_open = false,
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

fn classify(snapshot: &NetworkSnapshot, external: &ExternalNetwork) -> BTreeSet<u32> {
    snapshot
        .devices
        .iter()
        .filter(|device| snapshot.is_internal(device, external))
        .map(|device| device.index)
        .collect()
}

fn internal_names(snapshot: &NetworkSnapshot, external: &ExternalNetwork) -> BTreeSet<String> {
    let internal = classify(snapshot, external);
    snapshot
        .devices
        .iter()
        .filter(|device| internal.contains(&device.index))
        .map(|device| device.name.clone())
        .collect()
}

async fn read_snapshot_once() -> Result<NetworkSnapshot> {
    read_snapshot(&rtnl::connect()?, &Lister::connect()?).await
}

/// Reads the host's interfaces, addresses and routes from the kernel.
async fn read_snapshot(handle: &Handle, lister: &Lister) -> Result<NetworkSnapshot> {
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
fn record_route(route: &RouteMessage, snapshot: &mut NetworkSnapshot) {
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

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use rtnetlink::RouteMessageBuilder;
    use std::net::Ipv4Addr;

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

    #[test]
    fn default_route_may_depend_on_a_floating_address() {
        let floating: IpNet = "198.51.100.80/24".parse().unwrap();
        let external = ExternalNetwork {
            service: SERVICE,
            name: "eth0".into(),
            client_addresses: vec![floating.addr()],
            hosts: Vec::new(),
        };

        for (gateway, source, is_active, expected) in [
            ("192.0.2.1", None, true, false),
            ("192.0.2.1", Some(floating.addr()), true, true),
            ("198.51.100.1", None, true, true),
            ("198.51.100.1", None, false, false),
        ] {
            let mut facts = facts(None, &[]);
            facts.default_sources.extend(source);
            facts.gateways.insert(NextHop {
                route: RouteKind::Default,
                interface: SERVICE,
                address: gateway.parse().unwrap(),
            });
            if is_active {
                facts.on_link_while_active.push((SERVICE, floating.trunc()));
            }

            let is_needed = facts.default_route_needs_floating_address(&external);
            assert_eq!(is_needed, expected, "{gateway} {source:?} {is_active}");
        }
    }

    fn is_inside(facts: &NetworkSnapshot) -> bool {
        let [a, b, c] = ["192.0.2.53", "2001:db8::53", "10.77.0.12"].map(|a| a.parse().unwrap());
        let (client_addresses, hosts) = (vec![a, b], vec![c]);
        let found = classify(
            facts,
            &ExternalNetwork {
                service: SERVICE,
                name: "eth0".into(),
                client_addresses,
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
            let route = RouteMessageBuilder::<Ipv4Addr>::new_static()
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
