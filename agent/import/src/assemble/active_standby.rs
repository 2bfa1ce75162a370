//! Active/standby services. As with VRRP, one host at a time serves a VIP that is not load
//! balanced, because the software behind it may depend on that.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{
    Backends, Mode, PortRange, Protocol, Service, ServiceHost, ServiceRoute, Track,
};

use super::allocate::Taken;
use super::text::Host;
use super::{BuiltService, VipGroup};
use crate::notes::Note;

/// Restricts the VIP groups to the addresses in `vips`, removes duplicate addresses, and merges the
/// members of each sync group.
pub(super) fn merge_groups(
    vip_groups: Vec<VipGroup>,
    vips: &[IpAddr],
    lost: &mut Vec<Note>,
) -> Vec<VipGroup> {
    let mut joined: Vec<VipGroup> = Vec::new();
    let mut known = HashSet::new();
    for mut vip_group in vip_groups {
        vip_group.addresses.retain(|address| vips.contains(address));
        let duplicates = vip_group
            .addresses
            .extract_if(.., |address| !known.insert(*address));
        for address in duplicates {
            let what =
                format_args!("the VIP {address} is listed twice; only the first entry is used");
            lost.push(Note::new(vip_group.line, what));
        }

        let same_sync_group = joined
            .iter_mut()
            .find(|first| first.group.is_some() && first.group == vip_group.group);
        match same_sync_group {
            Some(first) => first.addresses.extend(vip_group.addresses),
            None if vip_group.addresses.is_empty() && vip_group.further.is_empty() => {}
            None => joined.push(vip_group),
        }
    }
    joined
}

/// Without preemption, the files do not show which node is the master, but a new cluster starts on
/// its first host.
pub(super) fn note_first_host(vip_group: &VipGroup, hosts: &[Host]) -> Option<Note> {
    if vip_group.preempt {
        return None;
    }

    let first = &hosts.get(*vip_group.order.first()?)?.name;
    let what = format!(
        "the cutover makes {first} active, but without preemption another node may be the current \
         master. If so, list that one first in the service's `hosts`. `onemac doctor` checks this"
    );
    Some(Note::new(vip_group.line, what))
}

/// Turns a virtual server whose real server is always the VRRP master into an active/standby
/// service.
pub(super) fn serve_on_master(
    vip_group: &mut VipGroup,
    hosts: &[Host],
    BuiltService { line, service }: &mut BuiltService,
    lost: &mut Vec<Note>,
) {
    let template = single_mode_service(vip_group, hosts);
    service.mode = template.mode;
    service.hosts = template.hosts;
    service.preempt = template.preempt;

    // VRRP moves an address with all of its ports.
    service.follows = template.follows;
    vip_group.leader.get_or_insert(service.name.clone());

    // The hooks must run only once, however many services use the VIPs.
    service.role_hooks.extend(template.role_hooks);
    vip_group.hooks.clear();
    service.routes.append(&mut vip_group.routes);

    if service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.check.is_some())
    {
        let what = "each node is its own only real server. When its check fails, keepalived keeps \
                    the VIP there and clients get no reply, unless a `notify_down` script stops \
                    it. onemac fails over to the next host instead. If you do not want that, \
                    remove the service's check. Without `preempt`, clients do not return to a \
                    host that has failed. Services with `follows` move along, but keep their open \
                    connections until `timing.drain_timeout`";
        lost.push(Note::new(*line, what));
    }

    if let Some(backends) = service
        .backends
        .take_if(|backends| !needs_forwarding(backends))
    {
        service.check = Vec::from_iter(backends.check);
        service.track = template.track;
    }
    let can_cut = service.backends.is_none() && service.follows.is_none();
    service.cut_connections =
        can_cut && (!service.check.is_empty() || vip_group.has_checks_or_links());

    if service.backends.is_none() && service.check.is_empty() {
        service.check = vip_group.checks.clone();
        service.all_failed = vip_group.all_failed;
        service.preempt_delay = template.preempt_delay;
    } else if template.preempt_delay.is_some() {
        let what = format_args!(
            "`preempt_delay` cannot be combined with the real server settings of the service {}, \
             so the preferred host takes over again at once. Set `preempt: false` to fail back by \
             hand",
            service.name
        );
        lost.push(Note::new(vip_group.line, what));
    }
}

/// Forwarding to the host itself only matters if it changes the port or has a fallback.
fn needs_forwarding(backends: &Backends) -> bool {
    backends.sorry.is_some() || backends.servers.iter().any(|server| server.port.is_some())
}

/// Applies a VIP group's checks to the virtual servers on its VIPs, where they determine whether a
/// host may act as director.
pub(super) fn add_checks_to_directors(
    vip_group: &VipGroup,
    vips: &[IpAddr],
    built: &mut [BuiltService],
    lost: &mut Vec<Note>,
) {
    for BuiltService { service, .. } in built {
        if !vip_group.covers(service, vips) {
            continue;
        }

        if let Err(why) = add_tracking(vip_group, service) {
            let what = format_args!(
                "`track_script` or `track_interface` does not apply to the service {}: {why}",
                service.name
            );
            lost.push(Note::new(vip_group.line, what));
        }
    }
}

/// Adds a group's links and checks to a service. Returns the reason if some cannot be added.
fn add_tracking(vip_group: &VipGroup, service: &mut Service) -> Result<(), &'static str> {
    let same_all_failed = service.all_failed == vip_group.all_failed;
    if same_all_failed {
        service
            .track_interfaces
            .extend(vip_group.links.iter().cloned());
        service.track_interfaces.sort();
        service.track_interfaces.dedup();
    }

    let has_checks = vip_group
        .checks
        .iter()
        .all(|check| service.check.contains(check));
    if has_checks && (same_all_failed || vip_group.links.is_empty()) {
        return Ok(());
    }

    let has_unchecked_servers = service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.check.is_none());
    if !has_checks && has_unchecked_servers {
        return Err(
            "a `check` only applies to the directors if the service also has a `backends.check`. \
             Add both",
        );
    }
    if !same_all_failed {
        return Err(
            "the directors and the real servers would need different `all_failed` settings. Choose \
             one, and add a `check` or `track_interfaces` to the service",
        );
    }

    service.check.extend(vip_group.checks.iter().cloned());
    Ok(())
}

/// Reports the hooks of a VIP group that has only load-balanced VIPs, and removes them.
pub(super) fn drop_hooks(vip_group: &mut VipGroup, lost: &mut Vec<Note>) {
    let what = "this script will not run, because every host is an active director for the \
                instance's VIPs. To keep it, give a service `mode: single` and add the script to \
                its `role_hooks`";
    for (line, _) in vip_group.hooks.drain(..) {
        lost.push(Note::new(line, what));
    }
}

/// Reports the routes of a VIP group that has only load-balanced VIPs, and removes them.
pub(super) fn drop_routes(vip_group: &mut VipGroup, lost: &mut Vec<Note>) {
    if !vip_group.routes.is_empty() {
        let what = "`virtual_routes` is not imported, because every host is an active director. \
                    Add the routes to each host's network configuration, without a VIP as `src`";
        lost.push(Note::new(vip_group.line, what));
        vip_group.routes.clear();
    }
}

/// Builds the services for VIPs without virtual servers. The last one is the service `default`.
///
/// If the VIP groups' rules differ, each group with VIPs gets a service for all ports. Otherwise,
/// they share one such service if they have checks or tracked links, and `default` alone serves
/// them if they do not.
pub(super) fn services(
    vip_groups: &[VipGroup],
    hosts: &[Host],
    taken: &mut Taken,
    is_router: bool,
    lost: &mut Vec<Note>,
) -> Vec<BuiltService> {
    let Some(first) = vip_groups.first() else {
        return Vec::new();
    };
    let merged = VipGroup {
        hooks: vip_groups
            .iter()
            .flat_map(|group| group.hooks.clone())
            .collect(),
        further: vip_groups
            .iter()
            .flat_map(|group| group.further.clone())
            .collect(),
        routes: distinct_routes(vip_groups),
        ..first.clone()
    };
    let differing = vip_groups
        .iter()
        .find(|other| !has_same_rules(other, first));

    let mut built = Vec::new();
    let mut default = if let Some(other) = differing {
        for vip_group in vip_groups.iter().filter(|it| !it.addresses.is_empty()) {
            built.push(all_ports_service(
                vip_group,
                vip_group.addresses.clone(),
                hosts,
                taken,
            ));
        }

        if let Some(follower) = follower_of_virtual_server(vip_groups, lost) {
            follower
        } else if is_router {
            let what = format_args!(
                "instance {}: all VIPs share one MAC address, so forwarded traffic cannot be \
                 divided by gateway address. It all follows instance {}. To let every host \
                 forward, give the service `default` its own `check` instead of `follows`",
                other.name, first.name
            );
            lost.push(Note::new(other.line, what));
            follower_of(&built[0].service)
        } else {
            // The remaining traffic is neither TCP nor UDP.
            Service {
                mode: Mode::Single,
                ..Service::default()
            }
        }
    } else if first.has_checks_or_links() {
        // The service `default` can neither be silent nor cut connections.
        let vips = vip_groups
            .iter()
            .flat_map(|vip_group| vip_group.addresses.clone());
        built.push(all_ports_service(&merged, vips.collect(), hosts, taken));
        follower_of(&built[0].service)
    } else {
        single_mode_service(&merged, hosts)
    };

    // A router's UDP flows depend on their conntrack entries.
    if is_router {
        default.track = Track::Sessions;
    }
    built.push(BuiltService {
        line: first.line,
        service: default,
    });
    built
}

fn distinct_routes(vip_groups: &[VipGroup]) -> Vec<ServiceRoute> {
    let mut routes = Vec::new();
    for route in vip_groups.iter().flat_map(|group| &group.routes) {
        if !routes.contains(route) {
            routes.push(route.clone());
        }
    }
    routes
}

/// Builds a service `default` that follows the first active/standby virtual server, if any.
fn follower_of_virtual_server(vip_groups: &[VipGroup], lost: &mut Vec<Note>) -> Option<Service> {
    let mut leaders = vip_groups
        .iter()
        .filter_map(|group| Some((group.line, group.leader.as_ref()?)));
    let (_, first) = leaders.next()?;

    for (line, leader) in leaders {
        let what = format!(
            "all ports without a virtual server move with the service {first}. If clients use \
             other ports of this instance's VIPs, add a service for them with `follows: {leader}`"
        );
        lost.push(Note::new(line, what));
    }
    Some(Service {
        follows: Some(first.clone()),
        ..Service::default()
    })
}

fn has_same_rules(one: &VipGroup, other: &VipGroup) -> bool {
    one.leader == other.leader
        && one.order == other.order
        && one.preempt == other.preempt
        && one.delay == other.delay
        && one.checks == other.checks
        && one.links == other.links
        && one.all_failed == other.all_failed
}

fn follower_of(leader: &Service) -> Service {
    Service {
        follows: Some(leader.follows.as_ref().unwrap_or(&leader.name).clone()),
        ..Service::default()
    }
}

/// Builds a service, named after the group, for all TCP and UDP traffic to `vips`.
fn all_ports_service(
    vip_group: &VipGroup,
    vips: Vec<IpAddr>,
    hosts: &[Host],
    taken: &mut Taken,
) -> BuiltService {
    let service = Service {
        name: taken.reserve_name(&vip_group.name),
        ports: vec![PortRange {
            first: 1,
            last: u16::MAX,
        }],
        protocols: vec![Protocol::Tcp, Protocol::Udp],
        vips,
        all_failed: vip_group.all_failed,
        // keepalived leaves no client on a node whose check has failed, such as a former
        // database primary.
        cut_connections: vip_group.has_checks_or_links() && vip_group.leader.is_none(),
        ..single_mode_service(vip_group, hosts)
    };
    BuiltService {
        line: vip_group.line,
        service,
    }
}

/// Builds the service `default` with a group's failover rules.
fn single_mode_service(vip_group: &VipGroup, hosts: &[Host]) -> Service {
    let order = vip_group.order.iter().filter_map(|index| hosts.get(*index));
    // A follower waits for its leader.
    let delay = if vip_group.leader.is_none() {
        vip_group.delay
    } else {
        None
    };

    Service {
        follows: vip_group.leader.clone(),
        mode: Mode::Single,
        hosts: order
            .map(|host| ServiceHost {
                name: host.name.clone(),
                weight: None,
            })
            .collect(),
        preempt: vip_group.preempt,
        preempt_delay: delay.map(|delay| delay.max(Duration::from_secs(1))),
        addresses: vip_group.further.clone(),
        routes: vip_group.routes.clone(),
        check: vip_group.checks.clone(),
        track_interfaces: vip_group.links.clone(),
        role_hooks: vip_group
            .hooks
            .iter()
            .map(|(_, hook)| hook.clone())
            .collect(),
        ..Service::default()
    }
}
