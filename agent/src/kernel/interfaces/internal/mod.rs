//! Detects internal interfaces, which lead to this host's own containers, virtual machines and VPN
//! peers. A client behind one cannot reach any other cluster host, so it may use the VIPs
//! regardless of its slice.
//!
//! The ruleset drops packets from every interface except the service interface. This module adds
//! and removes exceptions for internal interfaces. An interface of uncertain type stays blocked,
//! because otherwise this host could respond to packets from a second NIC without holding the slice
//! or a lease.

mod monitor;
mod next_hops;
mod read;
pub mod tunnels;

use std::collections::BTreeSet;
use std::net::IpAddr;

use ipnet::IpNet;
use netlink_packet_route::link::InfoKind;
use rtnetlink::Handle;

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_decisions::delivery::return_path::Connectivity;
use onemac_decisions::delivery::version_of;

pub(crate) use self::monitor::spawn_monitor;
use self::next_hops::{NextHop, RouteKind};
use self::read::{read_snapshot, read_snapshot_once};
use super::link::Interface;
use super::lister::Lister;
use crate::kernel::monitors::return_path::Routing;
use crate::kernel::monitors::reverse_path::{self, AsymmetricRoute};
use crate::kernel::rtnl;
use crate::kernel::service_addresses::own_metric;
use crate::util::error::Result;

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

#[cfg(test)]
mod tests {
    use super::read::record_route;
    use super::*;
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
