//! Example-based tests, and property tests that apply changes to a model of the kernel's table.

use proptest::prelude::*;

use super::*;
use crate::table::{Flags, Method, Protocol, Traffic};

fn key(port: u16) -> Key {
    Key::Address {
        address: [192, 0, 2, 80].into(),
        protocol: Protocol::Tcp,
        port,
    }
}

fn server(last: u8, weight: u32) -> Destination {
    Destination {
        address: [10, 0, 0, last].into(),
        port: 80,
        method: Method::Route,
        weight,
        u_threshold: 0,
        l_threshold: 0,
    }
}

fn service(port: u16, scheduler: &str, servers: &[(u8, u32)]) -> Service {
    Service {
        key: key(port),
        scheduler: scheduler.into(),
        flags: Flags::default(),
        persistence_s: None,
        netmask_bits: 32,
        destinations: servers
            .iter()
            .map(|(last, weight)| server(*last, *weight))
            .collect(),
    }
}

/// A service whose servers have these numbers of active connections.
fn present(service: Service, active: &[u32]) -> ServiceState {
    let usage = active
        .iter()
        .map(|active| Usage {
            active: *active,
            ..Usage::default()
        })
        .collect();
    ServiceState {
        service,
        traffic: Traffic::default(),
        usage,
    }
}

fn commands(present: &[ServiceState], wanted: &[Service]) -> Vec<String> {
    let own = present.iter().map(|present| present.service.key).collect();
    difference(present, wanted, &own)
        .unwrap()
        .iter()
        .map(ToString::to_string)
        .collect()
}

#[test]
fn drains_server_before_removing_it() {
    let wanted = [service(80, "rr", &[(1, 1), (3, 1)])];
    let table = |weight, active| {
        [present(
            service(80, "wlc", &[(1, 1), (2, weight)]),
            &[4, active],
        )]
    };
    assert_eq!(
        commands(&table(1, 1), &wanted),
        [
            "ipvsadm -E -t 192.0.2.80:80 -s rr",
            "ipvsadm -a -t 192.0.2.80:80 -r 10.0.0.3:80 -g -w 1",
            "ipvsadm -e -t 192.0.2.80:80 -r 10.0.0.2:80 -g -w 0",
        ]
    );
    let drained = [present(
        service(80, "rr", &[(1, 1), (2, 0), (3, 1)]),
        &[4, 1, 0],
    )];
    assert!(commands(&drained, &wanted).is_empty());
    let empty = [present(
        service(80, "rr", &[(1, 1), (2, 0), (3, 1)]),
        &[4, 0, 0],
    )];
    assert_eq!(
        commands(&empty, &wanted),
        ["ipvsadm -d -t 192.0.2.80:80 -r 10.0.0.2:80"]
    );
}

#[test]
fn removes_unwanted_service_once_idle() {
    let table = |active| [present(service(80, "rr", &[(1, 1), (2, 1)]), &[active, 0])];
    assert_eq!(
        commands(&table(1), &[]),
        [
            "ipvsadm -e -t 192.0.2.80:80 -r 10.0.0.1:80 -g -w 0",
            "ipvsadm -d -t 192.0.2.80:80 -r 10.0.0.2:80"
        ]
    );
    assert_eq!(commands(&table(0), &[]), ["ipvsadm -D -t 192.0.2.80:80"]);
}

#[test]
fn foreign_service_is_ignored_unless_it_conflicts() {
    let table = [present(service(80, "rr", &[(1, 1)]), &[0])];
    let none = BTreeSet::new();
    assert_eq!(
        difference(&table, &[service(80, "rr", &[])], &none),
        Err(ForeignServices(vec![key(80)]))
    );
    assert_eq!(difference(&table, &[], &none), Ok(Vec::new()));
}

/// Applies a change as the kernel would, and asserts that no server in use is removed.
fn apply(table: &mut Vec<ServiceState>, change: &Change) {
    let at =
        |table: &Vec<ServiceState>, key: &Key| table.iter().position(|p| p.service.key == *key);
    match change {
        Change::AddService(service) => {
            assert_eq!(at(table, &service.key), None);
            table.push(present(service.clone(), &[]));
        }
        Change::EditService(service) => {
            let there = at(table, &service.key).unwrap();
            let destinations = std::mem::take(&mut table[there].service.destinations);
            table[there].service = Service {
                destinations,
                ..service.clone()
            };
        }
        Change::DeleteService(key) => {
            let removed = table.remove(at(table, key).unwrap());
            assert!(!removed.usage.iter().any(Usage::is_used), "{removed:?}");
        }
        Change::AddDestination(key, server) => {
            let there = at(table, key).unwrap();
            assert!(
                table[there]
                    .service
                    .destinations
                    .iter()
                    .all(|other| other.key() != server.key())
            );
            table[there].service.destinations.push(*server);
            table[there].usage.push(Usage::default());
        }
        Change::EditDestination(key, server) | Change::DeleteDestination(key, server) => {
            let there = at(table, key).unwrap();
            let ServiceState { service, usage, .. } = &mut table[there];
            let index = service
                .destinations
                .iter()
                .position(|other| other.key() == server.key())
                .unwrap();
            if matches!(change, Change::EditDestination(..)) {
                service.destinations[index] = *server;
            } else {
                service.destinations.remove(index);
                assert!(!usage.remove(index).is_used());
            }
        }
    }
}

fn services() -> impl Strategy<Value = Vec<Service>> {
    let servers = proptest::collection::btree_map(1..6_u8, 0..4_u32, 0..5);
    let one = (prop_oneof![Just("rr"), Just("wlc")], servers);
    proptest::collection::btree_map(1..5_u16, one, 0..4).prop_map(|services| {
        let list = services.into_iter();
        let service =
            |(port, (scheduler, servers)): (u16, (&str, std::collections::BTreeMap<u8, u32>))| {
                service(port, scheduler, &servers.into_iter().collect::<Vec<_>>())
            };
        list.map(service).collect()
    })
}

proptest! {
    #[test]
    fn converges_without_breaking_connections(
        first in services(),
        wanted in services(),
        active in proptest::collection::vec(0..2_u32, 20),
        foreign in 1..6_u16,
    ) {
        let mut active = active.into_iter();
        let mut table: Vec<ServiceState> = first
            .into_iter()
            .map(|service| {
                let active: Vec<u32> = active.by_ref().take(service.destinations.len()).collect();
                present(service, &active)
            })
            .collect();
        let mut own: BTreeSet<Key> = table.iter().map(|present| present.service.key).collect();
        own.remove(&key(foreign));
        let theirs: Vec<ServiceState> = table.iter().filter(|p| !own.contains(&p.service.key)).cloned().collect();
        let Ok(changes) = difference(&table, &wanted, &own) else {
            prop_assert!(wanted.iter().any(|service| service.key == key(foreign)));
            return Ok(());
        };
        changes.iter().for_each(|change| apply(&mut table, change));
        own.extend(wanted.iter().map(|service| service.key));
        // A second diff is empty. The only leftover servers are those with connections, and they
        // get no new ones.
        prop_assert!(difference(&table, &wanted, &own).unwrap().is_empty());
        for present in &table {
            if theirs.contains(present) {
                continue;
            }
            let wanted = wanted.iter().find(|service| service.key == present.service.key);
            for (server, usage) in present.service.destinations.iter().zip(&present.usage) {
                let is_wanted = wanted.is_some_and(|service| service.destinations.contains(server));
                prop_assert!(is_wanted || usage.is_used() && server.weight == 0);
            }
        }
        prop_assert!(theirs.iter().all(|present| table.contains(present)));
        let there = |service: &Service| table.iter().any(|p| p.service.key == service.key);
        prop_assert!(wanted.iter().all(there));
    }
}
