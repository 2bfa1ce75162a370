//! Tests how slice ownership depends on a service's mode, its host list and the health of the
//! hosts.

use std::collections::BTreeMap;

use onemac_core::service::{Ineligible, Mode, Service};
use onemac_core::view::{Cluster, ConfigId, Member};

const SLICES: u32 = 16;

/// Returns a cluster of hosts a, b and c, each with weight 1. Tests supply the services.
fn cluster() -> Cluster {
    Cluster {
        name: "test".into(),
        config: ConfigId([0; 16]),
        slices: SLICES,
        hosts: ["a", "b", "c"].map(|name| (name.into(), 1)).into(),
        services: Vec::new(),
    }
}

/// Builds the members of a view from host names and space-separated property keywords.
fn members(hosts: &[(&str, &str)]) -> BTreeMap<String, Member> {
    let set = |is: bool| is.then(|| "s".to_string()).into_iter().collect();
    let member = |said: &str| {
        let says = |word: &str| said.split(' ').any(|w| w == word);
        Member {
            incarnation: 1,
            weight: if says("weightless") { 0 } else { 1 },
            eligible: !says("joining"),
            drained: set(says("drained")),
            unhealthy: set(says("ill")),
            holds: set(says("holds")),
            no_delivery: says("blind"),
        }
    };
    let member = |said: &str| {
        let mut member = member(said);
        if said.split(' ').any(|word| word == "last") {
            member.set_last_resort();
        }
        member
    };
    hosts
        .iter()
        .map(|(name, said)| ((*name).into(), member(said)))
        .collect()
}

/// Returns the slice count of each host that owns any slices.
fn shares(service: &Service, hosts: &[(&str, &str)]) -> Vec<(String, u32)> {
    let table = service.table(&cluster(), &members(hosts));
    let count = |host: &str| table.slices_of(host).count() as u32;
    let shares = ["a", "b", "c"].map(|host| (host.to_string(), count(host)));
    shares.into_iter().filter(|(_, count)| *count > 0).collect()
}

fn why(service: &Service, hosts: &[(&str, &str)], host: &str) -> Option<Ineligible> {
    service
        .ineligible(&cluster(), &members(hosts))
        .get(host)
        .copied()
}

fn all(host: &str) -> Vec<(String, u32)> {
    vec![(host.into(), SLICES)]
}

fn single(preempt: bool) -> Service {
    let hosts = ["c", "a", "b"].map(|host| (host.into(), None)).into();
    Service {
        hosts,
        mode: Mode::Single { preempt },
        ..Service::shared("s")
    }
}

#[test]
fn unhealthy_host_owns_no_slices() {
    let s = Service::shared("s");
    assert_eq!(
        shares(&s, &[("a", "ill"), ("b", ""), ("c", "")]),
        [("b".into(), 8), ("c".into(), 8)]
    );
    assert_eq!(
        why(&s, &[("a", "ill"), ("b", ""), ("c", "")], "a"),
        Some(Ineligible::Unhealthy)
    );
    assert_eq!(why(&s, &[("a", "ill"), ("b", ""), ("c", "")], "b"), None);
    let other = Service::shared("another");
    assert_eq!(
        shares(&other, &[("a", "ill"), ("b", ""), ("c", "")]).len(),
        3,
        "the rest is as it was"
    );
}

#[test]
fn all_or_no_hosts_serve_when_all_are_unhealthy() {
    let everywhere = [("a", "ill"), ("b", "ill"), ("c", "ill drained")];
    let serve = Service::shared("s");
    assert_eq!(
        shares(&serve, &everywhere),
        [("a".into(), 8), ("b".into(), 8)]
    );
    assert_eq!(why(&serve, &everywhere, "a"), None);
    assert_eq!(why(&serve, &everywhere, "c"), Some(Ineligible::Drained));
    let silent = Service {
        serve_when_all_unhealthy: false,
        ..serve
    };
    assert_eq!(shares(&silent, &everywhere), []);
    assert_eq!(why(&silent, &everywhere, "a"), Some(Ineligible::Unhealthy));
}

#[test]
fn service_host_list_sets_owners_and_weights() {
    let s = Service {
        hosts: vec![("b".into(), Some(3)), ("a".into(), None)],
        ..Service::shared("s")
    };
    let healthy = [("a", ""), ("b", ""), ("c", "")];
    assert_eq!(shares(&s, &healthy), [("a".into(), 4), ("b".into(), 12)]);
    assert_eq!(why(&s, &healthy, "c"), Some(Ineligible::NotListed));
    assert_eq!(shares(&s, &[("a", ""), ("c", "")]), all("a"));
    assert_eq!(
        why(&s, &[("a", ""), ("c", "")], "b"),
        Some(Ineligible::Absent)
    );
    // A host with weight 0 serves nothing, regardless of its weight in the list.
    assert_eq!(shares(&s, &[("a", ""), ("b", "weightless")]), all("a"));
    assert_eq!(
        why(&s, &[("a", ""), ("b", "weightless")], "b"),
        Some(Ineligible::NoWeight)
    );
}

#[test]
fn single_mode_picks_most_preferred_eligible_host() {
    for preempt in [false, true] {
        let s = single(preempt);
        assert_eq!(shares(&s, &[("a", ""), ("b", ""), ("c", "")]), all("c"));
        assert_eq!(
            why(&s, &[("a", ""), ("b", ""), ("c", "")], "a"),
            Some(Ineligible::Standby)
        );
        assert_eq!(
            shares(&s, &[("a", ""), ("b", ""), ("c", "joining")]),
            all("a")
        );
        assert_eq!(
            shares(&s, &[("a", "ill"), ("b", ""), ("c", "drained")]),
            all("b")
        );
        assert_eq!(
            shares(&s, &[("a", "ill"), ("b", "ill"), ("c", "ill")]),
            all("c")
        );
    }
}

#[test]
fn holder_keeps_service_unless_preempted() {
    let hosts = [("a", "holds"), ("b", ""), ("c", "")];
    assert_eq!(shares(&single(false), &hosts), all("a"));
    assert_eq!(shares(&single(true), &hosts), all("c"));
    // If a partition produced two holders, the more preferred one keeps the service.
    assert_eq!(
        shares(&single(false), &[("a", "holds"), ("b", "holds"), ("c", "")]),
        all("a")
    );
    // An unhealthy holder keeps the service only if no host is healthy.
    assert_eq!(
        shares(
            &single(false),
            &[("a", "holds ill"), ("b", ""), ("c", "ill")]
        ),
        all("b")
    );
    assert_eq!(
        shares(
            &single(false),
            &[("a", "holds ill"), ("b", "ill"), ("c", "ill")]
        ),
        all("a")
    );
}

#[test]
fn disabled_service_has_no_owners() {
    let s = Service {
        mode: Mode::Off,
        ..Service::shared("s")
    };
    assert_eq!(shares(&s, &[("a", ""), ("b", "holds"), ("c", "")]), []);
    assert_eq!(why(&s, &[("a", "")], "a"), Some(Ineligible::Off));
}

#[test]
fn delivery_failure_excludes_host_unless_all_are_affected() {
    for s in [
        Service::shared("s"),
        Service {
            serve_when_all_unhealthy: false,
            ..Service::shared("s")
        },
    ] {
        assert_eq!(
            shares(&s, &[("a", "blind"), ("b", ""), ("c", "")]),
            [("b".into(), 8), ("c".into(), 8)]
        );
        assert_eq!(
            why(&s, &[("a", "blind"), ("b", ""), ("c", "")], "a"),
            Some(Ineligible::NoDelivery)
        );
        assert_eq!(
            shares(&s, &[("a", "blind"), ("b", "blind"), ("c", "blind")]).len(),
            3
        );
        assert_eq!(
            shares(&s, &[("a", "blind"), ("b", "drained"), ("c", "joining")]),
            all("a")
        );
    }
    // An unhealthy host that receives client traffic is preferred over a healthy one that does not.
    let s = Service::shared("s");
    assert_eq!(
        shares(&s, &[("a", "blind"), ("b", "ill"), ("c", "blind")]),
        all("b")
    );
    assert_eq!(
        shares(
            &single(false),
            &[("a", ""), ("b", ""), ("c", "blind holds")]
        ),
        all("a")
    );
}

#[test]
fn drained_leaving_or_zero_weight_hosts_serve_as_last_resort() {
    let s = Service::shared("s");
    let both = |one: &str, other: &str| vec![(one.into(), 8), (other.into(), 8)];
    let cases = [
        ("drained last", "drained last", "", all("c")),
        ("drained last", "drained last", "joining", both("a", "b")),
        ("drained last", "weightless last", "joining", all("b")),
        (
            "weightless last",
            "weightless last",
            "joining",
            both("a", "b"),
        ),
        // A leaving host hands over to any host that remains. It is modelled as `joining`, because
        // both are ineligible.
        ("joining last", "drained last", "joining", all("b")),
        ("joining last", "ill", "joining", all("b")),
        ("joining last", "joining last", "joining", both("a", "b")),
        // Among the remaining hosts, unhealthy ones are the last choice.
        ("drained last", "ill", "ill", all("a")),
        ("drained ill last", "ill", "ill", both("b", "c")),
        // One of the hosts does not support this rule.
        ("drained", "drained", "joining", vec![]),
    ];
    for (a, b, c, owners) in cases {
        assert_eq!(
            shares(&s, &[("a", a), ("b", b), ("c", c)]),
            owners,
            "{a}; {b}; {c}"
        );
    }
    let silent = Service {
        serve_when_all_unhealthy: false,
        ..s
    };
    assert_eq!(
        shares(
            &silent,
            &[("a", "drained ill last"), ("b", "ill"), ("c", "")]
        ),
        all("c")
    );
    assert_eq!(
        shares(
            &silent,
            &[("a", "drained ill last"), ("b", "ill"), ("c", "ill")]
        ),
        []
    );
    let one = [
        ("a", "drained last"),
        ("b", "drained last holds"),
        ("c", "joining"),
    ];
    assert_eq!(shares(&single(false), &one), all("b"));
}

/// Computes ownership for two linked services, given the unhealthy and drained services on each
/// host. Returns each host's slice count for both services, and the number of slices whose owners
/// differ.
fn together(mode: Mode, hosts: &[(&str, &[&str], &[&str])]) -> (Vec<u32>, Vec<u32>, usize) {
    let leader = Service {
        mode,
        ..Service::shared("rest")
    };
    let follower = Service {
        mode: Mode::Follows("rest".into()),
        ..Service::shared("ftp")
    };
    let cluster = Cluster {
        services: vec![follower.clone(), leader.clone()],
        ..cluster()
    };
    let set = |names: &[&str]| names.iter().map(|name| (*name).to_string()).collect();
    let plain = members(
        &hosts
            .iter()
            .map(|(name, ..)| (*name, ""))
            .collect::<Vec<_>>(),
    );
    let members = plain
        .into_iter()
        .zip(hosts)
        .map(|((name, member), (_, ill, drained))| {
            (
                name,
                Member {
                    unhealthy: set(ill),
                    drained: set(drained),
                    ..member
                },
            )
        });
    let members = members.collect();
    let (one, other) = (
        follower.table(&cluster, &members),
        leader.table(&cluster, &members),
    );
    let shares = |table: &onemac_core::ownership::Table| {
        ["a", "b", "c"]
            .map(|host| table.slices_of(host).count() as u32)
            .to_vec()
    };
    let apart = (0..SLICES)
        .filter(|slice| one.owner(*slice) != other.owner(*slice))
        .count();
    (shares(&one), shares(&other), apart)
}

#[test]
fn follower_service_has_same_owners_as_leader() {
    let (one, other, apart) = together(
        Mode::Shared,
        &[("a", &[], &[]), ("b", &[], &[]), ("c", &[], &[])],
    );
    assert_eq!((one, other, apart), (vec![6, 5, 5], vec![6, 5, 5], 0));
    // A host on which either service is unhealthy or drained releases both.
    for (ill, drained) in [
        (&["ftp"][..], &[][..]),
        (&["rest"], &[]),
        (&[], &["ftp"]),
        (&[], &["rest"]),
    ] {
        let hosts: [(&str, &[&str], &[&str]); 3] =
            [("a", ill, drained), ("b", &[], &[]), ("c", &[], &[])];
        assert_eq!(
            together(Mode::Shared, &hosts),
            (vec![0, 8, 8], vec![0, 8, 8], 0),
            "{ill:?} {drained:?}"
        );
    }
    let one = Mode::Single { preempt: false };
    let hosts: [(&str, &[&str], &[&str]); 3] =
        [("a", &["ftp"], &[]), ("b", &[], &[]), ("c", &[], &[])];
    assert_eq!(together(one, &hosts), (vec![0, 16, 0], vec![0, 16, 0], 0));
}

#[test]
fn linked_services_split_rather_than_use_unhealthy_host() {
    // There is no host on which both services are healthy.
    let hosts: [(&str, &[&str], &[&str]); 3] = [
        ("a", &["ftp"], &[]),
        ("b", &["rest"], &[]),
        ("c", &["ftp"], &[]),
    ];
    assert_eq!(
        together(Mode::Shared, &hosts),
        (vec![0, 16, 0], vec![8, 0, 8], 16)
    );
    // A service that is unhealthy everywhere moves no slices.
    let everywhere: [(&str, &[&str], &[&str]); 3] = [
        ("a", &["ftp"], &[]),
        ("b", &["ftp"], &[]),
        ("c", &["ftp"], &[]),
    ];
    assert_eq!(together(Mode::Shared, &everywhere).2, 0);
}
