//! Maps clients to real servers. The kernel hashes a client to a slot, and this module assigns each
//! slot a server.

use std::collections::BTreeMap;

use onemac_config::{Affinity, Backends, Flag, Netmask, Scheduler, ServerAddress, Service};
use onemac_core::delivery::IpVersion;

use crate::pool::{self, Target};
use crate::{maglev, ramp};

/// Number of slots. Maglev hashing requires a prime.
pub const SLOTS: u32 = 1021;

/// Returns the index into `targets` for each slot, or nothing if no server accepts clients of this
/// IP version.
///
/// A server that is not `reachable` gets no slots, unless there is no other server. `all` lists the
/// cluster's services.
pub fn assign(
    all: &[Service],
    service: &Service,
    targets: &[Target],
    version: IpVersion,
    reachable: impl Fn(&Target) -> bool,
) -> Vec<u16> {
    let Some(backends) = &service.backends else {
        return Vec::new();
    };

    let some_reachable = targets
        .iter()
        .any(|target| *target.weight.get(version) > 0 && reachable(target));
    // A server's name determines its slots. Services linked by `follows` omit the port from it, so
    // that they send a client to the same machine.
    let names = match companions(all, service).next() {
        Some(_) => machine_names(targets),
        None => targets.iter().map(name).collect(),
    };

    let scheduler = ramp::scheduler(backends, targets);
    let mut current_weights = Vec::new();
    let mut usual_weights = Vec::new();
    for (name, target) in names.into_iter().zip(targets) {
        let current = if some_reachable && !reachable(target) {
            0
        } else {
            *target.weight.get(version)
        };
        // A server that is out of service keeps its place in the usual table, so that only its own
        // slots move.
        let usual = if current == 0 && pool::serves(backends.method, target.address, version) {
            target.usual_weight
        } else {
            current
        };

        current_weights.push((name.clone(), scheduled_weight(scheduler, current)));
        usual_weights.push((name, scheduled_weight(scheduler, usual)));
    }

    maglev::slots_with_failover(&usual_weights, &current_weights, SLOTS)
}

/// Returns the weight as the scheduler sees it. Round robin treats all non-zero weights alike.
pub(crate) fn scheduled_weight(scheduler: Scheduler, weight: u16) -> u16 {
    if scheduler == Scheduler::Rr {
        weight.min(1)
    } else {
        weight
    }
}

/// Returns the client properties that are hashed to select a server. Schedulers that ignore the
/// client distribute individual connections.
pub fn affinity(backends: &Backends) -> Affinity {
    let with_port = backends
        .flags
        .iter()
        .any(|flag| matches!(flag, Flag::ShPort | Flag::MhPort | Flag::Flag2));

    match (backends.persistence, backends.netmask, backends.scheduler) {
        (Some(_), Some(Netmask::V4(24) | Netmask::V6(64)), _) => Affinity::Network,
        (Some(_), _, _) => Affinity::Client,
        (None, _, Scheduler::Mh | Scheduler::Sh) if !with_port => Affinity::Client,
        (None, ..) => Affinity::ClientPort,
    }
}

/// Returns the other services that are linked to this one by `follows` and forward to some of the
/// same machines.
pub fn companions<'a>(
    all: &'a [Service],
    service: &'a Service,
) -> impl Iterator<Item = &'a Service> {
    all.iter().filter(move |other| {
        other.name != service.name
            && other.leader_name() == service.leader_name()
            && machines(other).any(|machine| machines(service).any(|own| own == machine))
    })
}

fn machines(service: &Service) -> impl Iterator<Item = ServerAddress> {
    service
        .backends
        .iter()
        .flat_map(|backends| &backends.servers)
        .map(|server| server.address)
}

/// Names the servers without their ports, so that companion services give each slot to the same
/// machine. Further servers on one machine are numbered in the order of their ports.
fn machine_names(targets: &[Target]) -> Vec<String> {
    let mut ordered: Vec<_> = targets.iter().enumerate().collect();
    // Removed servers come last, because directors forget them at different times.
    ordered.sort_by_key(|(_, target)| (target.removed, target.port));

    let mut names = vec![String::new(); targets.len()];
    let mut counts = BTreeMap::<String, u32>::new();
    for (index, target) in ordered {
        let machine = address_name(target.address);
        let count = counts.entry(machine.clone()).or_default();
        *count += 1;
        names[index] = if *count == 1 {
            machine
        } else {
            format!("{machine}#{count}")
        };
    }
    names
}

/// Returns a server name that contains only letters, digits, dots and underscores.
pub fn name(target: &Target) -> String {
    let address = address_name(target.address);
    match target.port {
        Some(port) => format!("{address}_{port}"),
        None => address,
    }
}

/// Returns the address and port from which [`name`] has built a name.
pub fn parse_name(name: &str) -> Option<(ServerAddress, Option<u16>)> {
    let (address, port) = match name.split_once('_') {
        Some((address, port)) => (address, Some(port.parse().ok()?)),
        None => (name, None),
    };
    if address == "local" {
        return Some((ServerAddress::Local, port));
    }

    let as_ipv6 = address.replace('.', ":");
    let ip = address.parse().or_else(|_| as_ipv6.parse()).ok()?;
    Some((ServerAddress::Ip(ip), port))
}

fn address_name(address: ServerAddress) -> String {
    match address {
        ServerAddress::Local => "local".to_owned(),
        ServerAddress::Ip(address) => address.to_string().replace(':', "."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example;

    #[test]
    fn names_can_be_parsed() {
        for server in ["local", "192.0.2.1", "2001:db8::1", "1:2::3"] {
            let (address, _) = crate::changes::parse(server).unwrap();
            let name = address_name(address);
            assert_eq!(parse_name(&name), Some((address, None)));
            assert_eq!(parse_name(&(name + "_80")), Some((address, Some(80))));
        }
    }

    /// Returns a NAT service with one server for each port on each of three machines.
    fn service(name: &str, follows: Option<&str>, ports: &[u16]) -> Service {
        let on = |machine| {
            ports
                .iter()
                .map(move |port| format!("{{ address: 10.0.0.{machine}, port: {port} }}"))
        };
        let servers = (1..=3).flat_map(on).collect::<Vec<_>>().join(", ");
        let web = example::web(&format!("method: nat, servers: [{servers}]"));
        Service {
            name: name.into(),
            follows: follows.map(Into::into),
            ..web
        }
    }

    fn machines(all: &[Service], index: usize) -> Vec<ServerAddress> {
        let backends = all[index].backends.as_ref().unwrap();
        let targets = pool::targets(backends, &pool::configured(backends));
        let slots = assign(all, &all[index], &targets, IpVersion::V4, |_| true);
        assert_eq!(slots.len(), SLOTS as usize);
        slots
            .into_iter()
            .map(|slot| targets[usize::from(slot)].address)
            .collect()
    }

    #[test]
    fn linked_services_choose_the_same_machines() {
        for all in [
            [
                service("web", None, &[8080]),
                service("tls", Some("web"), &[8443]),
            ],
            [
                service("web", Some("default"), &[8080]),
                service("tls", Some("default"), &[8443]),
            ],
            [
                service("web", None, &[8080, 8081]),
                service("tls", Some("web"), &[8444, 8443]),
            ],
        ] {
            assert!(
                machines(&all, 0) == machines(&all, 1),
                "{:?}",
                all[0].backends
            );
        }
    }

    /// The hash must not change, because directors of two releases must choose the same servers
    /// during an upgrade.
    #[test]
    fn unlinked_services_hash_the_port() {
        let all = [service("web", None, &[8080]), service("tls", None, &[8443])];
        let names = [1, 2, 3].map(|machine| (format!("10.0.0.{machine}_8080"), 1));
        let address = |slot: u16| ServerAddress::Ip([10, 0, 0, slot as u8 + 1].into());
        assert!(
            machines(&all, 0)
                .into_iter()
                .eq(maglev::slots(&names, SLOTS).into_iter().map(address))
        );
    }
}
