//! Follows the requests of a `nat` director through the forward hook. Health checks do not pass that
//! hook, so nothing else shows that it drops the clients.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use onemac_config::{Backends, ClusterConfig, Method, ServerAddress};
use onemac_rules::PortRange;
use onemac_rules::firewall::{Firewall, Leg, Manager, Outcome, Packet};

use super::drops::MissingRule;
use super::packets::{ClientPath, LOOPBACK_INDEX, TestPacket};
use super::{Interface, is_translated};
use crate::doctor::Site;
use crate::kernel::routing::lookup::lookup_route;
use crate::kernel::rtnl;
use crate::observe::conditions::{DropDetails, FirewallFault, ServerPorts, Traffic};

const NAT_DIRECTOR: ClientPath = ClientPath::Director(Method::Nat);

/// The interface that leads to each real server on another machine.
pub(super) type Routes = BTreeMap<IpAddr, Interface>;

/// Ports of a real server that a chain cuts off from a service's clients.
struct Blocked<'a> {
    request: &'a TestPacket,
    server: ServerPorts,
    chain: String,
    manager: Manager,
}

/// Looks up the routes to the real servers for which this host translates. It leaves out those that
/// have no route, or that are this host itself.
pub(super) async fn routes(site: &Site<'_>) -> Routes {
    let mut addresses = BTreeSet::new();
    for service in &site.config.services {
        if let Some(backends) = &service.backends
            && ClientPath::of(site.config, &service.name, &site.host.name) == NAT_DIRECTOR
        {
            addresses.extend(servers_in_use(backends).map(|(address, _)| address));
        }
    }

    let mut routes = Routes::new();
    if !addresses.is_empty()
        && let Ok(handle) = rtnl::connect()
    {
        for address in addresses {
            if let Some(route) = lookup_route(&handle, address).await
                && route.device != LOOPBACK_INDEX
                && let Ok(name) = nix::net::if_::if_indextoname(route.device)
            {
                routes.insert(address, (route.device, name.to_string_lossy().into_owned()));
            }
        }
    }
    routes
}

/// Returns the address of each real server that gets new clients, and its own port if it has one.
fn servers_in_use(backends: &Backends) -> impl Iterator<Item = (IpAddr, Option<u16>)> {
    let servers = backends.servers.iter();
    servers.filter_map(|server| match server.address {
        ServerAddress::Ip(address) if server.weight > 0 => Some((address, server.port)),
        _ => None,
    })
}

/// Returns one entry for each program whose forward rules are certain to drop requests. The status
/// shows only one entry, so its advice covers all services and servers.
pub(super) fn missing_rules(
    config: &ClusterConfig,
    firewall: &Firewall,
    routes: &Routes,
    requests: &[TestPacket],
) -> Vec<MissingRule> {
    let mut blocked = Vec::new();
    for request in requests {
        if let Some(backends) = translating_backends(config, firewall, request) {
            blocked.extend(blocked_servers(firewall, routes, request, backends));
        }
    }

    let mut rules = Vec::new();
    while let Some(manager) = blocked.first().map(|first| first.manager.clone()) {
        let group = blocked.extract_if(.., |other| other.manager == manager);
        rules.push(describe(&Vec::from_iter(group)));
    }
    rules
}

/// Returns the real servers of a request, if onemac is certain to translate it.
fn translating_backends<'a>(
    config: &'a ClusterConfig,
    firewall: &Firewall,
    request: &TestPacket,
) -> Option<&'a Backends> {
    let Traffic::Requests { service } = &request.traffic else {
        return None;
    };

    // Another program's DNAT rule may come first, and an untracked packet stays on this host.
    let is_ours = request.path == NAT_DIRECTOR
        && !is_translated(firewall, &request.packet)
        && firewall.notrack_rule(&request.packet).is_none();
    config
        .service(service)?
        .backends
        .as_ref()
        .filter(|_| is_ours)
}

fn blocked_servers<'a>(
    firewall: &Firewall,
    routes: &Routes,
    request: &'a TestPacket,
    backends: &Backends,
) -> Vec<Blocked<'a>> {
    let mut blocked = Vec::new();
    for (address, own_port) in servers_in_use(backends) {
        let is_same_family = address.is_ipv4() == request.packet.to.is_ipv4();
        let Some(output) = routes.get(&address).filter(|_| is_same_family) else {
            continue;
        };

        let ports = own_port.map_or(request.ports, PortRange::from);
        let packet = Packet {
            leg: Leg::Forwarded {
                output: output.clone(),
            },
            to: address,
            port: ports.first,
            ..request.packet.clone()
        };
        if let Outcome::Dropped { by } = firewall.evaluate(&packet) {
            blocked.push(Blocked {
                request,
                server: ServerPorts {
                    address,
                    protocol: packet.protocol,
                    ports,
                },
                manager: firewall.manager(&by, &packet),
                chain: by,
            });
        }
    }
    blocked
}

/// `group` must not be empty.
fn describe(group: &[Blocked<'_>]) -> MissingRule {
    // One description for each service keeps the finding short.
    let services = group.chunk_by(|a, b| a.request.traffic == b.request.traffic);
    let packets = services.filter_map(|blocked| fault(blocked).dropped_packets());

    MissingRule {
        fault: fault(group),
        why: format!(
            "no rule in chain `{}` lets these packets through",
            group[0].chain
        ),
        packets: packets.collect(),
    }
}

/// Returns a fault that names the first entry, and advises on all of them.
fn fault(group: &[Blocked<'_>]) -> FirewallFault {
    let Blocked {
        request,
        server,
        manager,
        ..
    } = &group[0];
    FirewallFault::Drops {
        traffic: request.traffic.clone(),
        protocol: server.protocol.name().into(),
        to: (server.address, server.ports.first),
        interface: request.packet.interface.1.clone(),
        tracked: true,
        details: DropDetails {
            last_port: (server.ports.count() > 1).then_some(server.ports.last),
            blocked_servers: merged(group.iter().map(|blocked| blocked.server).collect()).into(),
            manager: Some(manager.clone()),
            ..DropDetails::default()
        },
    }
}

/// Joins each server's ranges that overlap or touch.
fn merged(servers: BTreeSet<ServerPorts>) -> Vec<ServerPorts> {
    let mut merged: Vec<ServerPorts> = Vec::new();
    for next in servers {
        match merged.last_mut() {
            Some(previous)
                if previous.differs_only_in_ports(&next)
                    && next.ports.first <= previous.ports.last.saturating_add(1) =>
            {
                previous.ports.last = previous.ports.last.max(next.ports.last);
            }
            _ => merged.push(next),
        }
    }
    merged
}
