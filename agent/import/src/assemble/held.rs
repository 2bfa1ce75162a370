//! Addresses without virtual servers: one host at a time has them, as with VRRP, since servers behind them may rely on that.

use std::net::IpAddr;
use std::time::Duration;

use onemac_definition::{AllFailed, Mode, PortRange, Protocol, Service, ServiceHost};

use super::reach::Taken;
use super::text::Host;
use super::{Built, Holding};
use crate::notes::Note;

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
    // With two hosts, an address that prefers this one determines the order.
    if holdings.iter().any(|holding| holding.preempt)
        && (hosts.len() > 2 || holdings.iter().all(|h| !h.is_first))
    {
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
