//! Active/standby services. As with VRRP, one host at a time serves a VIP that is not load
//! balanced, because the software behind it may depend on that.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{Backends, Mode, PortRange, Protocol, Service, ServiceHost, Track};

use super::allocate::Taken;
use super::text::Host;
use super::{Built, VipGroup};
use crate::notes::Note;

/// Restricts the VIP groups to the addresses in `vips`, removes duplicate addresses, and merges the
/// members of each sync group.
pub(super) fn merge_groups(
    holdings: Vec<VipGroup>,
    vips: &[IpAddr],
    lost: &mut Vec<Note>,
) -> Vec<VipGroup> {
    let mut joined: Vec<VipGroup> = Vec::new();
    let mut known = HashSet::new();
    for mut holding in holdings {
        holding.addresses.retain(|address| vips.contains(address));
        for address in holding
            .addresses
            .extract_if(.., |address| !known.insert(*address))
        {
            let what =
                format_args!("the VIP {address} is listed twice; only the first entry is used");
            lost.push(Note::new(holding.line, what));
        }
        match joined
            .iter_mut()
            .find(|first| first.group.is_some() && first.group == holding.group)
        {
            Some(first) => first.addresses.extend(holding.addresses),
            None if holding.addresses.is_empty() && holding.further.is_empty() => {}
            None => joined.push(holding),
        }
    }
    joined
}

/// Without preemption, the files do not show which node is the master, but a new cluster starts on
/// its first host.
pub(super) fn note_first_host(holding: &VipGroup, hosts: &[Host]) -> Option<Note> {
    let first = &hosts.get(*holding.order.first()?)?.name;
    let what = format!(
        "the cutover makes {first} active, but without preemption another node may be the current \
         master. If so, list that one first in the service's `hosts`. `onemac doctor` checks this"
    );
    (!holding.preempt).then(|| Note::new(holding.line, what))
}

/// Turns a virtual server whose real server is always the VRRP master into an active/standby
/// service.
pub(super) fn serve_on_master(
    holding: &mut VipGroup,
    hosts: &[Host],
    (line, service): &mut Built,
    lost: &mut Vec<Note>,
) {
    let Service {
        mode,
        hosts,
        preempt,
        preempt_delay,
        role_hooks,
        track,
        ..
    } = held(holding, hosts);
    // The hooks must run only once, however many services use the VIPs.
    service.role_hooks.extend(role_hooks);
    holding.hooks.clear();
    (service.mode, service.hosts, service.preempt) = (mode, hosts, preempt);
    if service
        .backends
        .as_ref()
        .is_some_and(|backends| backends.check.is_some())
    {
        let what = "each node is its own only real server. When its check fails, keepalived keeps \
                    the VIP there and clients get no reply, unless a `notify_down` script stops \
                    it. onemac fails over to the next host instead. If you do not want that, \
                    remove the service's check";
        lost.push(Note::new(*line, what));
    }
    // Forwarding to the host itself only matters if it changes the port or has a fallback.
    let is_plain = |backends: &mut Backends| {
        backends.sorry.is_none() && backends.servers.iter().all(|server| server.port.is_none())
    };
    if let Some(backends) = service.backends.take_if(is_plain) {
        (service.check, service.track) = (Vec::from_iter(backends.check), track);
    }
    service.cut_connections =
        service.backends.is_none() && (!service.check.is_empty() || holding.is_tracked());
    if service.backends.is_none() && service.check.is_empty() {
        (service.check, service.all_failed) = (holding.checks.clone(), holding.all_failed);
        service.preempt_delay = preempt_delay;
    } else if preempt_delay.is_some() {
        let what = format_args!(
            "`preempt_delay` cannot be combined with the real server settings of the service {}, \
             so the preferred host takes over again at once. Set `preempt: false` to fail back by \
             hand",
            service.name
        );
        lost.push(Note::new(holding.line, what));
    }
}

/// Applies a VIP group's checks to the virtual servers on its VIPs, where they determine whether a
/// host may act as director.
pub(super) fn check_directors(
    holding: &VipGroup,
    vips: &[IpAddr],
    built: &mut [Built],
    lost: &mut Vec<Note>,
) {
    for (_, service) in built
        .iter_mut()
        .filter(|(_, service)| holding.covers(service, vips))
    {
        let has_checks = holding
            .checks
            .iter()
            .all(|check| service.check.contains(check));
        let agrees = service.all_failed == holding.all_failed;
        if agrees {
            service
                .track_interfaces
                .extend(holding.links.iter().cloned());
            service.track_interfaces.sort();
            service.track_interfaces.dedup();
        }
        let why = if has_checks && (agrees || holding.links.is_empty()) {
            continue;
        } else if !has_checks
            && service
                .backends
                .as_ref()
                .is_some_and(|backends| backends.check.is_none())
        {
            "a `check` only applies to the directors if the service also has a `backends.check`. \
             Add both"
        } else if !agrees {
            "the directors and the real servers would need different `all_failed` settings. Choose \
             one, and add a `check` or `track_interfaces` to the service"
        } else {
            service.check.extend(holding.checks.iter().cloned());
            continue;
        };
        let what = format_args!(
            "`track_script` or `track_interface` does not apply to the service {}: {why}",
            service.name
        );
        lost.push(Note::new(holding.line, what));
    }
}

/// Reports the hooks of a VIP group that has only load-balanced VIPs, and removes them.
pub(super) fn drop_hooks(holding: &mut VipGroup, lost: &mut Vec<Note>) {
    let what = "this script will not run, because every host is an active director for the \
                instance's VIPs. To keep it, give a service `mode: single` and add the script to \
                its `role_hooks`";
    lost.extend(
        holding
            .hooks
            .drain(..)
            .map(|(line, _)| Note::new(line, what)),
    );
}

/// Builds the services for VIPs without virtual servers: a single one if all VIP groups follow the
/// same rules, and otherwise one per group.
pub(super) fn services(
    holdings: &[VipGroup],
    hosts: &[Host],
    taken: &mut Taken,
    is_router: bool,
    lost: &mut Vec<Note>,
) -> Vec<Built> {
    let Some(first) = holdings.first() else {
        return Vec::new();
    };
    let rules = |of: &VipGroup| {
        (
            of.order.clone(),
            of.preempt,
            of.delay,
            of.checks.clone(),
            of.links.clone(),
            of.all_failed,
        )
    };
    let merged = VipGroup {
        hooks: holdings.iter().flat_map(|it| it.hooks.clone()).collect(),
        further: holdings.iter().flat_map(|it| it.further.clone()).collect(),
        ..first.clone()
    };
    let mut named = |holding: &VipGroup, vips: Vec<IpAddr>| {
        let service = Service {
            name: taken.name(&holding.name),
            ports: vec![PortRange {
                first: 1,
                last: u16::MAX,
            }],
            protocols: vec![Protocol::Tcp, Protocol::Udp],
            vips,
            all_failed: holding.all_failed,
            // keepalived leaves no client on a node whose check has failed, such as a former
            // database primary.
            cut_connections: holding.is_tracked(),
            ..held(holding, hosts)
        };
        (holding.line, service)
    };
    let mut built = Vec::new();
    let default = if let Some(other) = holdings.iter().find(|other| rules(other) != rules(first)) {
        built.extend(
            holdings
                .iter()
                .map(|holding| named(holding, holding.addresses.clone())),
        );
        if is_router {
            let what = format_args!(
                "instance {}: all VIPs share one MAC address, so forwarded traffic cannot be \
                 divided by gateway address. It all follows instance {}. To let every host \
                 forward, give the service `default` its own `check` instead of `follows`",
                other.name, first.name
            );
            lost.push(Note::new(other.line, what));
            Service {
                follows: Some(built[0].1.name.clone()),
                ..Service::default()
            }
        } else {
            // The remaining traffic is neither TCP nor UDP.
            Service {
                mode: Mode::Single,
                ..Service::default()
            }
        }
    } else if first.is_tracked() {
        // The service `default` can neither be silent nor cut connections.
        built.push(named(
            &merged,
            holdings
                .iter()
                .flat_map(|holding| holding.addresses.clone())
                .collect(),
        ));
        Service {
            follows: Some(built[0].1.name.clone()),
            ..Service::default()
        }
    } else {
        held(&merged, hosts)
    };
    // A router's NAT rules need conntrack for UDP too.
    built.push((
        first.line,
        if is_router {
            Service {
                track: Track::Sessions,
                ..default
            }
        } else {
            default
        },
    ));
    built
}

fn held(holding: &VipGroup, hosts: &[Host]) -> Service {
    let order = holding.order.iter().filter_map(|index| hosts.get(*index));
    Service {
        mode: Mode::Single,
        hosts: order
            .map(|host| ServiceHost {
                name: host.name.clone(),
                weight: None,
            })
            .collect(),
        preempt: holding.preempt,
        preempt_delay: holding.delay.map(|delay| delay.max(Duration::from_secs(1))),
        // keepalived exempts nothing from conntrack, so the host's NAT rules apply to UDP too.
        track: Track::Always,
        addresses: holding.further.clone(),
        check: holding.checks.clone(),
        track_interfaces: holding.links.clone(),
        role_hooks: holding.hooks.iter().map(|(_, hook)| hook.clone()).collect(),
        ..Service::default()
    }
}
