//! Turns LVS's virtual services into onemac's services, and writes the definition around them.
//!
//! LVS has one virtual service for each address, protocol and port. A onemac service may have several of each, so equal ones
//! are merged. Every setting without a counterpart gets a note: nothing is left out in silence.

mod backends;
mod held;
mod merge;
mod proof;
mod reach;
mod text;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_definition::{
    AllFailed, Backends, Check, Engine, MAX_SERVICES, MAX_VIPS, Method, Service, address_fault,
};

use crate::Imported;
use crate::general::General;
use crate::lvs::{Target, Virtual};
use crate::notes::{Faults, Note};
use merge::Draft;
use reach::Taken;

/// Contents of a source file, not yet a definition.
#[derive(Default)]
pub(crate) struct Source {
    /// The program that the file belongs to.
    pub(crate) program: &'static str,
    pub(crate) services: Vec<Virtual>,
    /// Shared addresses, with or without a virtual service.
    pub(crate) vips: Vec<(usize, IpAddr)>,
    /// Shared addresses that this cluster cannot have; a note says why.
    pub(crate) elsewhere: HashSet<IpAddr>,
    /// Addresses through which real servers answer directors that translate: line, address, device.
    pub(crate) gateways: Vec<(usize, IpAddr, String)>,
    /// The known machines that forward; the owner of the file first.
    pub(crate) directors: Vec<Director>,
    /// Assignment of addresses to machines.
    pub(crate) holdings: Vec<Holding>,
    /// The device on which clients arrive, where it is known.
    pub(crate) interface: Option<String>,
    /// Distance of the gossip port from the usual one, for a further agent of the hosts.
    pub(crate) port_offset: u16,
    pub(crate) general: General,
    /// Settings that are not in the file, for the operator to fill in.
    pub(crate) asked: Vec<Note>,
    pub(crate) lost: Vec<Note>,
}

/// A machine that forwards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Director {
    pub(crate) name: Option<String>,
    /// `None`: the file does not say the address.
    pub(crate) address: Option<IpAddr>,
}

/// Addresses that only one machine has at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Holding {
    pub(crate) line: usize,
    pub(crate) name: String,
    /// Line of the group of holdings that move together.
    pub(crate) group: Option<usize>,
    pub(crate) addresses: Vec<IpAddr>,
    /// Priority of the owner of the file.
    pub(crate) priority: u8,
    /// Whether the owner of the file is preferred.
    pub(crate) is_first: bool,
    /// Whether a preferred machine takes the addresses back when it returns, and how long it waits before.
    pub(crate) preempt: bool,
    pub(crate) delay: Option<Duration>,
    /// Check that decides whether a machine may have the addresses.
    pub(crate) check: Option<Check>,
    /// Whether the addresses have a host while that check fails everywhere.
    pub(crate) all_failed: AllFailed,
}

/// A service, and its line in the source.
type Built = (usize, Service);

pub(crate) fn assemble(source: Source) -> Result<Imported, Faults> {
    let Source {
        program,
        services,
        vips,
        elsewhere,
        gateways,
        directors,
        holdings,
        interface,
        port_offset,
        mut general,
        asked,
        mut lost,
    } = source;
    let mut placeholders = asked;
    let names_vips = !vips.is_empty();
    let services = each_once(services, &elsewhere, &mut lost);
    let named: HashSet<IpAddr> = vips.iter().map(|(_, address)| *address).collect();
    let (services, mut vips) = usable(services, vips, &mut lost);
    ask_for_unnamed(&services, named, &mut placeholders);
    let stand_ins = vip_for_marks(&services, names_vips, &mut vips, &mut placeholders);
    if vips.is_empty() {
        lost.push(Note::general("there is no address in this file that hosts could share"));
        return Err(Faults(lost));
    }
    let hosts = text::hosts(&directors, interface.as_deref(), &vips, &services, &mut placeholders);
    let own: Vec<IpAddr> = directors.iter().filter_map(|director| director.address).collect();
    let own = if own.len() == directors.len() { own } else { Vec::new() };
    let mut drafts = Vec::new();
    for service in &services {
        if let Some(backends) = backends::backends(service, (&vips, &own, &gateways), &mut lost) {
            drafts.push(Draft::new(service, backends));
        }
    }
    let mut drafts = merge::merge(drafts);
    if let Some(first) = drafts.get(MAX_SERVICES) {
        let what = format_args!(
            "the virtual services from this one on, {} services: a cluster has at most {MAX_SERVICES}; make another cluster of them",
            drafts.len() - MAX_SERVICES
        );
        lost.push(Note::new(first.line, what));
        drafts.truncate(MAX_SERVICES);
    }
    let mut taken = Taken::new(&services, &drafts, stand_ins);
    let mut built: Vec<Built> = Vec::new();
    for draft in drafts {
        let line = draft.line;
        built
            .extend(taken.service(draft, &vips, &mut placeholders, &mut lost).map(|service| (line, service)));
    }
    let served: HashSet<IpAddr> = services.iter().filter_map(address_of).collect();
    let by_mark = services.iter().any(|service| address_of(service).is_none());
    let mut held = held::together(holdings, &vips, &mut lost);
    for holding in &mut held {
        held::judge_directors(holding, &vips, &mut built, &mut lost);
        holding.addresses.retain(|address| !by_mark && !served.contains(address));
    }
    held.retain(|holding| !holding.addresses.is_empty());
    built.extend(held::services(&held, &hosts, &mut taken, &mut placeholders));
    if let Some((line, _)) = built.get(MAX_SERVICES) {
        let what = format_args!(
            "the addresses without a virtual server: a cluster has at most {MAX_SERVICES} services"
        );
        lost.push(Note::new(*line, what));
        built.truncate(MAX_SERVICES);
    }
    ask_for_gateways(&built, &mut placeholders);
    unused_gateways(&built, &gateways, &mut lost);
    general.settle(
        &built.iter().map(|(_, service)| service).collect::<Vec<_>>(),
        &mut placeholders,
        &mut lost,
    );
    let mut definition = text::Definition { port_offset, program, vips, hosts, general, built, placeholders };
    let yaml = proof::prove(&mut definition, &mut lost)?;
    lost.sort();
    lost.dedup();
    Ok(Imported { yaml, placeholders: definition.placeholders, lost })
}

fn address_of(service: &Virtual) -> Option<IpAddr> {
    match service.target {
        Target::Address { address, .. } => Some(address),
        Target::Mark { .. } => None,
    }
}

/// Leaves out repeated virtual services, and those that another cluster has to serve.
fn each_once(services: Vec<Virtual>, elsewhere: &HashSet<IpAddr>, lost: &mut Vec<Note>) -> Vec<Virtual> {
    let mut first_lines: HashMap<Target, usize> = HashMap::new();
    let mut kept = Vec::new();
    for service in services {
        let key = match service.target {
            // onemac has one service for each mark, for both families.
            Target::Mark { mark, .. } => Target::Mark { mark, ipv6: false },
            address @ Target::Address { .. } => address,
        };
        if let Some(first) = first_lines.get(&key) {
            let what = format_args!(
                "this virtual service is there already, on line {first}: the first one is taken"
            );
            lost.push(Note::new(service.line, what));
        } else if let Some(address) = address_of(&service).filter(|address| elsewhere.contains(address)) {
            lost.push(Note::new(
                service.line,
                format_args!("the virtual service of {address}: see its address"),
            ));
        } else {
            first_lines.insert(key, service.line);
            kept.push(service);
        }
    }
    kept
}

/// The services and the addresses that hosts can share, each address once.
fn usable(
    services: Vec<Virtual>,
    vips: Vec<(usize, IpAddr)>,
    lost: &mut Vec<Note>,
) -> (Vec<Virtual>, Vec<IpAddr>) {
    let (mut shared, mut known) = (Vec::new(), HashSet::new());
    let mut beyond = None;
    let mut share = |line: usize, address: IpAddr, what: &str| {
        if let Some(fault) = address_fault(address) {
            let what = format_args!("the {what} {address}: it is {fault}, which hosts cannot share");
            lost.push(Note::new(line, what));
            return false;
        }
        if known.contains(&address) {
            return true;
        }
        if shared.len() == MAX_VIPS {
            beyond.get_or_insert((line, 0)).1 += 1;
            return false;
        }
        known.insert(address);
        shared.push(address);
        true
    };
    let services: Vec<Virtual> = services
        .into_iter()
        .filter(|service| {
            address_of(service).is_none_or(|address| share(service.line, address, "virtual service of"))
        })
        .collect();
    for (line, address) in vips {
        share(line, address, "address");
    }
    if let Some((line, count)) = beyond {
        let what = format_args!(
            "the addresses from this one on, in {count} places: a cluster has at most {MAX_VIPS}; make another cluster of them"
        );
        lost.push(Note::new(line, what));
    }
    (services, shared)
}

/// Services by firewall mark name no address. If the file has no other shared addresses, adds a placeholder for each family.
fn vip_for_marks(
    services: &[Virtual],
    names_vips: bool,
    vips: &mut Vec<IpAddr>,
    placeholders: &mut Vec<Note>,
) -> Vec<IpAddr> {
    let mut stand_ins = Vec::new();
    for service in services {
        let Target::Mark { mark, ipv6 } = service.target else { continue };
        let is_it = |vip: &IpAddr| vip.is_ipv6() == ipv6;
        if stand_ins.iter().any(is_it) || names_vips && vips.iter().any(is_it) {
            continue;
        }
        let used =
            vips.iter().copied().chain(services.iter().flat_map(|s| s.servers.iter().map(|s| s.address)));
        let used: HashSet<IpAddr> = used.collect();
        let ipv4 = (1..=254).map(|last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)));
        let all_v6 = (1..=254).map(|last| IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last)));
        let mut free: Box<dyn Iterator<Item = IpAddr>> = if ipv6 { Box::new(all_v6) } else { Box::new(ipv4) };
        let Some(vip) = free.find(|vip| !used.contains(vip)) else { continue };
        vips.push(vip);
        stand_ins.push(vip);
        placeholders.push(Note::new(
            service.line,
            format_args!(
                "`vips`: {vip}: write the address whose packets get the firewall mark {mark} instead"
            ),
        ));
    }
    stand_ins
}

/// Asks for a `gateway`: with NAT, answers must pass the director that has the connection.
fn ask_for_gateways(built: &[Built], placeholders: &mut Vec<Note>) {
    let backends = built.iter().filter_map(|(_, service)| service.backends.as_ref());
    let without: Vec<&Backends> =
        backends.filter(|b| b.method == Method::Nat && b.gateway.is_none()).collect();
    if !without.is_empty() {
        let by_ipvs = without.iter().any(|backends| backends.forwarded_by() == Engine::Ipvs);
        let or = if by_ipvs { "" } else { "`snat: true`, or " };
        placeholders.push(Note::general(format_args!(
            "`backends`, with `method: nat`: each answer must pass the host that has translated the question. Add {or}`gateway` \
             with the address that the servers have as their gateway, which is none of `vips`"
        )));
    }
}

/// Adds a note on each address on the servers' side that is no service's `gateway`.
fn unused_gateways(built: &[Built], gateways: &[(usize, IpAddr, String)], lost: &mut Vec<Note>) {
    let used =
        built.iter().filter_map(|(_, service)| Some(service.backends.as_ref()?.gateway.as_ref()?.address));
    let used: HashSet<IpAddr> = used.collect();
    for (line, address, device) in gateways.iter().filter(|(_, address, _)| !used.contains(address)) {
        let what = format_args!(
            "{address} on {device}, the servers' side: only a service's one `gateway` is shared there; write it as that, if the \
             servers answer through it"
        );
        lost.push(Note::new(*line, what));
    }
}

/// Asks about the addresses of virtual services that are not among the `named` shared ones, if the file names any.
fn ask_for_unnamed(services: &[Virtual], mut named: HashSet<IpAddr>, placeholders: &mut Vec<Note>) {
    if named.is_empty() {
        return;
    }
    for service in services {
        if let Some(address) = address_of(service).filter(|address| named.insert(*address)) {
            let what = format_args!(
                "`vips`: {address} is in no `virtual_ipaddress`, but the hosts share it here: take it off their devices, or remove it"
            );
            placeholders.push(Note::new(service.line, what));
        }
    }
}
