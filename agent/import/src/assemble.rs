//! Converts LVS virtual services to onemac services and builds the rest of the config around them.
//!
//! LVS has one virtual service per address, protocol and port. A onemac service can have several of
//! each, so equivalent virtual services are merged. Every setting without an equivalent gets a
//! note, so nothing is dropped silently.

mod active_standby;
mod allocate;
mod backends;
mod gateways;
mod header;
mod merge;
mod text;
mod validate;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_config::{
    AllFailed, Check, MAX_SERVICES, MAX_VIPS, RoleHook, Service, ServiceAddress, address_fault,
};

use crate::Imported;
use crate::global_settings::GlobalSettings;
use crate::lvs::{Target, VirtualService};
use crate::notes::{ImportErrors, Note};
use crate::subnet::common_bits;
use allocate::Taken;
use merge::Draft;
pub(crate) use text::is_valid_interface;

/// The parsed contents of a source file, before conversion to a config.
#[derive(Default)]
pub(crate) struct Source {
    /// The name of the software that the file configures.
    pub(crate) program: &'static str,
    pub(crate) services: Vec<VirtualService>,
    /// VIPs, with or without a virtual service.
    pub(crate) vips: Vec<(usize, IpAddr)>,
    /// Prefix lengths of the VIPs that come with a route to their subnet.
    pub(crate) prefixes: HashMap<IpAddr, u8>,
    /// VIPs that this cluster cannot serve. A note gives the reason for each.
    pub(crate) elsewhere: HashSet<IpAddr>,
    /// The gateway addresses through which real servers reply to NAT directors, as tuples of line,
    /// address and interface.
    pub(crate) gateways: Vec<(usize, IpAddr, String)>,
    /// The known directors, starting with the one that the file belongs to.
    pub(crate) directors: Vec<Director>,
    /// The groups of VIPs, with the rules for which host holds each group.
    pub(crate) vip_groups: Vec<VipGroup>,
    /// The interface on which client traffic arrives, if known.
    pub(crate) interface: Option<String>,
    /// Offset from the default gossip port, used when the hosts run an additional instance.
    pub(crate) port_offset: u16,
    pub(crate) general: GlobalSettings,
    /// Settings that are missing from the file and that the operator has to fill in.
    pub(crate) to_fill_in: Vec<Note>,
    pub(crate) lost: Vec<Note>,
    pub(crate) unknown: Vec<Note>,
}

impl Source {
    /// Adds a note about a value to fill in, unless the same note already exists for another line.
    pub(crate) fn add_placeholder_once(&mut self, note: Note) {
        if !self.to_fill_in.iter().any(|known| known.what == note.what) {
            self.to_fill_in.push(note);
        }
    }
}

/// A host of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Director {
    pub(crate) name: Option<String>,
    /// The host's address, or `None` if the file does not specify it.
    pub(crate) address: Option<IpAddr>,
    /// The interface on which its client traffic arrives, if this host's own file was read.
    pub(crate) interface: Option<String>,
}

/// A group of VIPs that only one host holds at a time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VipGroup {
    pub(crate) line: usize,
    pub(crate) name: String,
    /// The line of the sync group, if these VIPs fail over together with others.
    pub(crate) group: Option<usize>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The addresses on other interfaces that move with them.
    pub(crate) further: Vec<ServiceAddress>,
    /// Indices of the hosts, most preferred first.
    pub(crate) order: Vec<usize>,
    /// Whether a preferred host takes the VIPs back when it recovers, and after what delay.
    pub(crate) preempt: bool,
    pub(crate) delay: Option<Duration>,
    /// The health checks that a host must pass in order to hold the VIPs.
    pub(crate) checks: Vec<Check>,
    /// The interfaces whose links a host needs in order to hold the VIPs.
    pub(crate) links: Vec<String>,
    /// The commands to run on role changes, each with its line.
    pub(crate) hooks: Vec<(usize, RoleHook)>,
    /// Whether the VIPs are still served while no host passes those checks and has those links.
    pub(crate) all_failed: AllFailed,
    /// Notes about what had to be guessed for these rules. They only matter if a service uses the
    /// rules.
    pub(crate) unknown: Vec<Note>,
}

impl VipGroup {
    /// Whether a host can lose the VIPs while it is running.
    fn is_tracked(&self) -> bool {
        !self.checks.is_empty() || !self.links.is_empty()
    }

    /// Whether the service uses one of these addresses. `vips` lists all VIPs of the cluster.
    fn covers(&self, service: &Service, vips: &[IpAddr]) -> bool {
        let own = if service.vips.is_empty() {
            vips
        } else {
            &service.vips
        };
        own.iter().any(|vip| self.addresses.contains(vip))
    }
}

const ALL_DIRECTORS: &str = "`services`: every host is an active director. Ports of the VIP that \
                             have no virtual server are spread over the hosts too; to keep them \
                             on one host, add the service `{ name: default, mode: single }`";

/// A service with its line number in the source file.
type Built = (usize, Service);

pub(crate) fn assemble(source: Source) -> Result<Imported, ImportErrors> {
    let Source {
        program,
        services,
        vips,
        prefixes,
        elsewhere,
        gateways,
        directors,
        vip_groups,
        interface,
        port_offset,
        mut general,
        to_fill_in,
        mut lost,
        mut unknown,
    } = source;
    let mut placeholders = to_fill_in;
    let names_vips = !vips.is_empty();
    let services = dedup_services(services, &elsewhere, &mut lost);
    let named: HashSet<IpAddr> = vips.iter().map(|(_, address)| *address).collect();
    let (services, mut vips) = usable(services, vips, &mut lost);
    note_unlisted_vips(&services, named, &mut placeholders);
    let stand_ins = vip_for_marks(&services, names_vips, &mut vips, &mut placeholders);
    if vips.is_empty() {
        lost.push(Note::general(
            "the file contains no address that can be used as a VIP",
        ));
        return Err(ImportErrors(lost));
    }
    owned_vips(&directors, &vips, &mut lost);
    let hosts = text::hosts(
        &directors,
        interface.as_deref(),
        &vips,
        &services,
        &mut placeholders,
    );
    let own: Vec<IpAddr> = directors
        .iter()
        .filter_map(|director| director.address)
        .collect();
    let own = if own.len() == directors.len() {
        own
    } else {
        Vec::new()
    };
    let mut drafts = Vec::new();
    for service in &services {
        if let Some(backends) = backends::backends(service, (&vips, &own, &gateways), &mut lost) {
            drafts.push(Draft::new(service, backends));
        }
    }
    let mut drafts = merge::merge(drafts);
    if let Some(first) = drafts.get(MAX_SERVICES) {
        let what = format_args!(
            "{} services, starting with this one, exceed the limit of {MAX_SERVICES} per cluster. \
             Move them to a second cluster",
            drafts.len() - MAX_SERVICES
        );
        lost.push(Note::new(first.line, what));
        drafts.truncate(MAX_SERVICES);
    }
    let mut taken = Taken::new(&services, &drafts, stand_ins);
    let mut built: Vec<Built> = Vec::new();
    for draft in drafts {
        let line = draft.line;
        built.extend(
            taken
                .service(draft, &vips, &mut placeholders, &mut lost)
                .map(|service| (line, service)),
        );
    }
    let served: HashSet<IpAddr> = services.iter().filter_map(address_of).collect();
    let by_mark = services.iter().any(|service| address_of(service).is_none());
    let mut rest = None;
    let mut held = active_standby::merge_groups(vip_groups, &vips, &mut lost);
    let master_only: HashSet<usize> = services
        .iter()
        .filter(|it| it.is_master_only)
        .map(|it| it.line)
        .collect();
    for holding in &mut held {
        let mut is_used = false;
        for service in built
            .iter_mut()
            .filter(|(line, _)| master_only.contains(line))
        {
            if holding.covers(&service.1, &vips) {
                active_standby::serve_on_master(holding, &hosts, service, &mut lost);
                is_used = true;
            }
        }
        active_standby::check_directors(holding, &vips, &mut built, &mut lost);
        // On a router, or alongside an active/standby virtual server, the remaining traffic also
        // stays on the master.
        let keeps_rest = general.router || is_used;
        let is_balanced = |address: &mut IpAddr| by_mark || served.contains(address);
        let balanced = holding.addresses.extract_if(.., is_balanced).count();
        if holding.addresses.is_empty() {
            active_standby::drop_hooks(holding, &mut lost);
        }
        if balanced > 0 && keeps_rest {
            rest.get_or_insert_with(|| holding.clone());
        } else if balanced > 0 {
            placeholders.push(Note::new(holding.line, ALL_DIRECTORS));
        }
        if keeps_rest || !holding.addresses.is_empty() {
            unknown.append(&mut holding.unknown);
            placeholders.extend(active_standby::note_first_host(holding, &hosts));
        }
    }
    held.retain(|holding| !holding.addresses.is_empty());
    if let Some(rest) = rest.filter(|_| held.is_empty()) {
        held.push(VipGroup {
            checks: Vec::new(),
            links: Vec::new(),
            all_failed: AllFailed::Serve,
            ..rest
        });
    }
    general.cuts_sessions = general.router && held.iter().any(VipGroup::is_tracked);
    built.extend(active_standby::services(
        &held,
        &hosts,
        &mut taken,
        general.router,
        &mut lost,
    ));
    if let Some((line, _)) = built.get(MAX_SERVICES) {
        let what = format_args!(
            "the VIPs without a virtual server need a service, but the limit of {MAX_SERVICES} is \
             reached. Move them to a second cluster"
        );
        lost.push(Note::new(*line, what));
        built.truncate(MAX_SERVICES);
    }
    gateways::finalize(&mut built, &gateways, &mut placeholders, &mut lost);
    general.finalize(
        &built.iter().map(|(_, service)| service).collect::<Vec<_>>(),
        &mut placeholders,
        &mut lost,
    );
    let vips = vips.iter().map(|vip| {
        (
            *vip,
            prefixes
                .get(vip)
                .copied()
                .filter(|length| needs_route(*vip, *length, &directors)),
        )
    });
    let mut seen = HashSet::new();
    placeholders.retain(|note| seen.insert(note.what.clone()));
    let mut config = text::ConfigText {
        port_offset,
        vips: vips.collect(),
        hosts,
        general,
        built,
    };
    let yaml = validate::prune_until_valid(&mut config, &mut lost)?;
    lost.sort();
    lost.dedup();
    unknown.sort();
    unknown.dedup();
    let mut imported = Imported {
        yaml,
        placeholders,
        lost,
        unknown,
    };
    imported
        .yaml
        .insert_str(0, &header::render(program, &imported));
    Ok(imported)
}

/// Whether a VIP needs its prefix length. It does not if a host's own address is known to be in the
/// same subnet.
fn needs_route(vip: IpAddr, length: u8, hosts: &[Director]) -> bool {
    hosts
        .iter()
        .filter_map(|host| host.address)
        .all(|own| common_bits(vip, own) < length)
}

/// Adds a note if a VIP is also a node's own address, as it is for a VRRP address owner.
fn owned_vips(hosts: &[Director], vips: &[IpAddr], lost: &mut Vec<Note>) {
    for address in hosts
        .iter()
        .filter_map(|host| host.address)
        .filter(|address| vips.contains(address))
    {
        lost.push(Note::general(format_args!(
            "{address} is both a VIP and a node's own address, which onemac does not support. \
             Give that node another address, and enter it as its `gossip` address"
        )));
    }
}

fn address_of(service: &VirtualService) -> Option<IpAddr> {
    match service.target {
        Target::Address { address, .. } => Some(address),
        Target::Mark { .. } => None,
    }
}

/// Drops duplicate virtual services and those that another cluster has to serve.
fn dedup_services(
    services: Vec<VirtualService>,
    elsewhere: &HashSet<IpAddr>,
    lost: &mut Vec<Note>,
) -> Vec<VirtualService> {
    let mut first_lines: HashMap<Target, usize> = HashMap::new();
    let mut kept = Vec::new();
    for service in services {
        let key = match service.target {
            // onemac uses a single service per mark for both address families.
            Target::Mark { mark, .. } => Target::Mark { mark, ipv6: false },
            address @ Target::Address { .. } => address,
        };
        if let Some(first) = first_lines.get(&key) {
            let what = format_args!(
                "this virtual service is already defined on line {first}; only the first \
                 definition is used"
            );
            lost.push(Note::new(service.line, what));
        } else if let Some(address) =
            address_of(&service).filter(|address| elsewhere.contains(address))
        {
            lost.push(Note::new(
                service.line,
                format_args!(
                    "the virtual service on {address} is skipped, because that VIP is on another \
                     interface"
                ),
            ));
        } else {
            first_lines.insert(key, service.line);
            kept.push(service);
        }
    }
    kept
}

/// Returns the services whose address can be a VIP, and the deduplicated list of VIPs.
fn usable(
    services: Vec<VirtualService>,
    vips: Vec<(usize, IpAddr)>,
    lost: &mut Vec<Note>,
) -> (Vec<VirtualService>, Vec<IpAddr>) {
    let (mut shared, mut known) = (Vec::new(), HashSet::new());
    let mut beyond = None;
    let mut share = |line: usize, address: IpAddr, what: &str| {
        if let Some(fault) = address_fault(address) {
            let what = format_args!(
                "the {what} {address} is skipped: it is {fault}, which cannot be a VIP"
            );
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
    let services: Vec<VirtualService> = services
        .into_iter()
        .filter(|service| {
            address_of(service)
                .is_none_or(|address| share(service.line, address, "virtual service on"))
        })
        .collect();
    for (line, address) in vips {
        share(line, address, "address");
    }
    if let Some((line, count)) = beyond {
        let what = format_args!(
            "{count} entries, starting with this one, exceed the limit of {MAX_VIPS} VIPs per \
             cluster. Move them to a second cluster"
        );
        lost.push(Note::new(line, what));
    }
    (services, shared)
}

/// Adds a placeholder VIP for each address family if the file has no other VIPs, because firewall
/// mark services do not specify an address.
fn vip_for_marks(
    services: &[VirtualService],
    names_vips: bool,
    vips: &mut Vec<IpAddr>,
    placeholders: &mut Vec<Note>,
) -> Vec<IpAddr> {
    let mut stand_ins = Vec::new();
    for service in services {
        let Target::Mark { mark, ipv6 } = service.target else {
            continue;
        };
        let is_it = |vip: &IpAddr| vip.is_ipv6() == ipv6;
        if stand_ins.iter().any(is_it) || names_vips && vips.iter().any(is_it) {
            continue;
        }
        let used = vips.iter().copied().chain(
            services
                .iter()
                .flat_map(|s| s.servers.iter().map(|s| s.address)),
        );
        let used: HashSet<IpAddr> = used.collect();
        let ipv4 = (1..=254).map(|last| IpAddr::V4(Ipv4Addr::new(192, 0, 2, last)));
        let all_v6 =
            (1..=254).map(|last| IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last)));
        let mut free: Box<dyn Iterator<Item = IpAddr>> = if ipv6 {
            Box::new(all_v6)
        } else {
            Box::new(ipv4)
        };
        let Some(vip) = free.find(|vip| !used.contains(vip)) else {
            continue;
        };
        vips.push(vip);
        stand_ins.push(vip);
        placeholders.push(Note::new(
            service.line,
            format_args!(
                "`vips`: replace {vip} with the address whose packets get the firewall mark {mark}"
            ),
        ));
    }
    stand_ins
}

/// Adds a note for each virtual service address that is not among the `named` VIPs. Does nothing if
/// the file lists no VIPs.
fn note_unlisted_vips(
    services: &[VirtualService],
    mut named: HashSet<IpAddr>,
    placeholders: &mut Vec<Note>,
) {
    if named.is_empty() {
        return;
    }
    for service in services {
        if let Some(address) = address_of(service).filter(|address| named.insert(*address)) {
            let what = format_args!(
                "`vips`: {address} is not in any `virtual_ipaddress`, but onemac will manage it \
                 as a VIP. Remove it from the hosts' interfaces, or from `vips`"
            );
            placeholders.push(Note::new(service.line, what));
        }
    }
}
