//! Chooses the link mode, and finds the networks in which the config needs `vips`.
//!
//! A network that runs keepalived without `use_vmac` is known to accept gratuitous ARP, which is
//! what relay mode needs. It is not known to flood. Flooding is therefore kept only for the setups
//! that relay mode would serve less well.

use std::net::IpAddr;

use onemac_config::{Link, address_fault};

use super::vrrp::Instance;
use crate::assemble::Source;
use crate::notes::Note;
use crate::subnet::common_bits;

/// Sets the link mode and `needs_vips` in `source`. `requested` is the operator's choice from
/// `--link`.
pub(super) fn decide(instances: &[&Instance], requested: Option<Link>, source: &mut Source) {
    source.globals.link = requested;
    let provider_script = instances
        .iter()
        .flat_map(|instance| &instance.scripts)
        .find(|script| script.analysis.calls_provider);
    if let Some(script) = provider_script {
        require_relay_for_provider(script.line, instances, source);
    }

    let network = Network::of(instances, source);
    let flood_reason = reason_to_flood(instances, &network, source);
    source.needs_vips = provider_script.is_some()
        || flood_reason.is_some()
        || has_host_outside_a_subnet(instances, source);

    if source.globals.link.is_none() {
        choose_default(flood_reason, &network, source);
    }
}

/// What the files show of the IPv4 network on the service interface.
struct Network {
    /// The nodes' own addresses.
    hosts: Vec<IpAddr>,
    /// The VIPs that have a prefix length.
    subnets: Vec<(IpAddr, u8)>,
}

impl Network {
    fn of(instances: &[&Instance], source: &Source) -> Self {
        let on_interface = instances
            .iter()
            .filter(|instance| instance.interface == source.interface);
        let hosts = on_interface.flat_map(|instance| node_addresses(instance));

        Network {
            hosts: hosts.filter(IpAddr::is_ipv4).collect(),
            subnets: subnets(source).filter(|(vip, _)| vip.is_ipv4()).collect(),
        }
    }
}

/// Returns the nodes' addresses on the interface that carries an instance's advertisements.
fn node_addresses(instance: &Instance) -> impl Iterator<Item = IpAddr> {
    instance.source.iter().chain(&instance.peers).copied()
}

/// Returns the VIPs that have a prefix length.
fn subnets(source: &Source) -> impl Iterator<Item = (IpAddr, u8)> {
    let vips = source.vips.iter();
    vips.filter_map(|(_, vip)| Some((*vip, *source.prefixes.get(vip)?)))
}

/// Makes relay mode the default and explains what it needs, because the script on `line` calls a
/// provider's API.
fn require_relay_for_provider(line: usize, instances: &[&Instance], source: &mut Source) {
    let link = *source.globals.link.get_or_insert(Link::Relay);
    let meets_requirements = link == Link::Relay
        && source.services.is_empty()
        && source.vip_groups.len() == 1
        && instances
            .iter()
            .all(|instance| instance.interface == source.interface);
    let notes = if meets_requirements {
        &mut source.to_review
    } else {
        &mut source.lost
    };

    let what = "this script seems to move the address through a provider's API. Such a network \
                needs `link: relay`, `gossip` addresses on the VIP's interface, and all services \
                active on the same host. Compare the config with docs/how-to/routed-clouds.md";
    notes.push(Note::new(line, what));
}

/// Chooses relay mode, unless there is a reason to flood.
fn choose_default(flood_reason: Option<String>, network: &Network, source: &mut Source) {
    if let Some(reason) = flood_reason {
        source.to_review.push(Note::general(format_args!(
            "`link`: unlike keepalived, this config needs a switch that floods unknown unicast, \
             which VMware, Hyper-V and clouds do not. Relay mode was not chosen because {reason}. \
             See docs/getting-started/switches.md, and choose with --link"
        )));
        return;
    }

    source.globals.link = Some(Link::Relay);
    if network.hosts.is_empty()
        && let Some((vip, length)) = network.subnets.first()
        && !are_hosts_in_subnet(source, *vip, *length)
    {
        source.to_review.push(Note::general(format_args!(
            "`link: relay` needs each host to have an address of its own in the subnet of \
             {vip}/{length}. If they have none, import again with `--link unicast`"
        )));
    }
}

/// Whether every host's address is known, as from `--host`, and is in this subnet.
fn are_hosts_in_subnet(source: &Source, vip: IpAddr, length: u8) -> bool {
    let is_inside = |address: IpAddr| address.is_ipv4() && common_bits(vip, address) >= length;
    let mut addresses = source.directors.iter().map(|host| host.address);
    !source.directors.is_empty() && addresses.all(|address| address.is_some_and(is_inside))
}

/// Whether a host's address, which may be an IPv6 one or come from `--host`, is outside the subnet
/// of a VIP. Unlike [`reason_to_flood`], this also counts addresses that may belong to another
/// interface, which is too weak a reason to require flooding.
fn has_host_outside_a_subnet(instances: &[&Instance], source: &Source) -> bool {
    let is_usable = |address: &IpAddr| address_fault(*address).is_none();
    let known = source.directors.iter().filter_map(|host| host.address);
    let hosts: Vec<IpAddr> = known.filter(is_usable).collect();

    // The addresses of a separate heartbeat network say nothing about the service interface.
    let is_heartbeat_network = instances
        .iter()
        .filter(|instance| instance.interface != source.interface)
        .flat_map(|instance| node_addresses(instance))
        .any(|address| hosts.contains(&address));
    if is_heartbeat_network {
        return false;
    }

    let mut subnets = subnets(source).filter(|(vip, _)| is_usable(vip));
    subnets.any(|(vip, length)| {
        let mut comparable = hosts.iter().filter(|host| host.is_ipv4() == vip.is_ipv4());
        comparable.any(|host| common_bits(vip, *host) < length)
    })
}

fn reason_to_flood(instances: &[&Instance], network: &Network, source: &Source) -> Option<String> {
    if !source.services.is_empty() {
        return Some("there are virtual servers".into());
    }
    if instances.iter().any(|instance| instance.has_virtual_mac) {
        return Some(
            "`use_vmac` asks for a constant MAC address (its interface is replaced by onemac0, \
             with another MAC address)"
                .into(),
        );
    }
    if source.globals.router {
        return Some("the VIPs are a gateway".into());
    }

    // If the files name no host, assume that the hosts are in the subnet of the first VIP.
    let Network { hosts, subnets } = network;
    let host = hosts
        .first()
        .copied()
        .or(subnets.first().map(|(vip, _)| *vip))?;
    let (vip, length) = subnets
        .iter()
        .find(|(vip, length)| common_bits(*vip, host) < *length)?;
    Some(format!(
        "{vip}/{length} seems to be outside the hosts' subnet"
    ))
}
