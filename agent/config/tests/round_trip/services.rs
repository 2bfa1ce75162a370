//! Generates services.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use onemac_config::{
    Affinity, AllFailed, Host, Mode, PortRange, Portless, Protocol, Service, ServiceAddress,
    ServiceHost, Track,
};
use proptest::collection::{btree_map, btree_set, vec};
use proptest::option;
use proptest::prelude::*;

use super::backends::backends;
use super::checks::check;
use super::{address, keyword};

/// Returns the picked addresses in their original order, or an empty list if all are picked.
fn some_of(vips: &[IpAddr], picked: &[prop::sample::Index]) -> Vec<IpAddr> {
    let picked: BTreeSet<usize> = picked.iter().map(|index| index.index(vips.len())).collect();
    if picked.len() == vips.len() {
        Vec::new()
    } else {
        picked.into_iter().map(|i| vips[i]).collect()
    }
}

/// Assigns each service a subset of the hosts in arbitrary order, some with weights, and never only
/// hosts with weight 0.
pub fn choose_hosts(
    services: &mut [Service],
    hosts: &[Host],
    choices: &[Vec<(prop::sample::Index, Option<u8>)>],
) {
    for (service, choice) in services.iter_mut().zip(choices) {
        let mut taken = BTreeSet::new();
        for (index, weight) in choice {
            let host = &hosts[index.index(hosts.len())];
            if taken.insert(host.name.clone()) {
                let weight = weight
                    .filter(|_| service.mode != Mode::Single)
                    .map(|weight| weight.min(100));
                service.hosts.push(ServiceHost {
                    name: host.name.clone(),
                    weight,
                });
            }
        }
        let own = |name: &str| {
            hosts
                .iter()
                .find(|host| host.name == name)
                .map(|host| host.weight)
        };
        // A host's own weight of 0 applies to every service.
        let nobody = service
            .hosts
            .iter()
            .all(|host| host.weight == Some(0) || own(&host.name) == Some(0));
        let same = service.hosts.iter().all(|host| host.weight.is_none())
            && service
                .hosts
                .iter()
                .map(|host| &host.name)
                .eq(hosts.iter().map(|host| &host.name));
        if nobody || same {
            service.hosts.clear();
        }
    }
}

/// Generates services whose port ranges come from a single sorted set, so that they never overlap.
pub fn services(vips: Vec<IpAddr>) -> BoxedStrategy<Vec<Service>> {
    let protocols = btree_set(keyword::<Protocol>(), 1..3);
    let words = (
        keyword::<Mode>(),
        keyword::<Track>(),
        keyword::<Affinity>(),
        keyword::<AllFailed>(),
        any::<bool>(),
    );
    let own_vips = vec(any::<prop::sample::Index>(), 0..4).prop_map({
        let vips = vips.clone();
        move |picked| some_of(&vips, &picked)
    });
    let one = (
        protocols,
        words,
        own_vips,
        vec(check(false), 0..3),
        option::of(backends(vips)),
    );
    let names = btree_map("[a-z0-9-]{1,32}", one, 0..5);
    (
        names,
        btree_set(1..=u16::MAX, 20),
        any::<bool>(),
        addresses(),
    )
        .prop_map(|(names, ports, with_default, addresses)| {
            let ports: Vec<u16> = ports.into_iter().collect();
            let mut ranges = ports.chunks(2).map(|pair| PortRange {
                first: pair[0],
                last: pair[pair.len() - 1],
            });
            let mut services: Vec<Service> = names
                .into_iter()
                .filter(|(name, _)| name != "default")
                .map(
                    |(
                        name,
                        (
                            protocols,
                            (mode, track, affinity, all_failed, preempt),
                            vips,
                            check,
                            backends,
                        ),
                    )| {
                        Service {
                            name,
                            ports: ranges.by_ref().take(2).collect(),
                            protocols: protocols.into_iter().collect(),
                            portless: Vec::new(),
                            mode,
                            hosts: Vec::new(),
                            preempt: preempt && mode == Mode::Single,
                            preempt_delay: (preempt
                                && mode == Mode::Single
                                && all_failed == AllFailed::Serve
                                && backends.is_none())
                            .then_some(Duration::from_mins(1)),
                            affinity,
                            cut_connections: preempt && mode == Mode::Single,
                            follows: None,
                            track_interfaces: Vec::new(),
                            addresses: Vec::new(),
                            role_hooks: Vec::new(),
                            track,
                            vips,
                            all_failed,
                            check: check
                                .into_iter()
                                .take(if backends.is_some() { 1 } else { 3 })
                                .collect(),
                            backends,
                            ..Service::default()
                        }
                    },
                )
                .collect();
            let mut marks = BTreeSet::new();
            for service in &mut services {
                if let Some(backends) = &mut service.backends {
                    // The backends were generated for the full set of VIPs.
                    service.vips.clear();
                    backends.fwmark = backends.fwmark.filter(|mark| marks.insert(*mark));
                }
            }
            if with_default && let Some(last) = services.last_mut() {
                last.name = "default".to_owned();
                last.ports.clear();
                last.protocols.clear();
                last.vips.clear();
                last.cut_connections = false;
            }
            let takes_more = |service: &&mut Service| {
                !service.ports.is_empty()
                    && service.backends.is_none()
                    && service.affinity != Affinity::ClientPort
            };
            if let Some(service) = services.iter_mut().find(takes_more) {
                service.portless = vec![Portless::Esp, Portless::Gre];
            }
            if let Some(service) = services
                .iter_mut()
                .find(|it| it.mode == Mode::Single && it.backends.is_none())
            {
                service.addresses = addresses;
            }
            services
        })
        .boxed()
}

fn addresses() -> BoxedStrategy<Vec<ServiceAddress>> {
    let entry = (address(), 0..=1_u8, "[a-z][a-z0-9.]{0,10}[0-9]").prop_map(
        |(address, host_bits, interface)| {
            let bits = if address.is_ipv4() { 32 } else { 128 };
            ServiceAddress {
                address,
                prefix_length: bits - host_bits,
                interface,
            }
        },
    );
    vec(entry, 0..3).boxed()
}
