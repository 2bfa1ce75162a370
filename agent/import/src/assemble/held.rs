//! Addresses without virtual servers: one host at a time has them, as with VRRP, since servers behind them may rely on that.

use std::collections::HashSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_definition::{AllFailed, Mode, PortRange, Protocol, Service, ServiceHost};

use super::reach::Taken;
use super::text::Host;
use super::{Built, Holding};
use crate::notes::Note;

/// The holdings with those of their addresses that are shared, each address once. The holdings of a group become one.
pub(super) fn together(holdings: Vec<Holding>, vips: &[IpAddr], lost: &mut Vec<Note>) -> Vec<Holding> {
    let mut joined: Vec<Holding> = Vec::new();
    let mut known = HashSet::new();
    for mut holding in holdings {
        holding.addresses.retain(|address| vips.contains(address));
        let twice: Vec<IpAddr> =
            holding.addresses.extract_if(.., |address| !known.insert(*address)).collect();
        for address in twice {
            lost.push(Note::new(
                holding.line,
                format_args!("the address {address} is there twice: its first place holds"),
            ));
        }
        match joined.iter_mut().find(|first| first.group.is_some() && first.group == holding.group) {
            Some(first) => first.addresses.extend(holding.addresses),
            None if holding.addresses.is_empty() => {}
            None => joined.push(holding),
        }
    }
    joined
}

/// Gives the holding's check to the services that forward at its addresses: it says whether a director is fit.
pub(super) fn judge_directors(holding: &Holding, vips: &[IpAddr], built: &mut [Built], lost: &mut Vec<Note>) {
    let Some(check) = &holding.check else { return };
    for (_, service) in built {
        let own = if service.vips.is_empty() { vips } else { &service.vips };
        let held = own.iter().filter(|vip| holding.addresses.contains(vip)).count();
        let why = if held == 0 || service.check.as_ref() == Some(check) {
            continue;
        } else if service.check.is_some() {
            "it has the script of another instance as its `check`; let that command try both"
        } else if service.backends.as_ref().is_none_or(|backends| backends.check.is_none()) {
            "its `check` judges directors only beside a `backends.check`; write both"
        } else if service.all_failed != holding.all_failed {
            "one `all_failed` holds for its directors and its servers; choose it, and write the script as its `check`"
        } else {
            service.check = Some(check.clone());
            continue;
        };
        lost.push(Note::new(
            holding.line,
            format_args!("`track_script` for the service {}: {why}", service.name),
        ));
    }
}

/// The service `default` for all addresses, with a further service for each holding if these prefer different hosts.
pub(super) fn services(
    holdings: &[Holding],
    hosts: &[Host],
    taken: &mut Taken,
    placeholders: &mut Vec<Note>,
) -> Vec<Built> {
    let Some(first) = holdings.first() else { return Vec::new() };
    let rules = |of: &Holding| (of.is_first, of.preempt, of.delay, of.check.clone(), of.all_failed);
    let mut built = Vec::new();
    let mut named = |holding: &Holding, vips: Vec<IpAddr>| {
        let ports = vec![PortRange { first: 1, last: u16::MAX }];
        let protocols = vec![Protocol::Tcp, Protocol::Udp];
        let (name, all_failed) = (taken.name(&holding.name), holding.all_failed);
        (holding.line, Service { name, ports, protocols, vips, all_failed, ..held(holding, hosts) })
    };
    if holdings.iter().any(|other| rules(other) != rules(first)) {
        built.extend(holdings.iter().map(|holding| named(holding, holding.addresses.clone())));
        // Remaining traffic is neither TCP nor UDP.
        built.push((first.line, Service { mode: Mode::Single, ..Service::default() }));
    } else if first.all_failed == AllFailed::Silent {
        // The service `default` cannot be silent.
        let service = named(first, holdings.iter().flat_map(|holding| holding.addresses.clone()).collect());
        let follows = Some(service.1.name.clone());
        built.extend([service, (first.line, Service { follows, ..Service::default() })]);
    } else {
        built.push((first.line, held(first, hosts)));
    }
    // With two hosts, an address that prefers this one determines the order, unless another one does so with another priority.
    let preferred: HashSet<u8> = holdings.iter().filter(|h| h.is_first).map(|h| h.priority).collect();
    if holdings.iter().any(|holding| holding.preempt) && (hosts.len() > 2 || preferred.len() != 1) {
        placeholders.push(Note::general(
            "`hosts` of the services: write them in the order of their priorities, which this file does not say of other hosts",
        ));
    }
    placeholders.push(Note::general(
        "`services`: one host at a time has an address, as with VRRP; remove `services` to have all hosts share them",
    ));
    built
}

fn held(holding: &Holding, hosts: &[Host]) -> Service {
    let mut order: Vec<ServiceHost> =
        hosts.iter().map(|host| ServiceHost { name: host.name.clone(), weight: None }).collect();
    if !holding.is_first && !order.is_empty() {
        order.rotate_left(1);
    }
    Service {
        mode: Mode::Single,
        hosts: order,
        preempt: holding.preempt,
        preempt_delay: holding.delay.map(|delay| delay.max(Duration::from_secs(1))),
        check: holding.check.clone(),
        ..Service::default()
    }
}
