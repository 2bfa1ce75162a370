//! Converts LVS virtual services to onemac services and builds the rest of the config around them.
//!
//! LVS has one virtual service per address, protocol and port. A onemac service can have several of
//! each, so equivalent virtual services are merged. Every setting without an equivalent gets a
//! note, so nothing is dropped silently.

mod active_standby;
mod addresses;
mod allocate;
mod backends;
mod gateways;
mod header;
mod merge;
mod shared_scripts;
mod startup_delay;
mod text;
mod validate;

use std::collections::{HashMap, HashSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use onemac_config::{
    AllFailed, Check, MAX_SERVICES, MAX_VIPS, RoleHook, Service, ServiceAddress, ServiceRoute,
    address_fault,
};

use crate::Imported;
use crate::global_settings::GlobalSettings;
use crate::lvs::{Target, VirtualService};
use crate::notes::{ImportErrors, Note};
use crate::subnet::common_bits;
pub(crate) use addresses::service_address;
use allocate::Taken;
use merge::Draft;
pub(crate) use shared_scripts::{TrackedScript, TrackedScripts};
pub(crate) use startup_delay::StartupDelay;
pub(crate) use text::{is_valid_interface, valid_hostname};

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
    pub(crate) gateways: Vec<ServerGateway>,
    /// The known directors, starting with the one that the file belongs to.
    pub(crate) directors: Vec<Director>,
    /// The groups of VIPs, with the rules for which host holds each group.
    pub(crate) vip_groups: Vec<VipGroup>,
    /// The scripts behind the checks of the VIP groups.
    pub(crate) tracked_scripts: TrackedScripts,
    /// The interface on which client traffic arrives, if known.
    pub(crate) interface: Option<String>,
    /// Offset from the default gossip port, used when the hosts run an additional instance.
    pub(crate) port_offset: u16,
    /// Whether a script stops keepalived when a real server fails.
    pub(crate) notify_down_stops_keepalived: bool,
    /// How long the nodes wait before they take part in the election.
    pub(crate) startup_delays: Vec<StartupDelay>,
    /// Whether the setup rules out giving the VIPs to the active host alone.
    pub(crate) needs_vips: bool,
    pub(crate) globals: GlobalSettings,
    /// The notes for [`Imported::to_review`].
    pub(crate) to_review: Vec<Note>,
    pub(crate) lost: Vec<Note>,
    pub(crate) unknown: Vec<Note>,
    /// Notes that apply only if the config has `vips`, which every host has.
    pub(crate) to_review_with_vips: Vec<Note>,
    pub(crate) lost_with_vips: Vec<Note>,
    /// Notes that apply only if the VIPs become `addresses`.
    pub(crate) to_review_without_vips: Vec<Note>,
}

impl Source {
    /// Adds a note to `to_review`, unless the same note already exists for another line.
    pub(crate) fn add_review_note_once(&mut self, note: Note) {
        if !self.to_review.iter().any(|known| known.what == note.what) {
            self.to_review.push(note);
        }
    }
}

/// An address through which real servers reply to NAT directors.
pub(crate) struct ServerGateway {
    pub(crate) line: usize,
    pub(crate) address: IpAddr,
    pub(crate) interface: String,
}

/// A host of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Director {
    pub(crate) name: Option<String>,
    /// Whether `name` is only that of its file, and so may not be its host name.
    pub(crate) is_named_after_file: bool,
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
    /// The routes that move with them.
    pub(crate) routes: Vec<ServiceRoute>,
    /// The active/standby virtual server that all other traffic to these VIPs follows.
    pub(crate) leader: Option<String>,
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
    fn has_checks_or_links(&self) -> bool {
        !self.checks.is_empty() || !self.links.is_empty()
    }

    /// Whether the service uses one of these addresses. `vips` lists all VIPs of the cluster.
    fn covers(&self, service: &Service, vips: &[IpAddr]) -> bool {
        let own = service.vips_among(vips);
        own.iter().any(|vip| self.addresses.contains(vip))
    }
}

const ALL_DIRECTORS: &str = "`services`: every host is an active director. Ports of the VIP that \
                             have no virtual server are spread over the hosts too; to keep them \
                             on one host, add the service `{ name: default, mode: single }`";

/// A service with its line number in the source file.
#[derive(Clone)]
struct BuiltService {
    line: usize,
    service: Service,
}

/// Converts a parsed file to a config, with notes on everything that differs.
pub(crate) fn assemble(mut source: Source) -> Result<Imported, ImportErrors> {
    let mut vips = select_services_and_vips(&mut source);
    let lists_vips = !source.vips.is_empty();
    let placeholder_vips = add_placeholder_vips(
        &source.services,
        lists_vips,
        &mut vips,
        &mut source.to_review,
    );
    if vips.is_empty() {
        source.lost.push(Note::general(
            "the file contains no address that can be used as a VIP",
        ));
        return Err(ImportErrors(source.lost));
    }

    note_owned_vips(&source.directors, &vips, &mut source.lost);
    let hosts = text::hosts(
        &source.directors,
        source.interface.as_deref(),
        &vips,
        &source.services,
        &mut source.to_review,
    );

    let drafts = draft_services(&mut source, &vips);
    let mut taken = Taken::new(&source.services, &drafts, placeholder_vips);
    let mut built: Vec<BuiltService> = Vec::new();
    for draft in drafts {
        let line = draft.line;
        if let Some(service) = taken.service(draft, &vips, &mut source.to_review, &mut source.lost)
        {
            built.push(BuiltService { line, service });
        }
    }

    let groups = apply_vip_groups(&mut source, &vips, &hosts, &mut built);
    let is_router = source.globals.router;
    source.globals.cuts_sessions = is_router && groups.iter().any(VipGroup::has_checks_or_links);
    built.extend(active_standby::services(
        &groups,
        &hosts,
        &mut taken,
        is_router,
        &mut source.lost,
    ));
    drop_excess_services(&mut built, &mut source.lost);
    startup_delay::apply(&mut source, &mut built);

    gateways::finalize(
        &mut built,
        &source.gateways,
        &mut source.unknown,
        &mut source.lost,
    );
    let services: Vec<&Service> = built.iter().map(|built| &built.service).collect();
    source
        .globals
        .finalize(&services, &mut source.to_review, &mut source.lost);

    render(source, &vips, hosts, built)
}

/// Drops the virtual services that this cluster cannot serve, and returns the cluster's VIPs.
fn select_services_and_vips(source: &mut Source) -> Vec<IpAddr> {
    let services = std::mem::take(&mut source.services);
    source.services = dedup_services(services, &source.elsewhere, &mut source.lost);

    let mut vips = VipList::default();
    source
        .services
        .retain(|service| match service.target.address() {
            Some(address) => vips.add(
                service.line,
                address,
                "virtual service on",
                &mut source.lost,
            ),
            None => true,
        });
    for &(line, address) in &source.vips {
        vips.add(line, address, "address", &mut source.lost);
    }
    vips.note_excess(&mut source.lost);

    let listed = source.vips.iter().map(|(_, address)| *address).collect();
    note_unlisted_vips(&source.services, listed, &mut source.to_review);
    vips.addresses
}

/// Converts the real servers of each virtual service, and merges the equivalent services.
fn draft_services(source: &mut Source, vips: &[IpAddr]) -> Vec<Draft> {
    let host_addresses: Option<Vec<IpAddr>> =
        source.directors.iter().map(|host| host.address).collect();
    let known = backends::KnownAddresses {
        vips,
        hosts: host_addresses.as_deref().unwrap_or_default(),
        gateways: &source.gateways,
    };
    let lost = &mut source.lost;

    let mut drafts = Vec::new();
    for service in &source.services {
        if let Some(backends) = backends::backends(service, &known, lost) {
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
    drafts
}

/// Applies the VIP groups' failover rules to the services in `built`. Returns the groups that still
/// need an active/standby service, without their load-balanced VIPs.
fn apply_vip_groups(
    source: &mut Source,
    vips: &[IpAddr],
    hosts: &[text::Host],
    built: &mut [BuiltService],
) -> Vec<VipGroup> {
    let Source { services, lost, .. } = source;
    let balanced_vips: HashSet<IpAddr> = services
        .iter()
        .filter_map(|service| service.target.address())
        .collect();
    let has_marks = services
        .iter()
        .any(|service| service.target.address().is_none());
    let master_only_lines: HashSet<usize> = services
        .iter()
        .filter(|service| service.is_master_only)
        .map(|service| service.line)
        .collect();

    let mut groups =
        active_standby::merge_groups(std::mem::take(&mut source.vip_groups), vips, lost);
    let mut group_for_other_traffic = None;
    for group in &mut groups {
        for entry in built.iter_mut() {
            if master_only_lines.contains(&entry.line) && group.covers(&entry.service, vips) {
                active_standby::serve_on_master(group, hosts, entry, lost);
            }
        }
        active_standby::add_checks_to_directors(group, vips, built, lost);

        // A firewall mark may apply to any VIP.
        let vip_count = group.addresses.len();
        group
            .addresses
            .retain(|vip| !has_marks && !balanced_vips.contains(vip));
        let had_balanced_vips = group.addresses.len() < vip_count;
        // Without a VIP of its own, the group gets no service that could have these settings.
        if group.addresses.is_empty() {
            active_standby::drop_hooks(group, lost);
            active_standby::drop_routes(group, lost);
            group.checks.clear();
            group.links.clear();
            group.all_failed = AllFailed::Serve;
        }

        // On a router, or alongside an active/standby virtual server, the remaining traffic also
        // stays on the master.
        let keeps_other_traffic = source.globals.router || group.leader.is_some();
        if had_balanced_vips && keeps_other_traffic {
            group_for_other_traffic.get_or_insert_with(|| group.clone());
        } else if had_balanced_vips {
            source.to_review.push(Note::new(group.line, ALL_DIRECTORS));
        }

        if keeps_other_traffic || !group.addresses.is_empty() {
            source.unknown.append(&mut group.unknown);
            source
                .to_review
                .extend(active_standby::note_first_host(group, hosts));
        }
    }

    groups.retain(|group| !group.addresses.is_empty() || group.leader.is_some());
    if groups.is_empty() {
        groups.extend(group_for_other_traffic);
    }
    groups
}

fn drop_excess_services(built: &mut Vec<BuiltService>, lost: &mut Vec<Note>) {
    if let Some(BuiltService { line, .. }) = built.get(MAX_SERVICES) {
        let what = format_args!(
            "the VIPs without a virtual server need a service, but the limit of {MAX_SERVICES} is \
             reached. Move them to a second cluster"
        );
        lost.push(Note::new(*line, what));
        built.truncate(MAX_SERVICES);
    }
}

/// Renders a config, headed by the notes. Parts that would make it invalid are dropped with a note.
fn render(
    source: Source,
    vips: &[IpAddr],
    hosts: Vec<text::Host>,
    built: Vec<BuiltService>,
) -> Result<Imported, ImportErrors> {
    let Source {
        program,
        mut to_review,
        mut lost,
        mut unknown,
        ..
    } = source;

    let vips = vips.iter().map(|&vip| {
        let prefix = source.prefixes.get(&vip).copied();
        let prefix = prefix.filter(|length| needs_route(vip, *length, &source.directors));
        (vip, prefix)
    });
    let mut config = text::ConfigText {
        port_offset: source.port_offset,
        vips: vips.collect(),
        hosts,
        globals: source.globals,
        built,
    };
    validate::prune_until_valid(&mut config, &mut lost)?;

    if !source.needs_vips
        && let Some(converted) = addresses::convert(&config, &source.prefixes)
    {
        config = converted;
        to_review.extend(source.to_review_without_vips);
    } else {
        to_review.extend(source.to_review_with_vips);
        lost.extend(source.lost_with_vips);
    }
    to_review.extend(shared_scripts::notes(
        &source.tracked_scripts,
        &config.built,
    ));

    let mut seen = HashSet::new();
    to_review.retain(|note| seen.insert(note.what.clone()));
    lost.sort();
    lost.dedup();
    unknown.sort();
    unknown.dedup();

    let mut imported = Imported {
        yaml: config.text(),
        to_review,
        lost,
        unknown,
    };
    let header = header::render(program, &imported);
    imported.yaml.insert_str(0, &header);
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
fn note_owned_vips(hosts: &[Director], vips: &[IpAddr], lost: &mut Vec<Note>) {
    let host_addresses = hosts.iter().filter_map(|host| host.address);
    for address in host_addresses.filter(|address| vips.contains(address)) {
        lost.push(Note::general(format_args!(
            "{address} is both a VIP and a node's own address, which onemac does not support. \
             Give that node another address, and enter it as its `gossip` address"
        )));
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
        } else if let Some(address) = service.target.address()
            && elsewhere.contains(&address)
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

/// Collects distinct, valid VIPs, up to the limit for a cluster.
#[derive(Default)]
struct VipList {
    addresses: Vec<IpAddr>,
    known: HashSet<IpAddr>,
    /// The lines of the entries that exceeded the limit.
    excess_lines: Vec<usize>,
}

impl VipList {
    /// Returns whether the address is now in the list. `what` describes the entry in notes.
    fn add(&mut self, line: usize, address: IpAddr, what: &str, lost: &mut Vec<Note>) -> bool {
        if let Some(fault) = address_fault(address) {
            let what = format_args!(
                "the {what} {address} is skipped: it is {fault}, which cannot be a VIP"
            );
            lost.push(Note::new(line, what));
            return false;
        }

        if self.known.contains(&address) {
            return true;
        }
        if self.addresses.len() == MAX_VIPS {
            self.excess_lines.push(line);
            return false;
        }

        self.known.insert(address);
        self.addresses.push(address);
        true
    }

    fn note_excess(&self, lost: &mut Vec<Note>) {
        let Some(&line) = self.excess_lines.first() else {
            return;
        };

        let count = self.excess_lines.len();
        let what = format_args!(
            "{count} entries, starting with this one, exceed the limit of {MAX_VIPS} VIPs per \
             cluster. Move them to a second cluster"
        );
        lost.push(Note::new(line, what));
    }
}

/// Adds a placeholder to `vips` for each address family that has firewall mark services but no
/// listed VIP, because such services do not specify an address. Returns the placeholders.
fn add_placeholder_vips(
    services: &[VirtualService],
    lists_vips: bool,
    vips: &mut Vec<IpAddr>,
    to_review: &mut Vec<Note>,
) -> Vec<IpAddr> {
    let mut placeholder_vips = Vec::new();
    for service in services {
        let Target::Mark { mark, ipv6 } = service.target else {
            continue;
        };
        let has_placeholder = has_family(&placeholder_vips, ipv6);
        if has_placeholder || (lists_vips && has_family(vips, ipv6)) {
            continue;
        }
        let Some(vip) = unused_example_address(services, vips, ipv6) else {
            continue;
        };

        vips.push(vip);
        placeholder_vips.push(vip);
        to_review.push(Note::new(
            service.line,
            format_args!(
                "`vips`: replace {vip} with the address whose packets get the firewall mark {mark}"
            ),
        ));
    }
    placeholder_vips
}

fn has_family(addresses: &[IpAddr], ipv6: bool) -> bool {
    addresses.iter().any(|address| address.is_ipv6() == ipv6)
}

/// Returns an address from the documentation ranges that is neither a VIP nor a real server.
fn unused_example_address(
    services: &[VirtualService],
    vips: &[IpAddr],
    ipv6: bool,
) -> Option<IpAddr> {
    let servers = services.iter().flat_map(|service| &service.servers);
    let mut used: HashSet<IpAddr> = servers.map(|server| server.address).collect();
    used.extend(vips);

    let mut candidates = (1..=254_u8).map(|last| {
        if ipv6 {
            IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, last.into()))
        } else {
            IpAddr::V4(Ipv4Addr::new(192, 0, 2, last))
        }
    });
    candidates.find(|address| !used.contains(address))
}

/// Adds a note for each virtual service address that is not among the `named` VIPs. Does nothing if
/// the file lists no VIPs.
fn note_unlisted_vips(
    services: &[VirtualService],
    mut named: HashSet<IpAddr>,
    to_review: &mut Vec<Note>,
) {
    if named.is_empty() {
        return;
    }

    for service in services {
        if let Some(address) = service.target.address()
            && named.insert(address)
        {
            let what = format_args!(
                "`vips`: {address} is not in any `virtual_ipaddress`, but onemac will manage it \
                 as a VIP. Remove it from the hosts' interfaces, or from `vips`"
            );
            to_review.push(Note::new(service.line, what));
        }
    }
}
