//! Combines the nodes into one cluster and decides how to handle each VIP.
//!
//! A cluster has a single service interface. A VIP on any other interface moves with the active
//! host if keepalived ties it to a VIP on that interface. Otherwise it is the real servers' gateway
//! on a NAT director, or part of a second cluster.

use std::collections::{HashMap, HashSet};
use std::net::IpAddr;

use onemac_config::{Method, ServiceAddress, address_fault};

use super::election::{self, Candidate};
use super::nodes::{self, Node};
use super::tracking::Kind;
use super::vrrp::{Instance, Vip};
use super::{Options, gateway, link, notify, real_servers, routes};
use crate::assemble::{ServerGateway, Source, service_address};
use crate::given_hosts;
use crate::lvs::VirtualService;
use crate::notes::{ImportErrors, Note};

const SEPARATE_AGENTS: &str = "these VIPs move together with VIPs on another interface. Omit \
                               --interface to keep that. Otherwise, both agents get the group's \
                               checks, links and notify scripts, so a fault moves both. Keep the \
                               `role_hooks` and `routes` in only one config, keep `preempt: true` \
                               so that both choose the same host, and run `onemac switchover` and \
                               `onemac drain` for both";

const FURTHER: &str = "`addresses`: these move with the active host. Unlike under keepalived, \
                       packets that arrive on their interfaces cannot reach the `vips`. See \
                       docs/how-to/several-networks.md";

/// Merges what was read from each node into one source, and decides on the hosts, the service
/// interface, the VIP groups, `router` and `link`.
pub(super) fn combine(mut nodes: Vec<Node>, options: Options<'_>) -> Result<Source, ImportErrors> {
    let (mut source, other_services) = merge_sources(&mut nodes);
    // Each VRRP virtual router is a list of the matching instances of the nodes. The first instance
    // represents it.
    let mut routers = nodes::virtual_routers(&nodes, &mut source.lost);
    let instances: Vec<Instance> = routers
        .iter()
        .map(|router| router[0].instance.clone())
        .collect();

    let layout = Layout::new(&instances, &source, options);
    source.interface.clone_from(&layout.chosen);
    source.directors = nodes::hosts(&nodes, layout.chosen.as_ref());
    let mut vips: Vec<IpAddr> = all_vips(&instances).map(|vip| vip.address).collect();
    vips.extend(source.services.iter().filter_map(|it| it.target.address()));
    given_hosts::apply(options.hosts, &mut source.directors, &vips)?;

    let served_vips: Vec<Vec<IpAddr>> = instances
        .iter()
        .map(|instance| layout.assign_vips(instance, &mut source))
        .collect();
    real_servers::merge(&mut source, other_services);
    layout.restrict_to_chosen_interface(&instances, &mut source)?;

    let mut further = layout.further_addresses_by_unit(&routers, &mut source);
    for (router, addresses) in routers.iter_mut().zip(served_vips) {
        if addresses.is_empty() {
            // The other members of a sync group have the scripts too, and so does the import for
            // another interface.
            let instance = &router[0].instance;
            if instance.group.is_none() && !layout.is_chosen_by_operator {
                notify::report_unused(&instance.scripts, &mut source);
                routes::report_unused(instance.line, &instance.routes, &mut source);
            }
            continue;
        }

        set_service_interfaces(router, &addresses, &mut source);
        let further = further.remove(&failover_unit(&router[0].instance));
        let group =
            election::vip_group(router, addresses, nodes.len(), options.machine, &mut source);
        if let Some(mut group) = group {
            group.further = further.unwrap_or_default();
            source.vip_groups.push(group);
        }
    }

    if layout.is_chosen_by_operator && layout.spans_interfaces && !layout.is_two_sided_router {
        source.lost.push(Note::general(SEPARATE_AGENTS));
    }

    let instances: Vec<&Instance> = routers.iter().map(|router| &router[0].instance).collect();
    gateway::decide(
        &instances,
        layout.spans_interfaces,
        options.router,
        &mut source,
    );
    link::decide(&instances, options.link, &mut source);
    if instances.is_empty() {
        real_servers::report_missing_vrrp(&mut source);
    }
    Ok(source)
}

/// Returns the first node's source with the notes of all nodes, and the virtual servers of each
/// other node.
fn merge_sources(nodes: &mut [Node]) -> (Source, Vec<Vec<VirtualService>>) {
    let mut sources = nodes
        .iter_mut()
        .map(|node| std::mem::take(&mut node.source));
    let mut source = sources.next().unwrap_or_default();

    let mut other_services = Vec::new();
    for other in sources {
        nodes::merge_notes(&mut source.lost, other.lost);
        nodes::merge_notes(&mut source.to_review, other.to_review);
        nodes::merge_notes(&mut source.unknown, other.unknown);
        nodes::merge_notes(&mut source.lost_with_vips, other.lost_with_vips);
        source.startup_delays.extend(other.startup_delays);
        other_services.push(other.services);
    }
    (source, other_services)
}

/// Makes the interface on which each node has these VIPs its service interface.
fn set_service_interfaces(router: &mut [Candidate], addresses: &[IpAddr], source: &mut Source) {
    for Candidate { host, instance } in router {
        let own = instance
            .vips
            .iter()
            .find(|vip| addresses.contains(&vip.address));
        let interface = own.and_then(|vip| vip.interface.clone());

        // onemac always monitors the service interface, so it needs no tracker.
        instance.trackers.retain(|tracker| {
            !matches!(tracker.kind, Kind::Interface) || Some(&tracker.name) != interface.as_ref()
        });
        let director = &mut source.directors[*host];
        if director.interface.is_none() {
            director.interface = interface;
        }
    }
}

/// Identifies what fails over as a whole: an instance's sync group, or else the instance.
fn failover_unit(instance: &Instance) -> usize {
    instance.group.unwrap_or(instance.line)
}

/// The roles of the first node's interfaces.
struct Layout {
    /// The interface that is imported without `--interface`.
    default: Option<String>,
    /// The service interface: the one given with `--interface`, or else `default`.
    chosen: Option<String>,
    is_chosen_by_operator: bool,
    /// With NAT, the interfaces that have virtual servers; the others face the real servers.
    nat_outside: Vec<String>,
    /// Whether VIPs on several interfaces belong together, and there are no virtual servers. That
    /// may be a router or a proxy.
    spans_interfaces: bool,
    /// Whether they are the two sides of a router, according to the operator.
    is_two_sided_router: bool,
    /// The units whose VIPs on other interfaces become a service's `addresses`.
    tied: HashSet<usize>,
}

impl Layout {
    fn new(instances: &[Instance], source: &Source, options: Options<'_>) -> Self {
        let is_router = options.router == Some(true);
        let spans_interfaces =
            source.services.is_empty() && has_related_interfaces(instances, is_router);
        let is_two_sided_router = spans_interfaces && is_router;

        let outside = virtual_server_interfaces(instances, &source.services);
        let default = outside
            .first()
            .cloned()
            .or_else(|| client_interface(instances, is_two_sided_router));

        let mut servers = source.services.iter().flat_map(|service| &service.servers);
        let uses_nat = servers.any(|server| server.method == Method::Nat);

        let mut tied = HashSet::new();
        if options.interface.is_none() && source.services.is_empty() {
            let on_default = instances
                .iter()
                .filter(|instance| instance.vips.iter().any(|vip| vip.interface == default));
            tied.extend(on_default.map(failover_unit));
        }

        Layout {
            tied,
            chosen: options.interface.map(str::to_owned).or(default.clone()),
            default,
            is_chosen_by_operator: options.interface.is_some(),
            nat_outside: if uses_nat { outside } else { Vec::new() },
            spans_interfaces,
            is_two_sided_router,
        }
    }

    /// Records the VIPs of an instance in `source`, and returns those that this cluster serves.
    fn assign_vips(&self, instance: &Instance, source: &mut Source) -> Vec<IpAddr> {
        let mut served = Vec::new();
        for vip in &instance.vips {
            if let Some(interface) = vip.interface.as_ref().or(self.default.as_ref())
                && self
                    .chosen
                    .as_ref()
                    .is_some_and(|chosen| chosen != interface)
            {
                self.assign_to_other_interface(instance, vip, interface.clone(), source);
                continue;
            }

            source.vips.push((vip.line, vip.address));
            if let Some(prefix) = vip.prefix {
                source.prefixes.insert(vip.address, prefix);
            }
            served.push(vip.address);
        }
        served
    }

    /// Handles a VIP that is on the interface `other` rather than on the service interface.
    fn assign_to_other_interface(
        &self,
        instance: &Instance,
        vip: &Vip,
        other: String,
        source: &mut Source,
    ) {
        let Vip { line, address, .. } = *vip;
        let faces_real_servers = !self.nat_outside.is_empty() && !self.nat_outside.contains(&other);
        if faces_real_servers {
            source.gateways.push(ServerGateway {
                line,
                address,
                interface: other,
            });
            return;
        }

        // The operator has excluded this VIP, or it becomes one of a service's `addresses`.
        if self.is_chosen_by_operator || self.tied.contains(&failover_unit(instance)) {
            return;
        }

        if self.is_two_sided_router {
            let what = format_args!(
                "{address} on {other} is skipped, because it is not in a sync group with the \
                 gateway address. To move it with the active host, add it to the service's \
                 `addresses`. Otherwise, replace it with `masquerade` in your NAT rules"
            );
            source.lost.push(Note::new(line, what));
        } else {
            let what = format_args!(
                "{address} is on the interface {other}, but this config is for {}. Import again \
                 with `--interface {other}` to create the config for a second agent, which fails \
                 over independently",
                self.chosen.as_deref().unwrap_or_default()
            );
            source.lost.push(Note::new(line, what));
            source.elsewhere.insert(address);
        }
    }

    fn further_addresses_by_unit(
        &self,
        routers: &[Vec<Candidate>],
        source: &mut Source,
    ) -> HashMap<usize, Vec<ServiceAddress>> {
        let mut further: HashMap<usize, Vec<ServiceAddress>> = HashMap::new();
        for router in routers {
            let failover_unit = failover_unit(&router[0].instance);
            for address in self.further_addresses(router, &mut source.lost) {
                further.entry(failover_unit).or_default().push(address);
            }
        }

        if !further.is_empty() {
            source.to_review_with_vips.push(Note::general(FURTHER));
        }
        further
    }

    /// Returns the VIPs of a virtual router that are on other interfaces, and move with the active
    /// host.
    fn further_addresses(&self, router: &[Candidate], lost: &mut Vec<Note>) -> Vec<ServiceAddress> {
        let first = &router[0].instance;
        if !self.tied.contains(&failover_unit(first)) {
            return Vec::new();
        }

        let mut further = Vec::new();
        for vip in first.vips.iter().filter(|vip| vip.interface != self.chosen) {
            let Vip {
                line,
                address,
                prefix,
                ..
            } = *vip;
            let Some(interface) = vip.interface.clone() else {
                continue;
            };
            if let Some(fault) = address_fault(address) {
                lost.push(Note::new(
                    line,
                    format_args!("the address {address} is skipped: it is {fault}"),
                ));
                continue;
            }

            let mut copies = router[1..]
                .iter()
                .flat_map(|candidate| &candidate.instance.vips)
                .filter(|vip| vip.address == address);
            if let Some(other) = copies.find(|vip| vip.interface.as_ref() != Some(&interface)) {
                let what = format_args!(
                    "another node has {address} on {interface}, and `addresses` needs the same \
                     interface name on all hosts. Rename this node's interface"
                );
                lost.push(Note::new(other.line, what));
            }

            further.push(service_address(address, prefix, &interface));
        }
        further
    }

    /// If `--interface` was given, drops the virtual servers on other interfaces. Those that belong
    /// to no interface, such as firewall mark services, stay with the default interface.
    ///
    /// For any other interface, the config is for an additional agent and gets its own gossip port.
    /// Fails if that interface has no VIP.
    fn restrict_to_chosen_interface(
        &self,
        instances: &[Instance],
        source: &mut Source,
    ) -> Result<(), ImportErrors> {
        if !self.is_chosen_by_operator {
            return Ok(());
        }

        let served_vips: HashSet<IpAddr> =
            source.vips.iter().map(|(_, address)| *address).collect();
        if self.chosen == self.default {
            let elsewhere: HashSet<IpAddr> = all_vips(instances)
                .map(|vip| vip.address)
                .filter(|vip| !served_vips.contains(vip))
                .collect();
            source.services.retain(|service| {
                service
                    .target
                    .address()
                    .is_none_or(|address| !elsewhere.contains(&address))
            });
            return Ok(());
        }

        let Some(vip_index) = all_vips(instances).position(|vip| vip.interface == self.chosen)
        else {
            let chosen = self.chosen.as_deref().unwrap_or_default();
            let what = format_args!(
                "no virtual_ipaddress is on {chosen}. Choose another interface, or omit \
                 --interface"
            );
            return Err(ImportErrors::one(Note::general(what)));
        };

        // Agents on the same host may share a gossip address, so each needs its own port.
        source.port_offset = 1 + vip_index.min(1000) as u16;
        source.services.retain(|service| {
            service
                .target
                .address()
                .is_some_and(|address| served_vips.contains(&address))
        });

        source.to_review.push(Note::general(
            "this config is for an additional agent. Save it as /etc/onemac/NAME.yaml and run \
             `systemctl enable --now onemac@NAME`",
        ));
        Ok(())
    }
}

fn all_vips(instances: &[Instance]) -> impl Iterator<Item = &Vip> {
    instances.iter().flat_map(|instance| &instance.vips)
}

/// Returns the interface of each VIP that has a virtual server.
fn virtual_server_interfaces(instances: &[Instance], services: &[VirtualService]) -> Vec<String> {
    let served: HashSet<IpAddr> = services
        .iter()
        .filter_map(|service| service.target.address())
        .collect();
    all_vips(instances)
        .filter(|vip| served.contains(&vip.address))
        .filter_map(|vip| vip.interface.clone())
        .collect()
}

/// Whether VIPs on several interfaces belong together: in an instance, a sync group or a router.
fn has_related_interfaces(instances: &[Instance], is_router: bool) -> bool {
    let mut interfaces = HashSet::new();
    for Instance { vips, group, .. } in instances {
        let has_several = vips
            .array_windows()
            .any(|[one, next]| one.interface != next.interface);
        if is_router || group.is_some() || has_several {
            interfaces.extend(vips.iter().filter_map(|vip| vip.interface.as_ref()));
        }
    }
    interfaces.len() > 1
}

/// Guesses the interface on which clients arrive if no virtual server shows it.
fn client_interface(instances: &[Instance], is_two_sided_router: bool) -> Option<String> {
    // A router's clients are on the side with the private addresses.
    let private =
        all_vips(instances).find(|vip| matches!(vip.address, IpAddr::V4(v4) if v4.is_private()));
    match private {
        Some(vip) if is_two_sided_router && vip.interface.is_some() => vip.interface.clone(),
        _ => all_vips(instances).find_map(|vip| vip.interface.clone()),
    }
}
