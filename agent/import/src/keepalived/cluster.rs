//! Combines the nodes into one cluster and decides how to handle each VIP.
//!
//! A cluster has a single service interface. A VIP on any other interface moves with the active
//! host if keepalived ties it to a VIP on that interface. Otherwise it is the real servers' gateway
//! on a NAT director, or part of a second cluster.

use std::collections::HashSet;
use std::net::IpAddr;

use onemac_config::{Method, ServiceAddress, address_fault};

use super::election::{self, Candidate};
use super::nodes::{self, Node};
use super::tracking::Kind;
use super::vrrp::{Instance, Vip};
use super::{Options, gateway, link, notify, real_servers};
use crate::assemble::{Source, VipGroup};
use crate::lvs::Target;
use crate::notes::{ImportErrors, Note};

const SEPARATE_AGENTS: &str = "these VIPs move together with VIPs on another interface. Omit --interface to keep that. \
     Otherwise, both agents get the group's checks, links and notify scripts, so a fault moves \
     both. Keep the `role_hooks` in only one config, keep `preempt: true` so that both choose the \
     same host, and run `onemac switchover` and `onemac drain` for both";

const FURTHER: &str = "`addresses`: these move with the active host. Unlike under keepalived, \
                       packets that arrive on their interfaces cannot reach the `vips`. See \
                       docs/how-to/several-networks.md";

pub(super) fn combine(mut nodes: Vec<Node>, options: Options<'_>) -> Result<Source, ImportErrors> {
    let mut sources = nodes
        .iter_mut()
        .map(|node| std::mem::take(&mut node.source));
    let mut source = sources.next().unwrap_or_default();
    let mut other_services = Vec::new();
    for other in sources {
        nodes::merge_notes(&mut source.lost, other.lost);
        nodes::merge_notes(&mut source.to_fill_in, other.to_fill_in);
        nodes::merge_notes(&mut source.unknown, other.unknown);
        other_services.push(other.services);
    }
    let mut routers = nodes::virtual_routers(&nodes, &mut source.lost);
    let instances: Vec<Instance> = routers
        .iter()
        .map(|router| router[0].instance.clone())
        .collect();
    let layout = Layout::new(&instances, &source, options);
    source.interface.clone_from(&layout.chosen);
    source.directors = nodes::hosts(&nodes, layout.chosen.as_ref());
    let addresses: Vec<Vec<IpAddr>> = instances
        .iter()
        .map(|it| layout.place(it, &mut source))
        .collect();
    real_servers::merge(&mut source, other_services);
    layout.restrict(&instances, &mut source)?;
    let mut further: Vec<(usize, ServiceAddress)> = Vec::new();
    for router in &routers {
        let unit = unit(&router[0].instance);
        further.extend(
            layout
                .further_addresses(router, &mut source.lost)
                .into_iter()
                .map(|it| (unit, it)),
        );
    }
    if !further.is_empty() {
        source.to_fill_in.push(Note::general(FURTHER));
    }
    for (router, addresses) in routers.iter_mut().zip(addresses) {
        if addresses.is_empty() {
            // The other members of a sync group have the scripts too, and so does the import for
            // another interface.
            if router[0].instance.group.is_none() && !layout.is_explicit {
                notify::report_unused(&router[0].instance.scripts, &mut source);
            }
            continue;
        }
        for Candidate { host, instance } in router.iter_mut() {
            let own = instance
                .vips
                .iter()
                .find(|vip| addresses.contains(&vip.address));
            let interface = own.and_then(|vip| vip.interface.clone());
            // onemac always monitors the service interface, so it needs no tracker.
            instance.trackers.retain(|it| {
                !matches!(it.kind, Kind::Interface) || Some(&it.name) != interface.as_ref()
            });
            source.directors[*host].interface = interface;
        }
        let holding =
            election::vip_group(router, addresses, nodes.len(), options.machine, &mut source);
        let own = further.extract_if(.., |(of, _)| *of == unit(&router[0].instance));
        let further = own.map(|(_, address)| address).collect();
        source
            .vip_groups
            .extend(holding.map(|holding| VipGroup { further, ..holding }));
    }
    if layout.is_explicit && layout.spans_interfaces && !layout.has_two_sides {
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

/// Identifies what fails over as a whole: an instance's sync group, or else the instance.
fn unit(instance: &Instance) -> usize {
    instance.group.unwrap_or(instance.line)
}

/// The roles of the first node's interfaces.
struct Layout {
    /// The interface that is imported without `--interface`.
    default: Option<String>,
    chosen: Option<String>,
    is_explicit: bool,
    /// With NAT, the interfaces that have virtual servers; the others face the real servers.
    nat_outside: Vec<String>,
    /// Whether VIPs on several interfaces belong together, and there are no virtual servers. That
    /// may be a router or a proxy.
    spans_interfaces: bool,
    /// Whether they are the two sides of a router, according to the operator.
    has_two_sides: bool,
    /// The units whose VIPs on other interfaces become a service's `addresses`.
    tied: HashSet<usize>,
}

impl Layout {
    fn new(instances: &[Instance], source: &Source, options: Options<'_>) -> Self {
        let vips = || instances.iter().flat_map(|instance| &instance.vips);
        let served: HashSet<IpAddr> = source
            .services
            .iter()
            .filter_map(|it| address(it.target))
            .collect();
        let outside = vips().filter(|vip| served.contains(&vip.address));
        let outside: Vec<String> = outside.filter_map(|vip| vip.interface.clone()).collect();
        let has_dev = |it: &Instance| {
            it.vips
                .windows(2)
                .any(|pair| pair[0].interface != pair[1].interface)
        };
        let grouped = instances
            .iter()
            .filter(|it| it.group.is_some() || has_dev(it) || options.router == Some(true));
        let sides: HashSet<&String> = grouped
            .flat_map(|it| &it.vips)
            .filter_map(|vip| vip.interface.as_ref())
            .collect();
        let spans_interfaces = source.services.is_empty() && sides.len() > 1;
        let has_two_sides = spans_interfaces && options.router == Some(true);
        // A router's clients are on the side with the private addresses.
        let inside = vips()
            .find(|vip| has_two_sides && matches!(vip.address, IpAddr::V4(v4) if v4.is_private()));
        let default = (outside.first().cloned())
            .or_else(|| inside?.interface.clone())
            .or_else(|| vips().find_map(|vip| vip.interface.clone()));
        let uses_nat = source
            .services
            .iter()
            .flat_map(|it| &it.servers)
            .any(|it| it.method == Method::Nat);
        let can_tie = options.interface.is_none() && source.services.is_empty();
        let tied = instances
            .iter()
            .filter(|it| can_tie && it.vips.iter().any(|vip| vip.interface == default));
        Layout {
            tied: tied.map(unit).collect(),
            chosen: options.interface.map(str::to_owned).or(default.clone()),
            default,
            is_explicit: options.interface.is_some(),
            nat_outside: if uses_nat { outside } else { Vec::new() },
            spans_interfaces,
            has_two_sides,
        }
    }

    /// Records the VIPs of an instance in `source`, and returns those that this cluster serves.
    fn place(&self, instance: &Instance, source: &mut Source) -> Vec<IpAddr> {
        let mut served = Vec::new();
        for Vip {
            line,
            address,
            prefix,
            interface,
        } in instance.vips.iter().cloned()
        {
            let other = interface
                .or(self.default.clone())
                .filter(|it| self.chosen.as_ref().is_some_and(|own| own != it));
            match other {
                None => {
                    source.vips.push((line, address));
                    source
                        .prefixes
                        .extend(prefix.map(|prefix| (address, prefix)));
                    served.push(address);
                }
                Some(other)
                    if !self.nat_outside.is_empty() && !self.nat_outside.contains(&other) =>
                {
                    source.gateways.push((line, address, other));
                }
                Some(_) if self.is_explicit || self.tied.contains(&unit(instance)) => {}
                Some(other) if self.has_two_sides => {
                    let what = format_args!(
                        "{address} on {other} is skipped, because it is not in a sync group with \
                         the gateway address. To move it with the active host, add it to the \
                         service's `addresses`. Otherwise, replace it with `masquerade` in your \
                         NAT rules"
                    );
                    source.lost.push(Note::new(line, what));
                }
                Some(other) => {
                    let what = format_args!(
                        "{address} is on the interface {other}, but this config is for {}. Import \
                         again with `--interface {other}` to create the config for a second \
                         agent, which fails over independently",
                        self.chosen.as_deref().unwrap_or_default()
                    );
                    source.lost.push(Note::new(line, what));
                    source.elsewhere.insert(address);
                }
            }
        }
        served
    }

    /// Returns the VIPs of a virtual router that are on other interfaces, and move with the active
    /// host.
    fn further_addresses(&self, router: &[Candidate], lost: &mut Vec<Note>) -> Vec<ServiceAddress> {
        let (first, mut further) = (&router[0].instance, Vec::new());
        for Vip {
            line,
            address,
            prefix,
            interface,
        } in first.vips.iter().cloned()
        {
            let is_further = self.tied.contains(&unit(first)) && interface != self.chosen;
            let Some(interface) = interface.filter(|_| is_further) else {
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
                .flat_map(|it| &it.instance.vips)
                .filter(|it| it.address == address);
            if let Some(other) = copies.find(|it| it.interface.as_ref() != Some(&interface)) {
                let what = format_args!(
                    "another node has {address} on {interface}, and `addresses` needs the same \
                     interface name on all hosts. Rename this node's interface"
                );
                lost.push(Note::new(other.line, what));
            }
            let prefix_length = prefix.unwrap_or(if address.is_ipv4() { 32 } else { 128 });
            further.push(ServiceAddress {
                address,
                prefix_length,
                interface,
            });
        }
        further
    }

    /// If `--interface` was given, drops the virtual servers on other interfaces.
    fn restrict(&self, instances: &[Instance], source: &mut Source) -> Result<(), ImportErrors> {
        if !self.is_explicit {
            return Ok(());
        }
        let vips = || instances.iter().flat_map(|instance| &instance.vips);
        let here: HashSet<IpAddr> = source.vips.iter().map(|(_, address)| *address).collect();
        if self.chosen == self.default {
            let elsewhere: HashSet<IpAddr> = vips()
                .map(|vip| vip.address)
                .filter(|it| !here.contains(it))
                .collect();
            source.services.retain(|it| {
                address(it.target).is_none_or(|address| !elsewhere.contains(&address))
            });
            return Ok(());
        }
        let Some(place) = vips().position(|vip| vip.interface == self.chosen) else {
            let chosen = self.chosen.as_deref().unwrap_or_default();
            let what = format_args!(
                "no virtual_ipaddress is on {chosen}. Choose another interface, or omit \
                 --interface"
            );
            return Err(ImportErrors::one(Note::general(what)));
        };
        // Agents on the same host may share a gossip address, so each needs its own port.
        source.port_offset = 1 + place.min(1000) as u16;
        source
            .services
            .retain(|it| address(it.target).is_some_and(|address| here.contains(&address)));
        source.to_fill_in.push(Note::general(
            "this config is for an additional agent. Save it as /etc/onemac/NAME.yaml and run \
             `systemctl enable --now onemac@NAME`",
        ));
        Ok(())
    }
}

fn address(target: Target) -> Option<IpAddr> {
    match target {
        Target::Address { address, .. } => Some(address),
        Target::Mark { .. } => None,
    }
}
