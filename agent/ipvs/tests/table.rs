//! Checks that our netlink messages produce the same kernel table as running the ipvsadm commands
//! that we print.
//!
//! These tests need a kernel with IPVS. `test-env/test --all` runs them on User Mode Linux.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on ends")]

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::thread::sleep;
use std::time::Duration;

use anyhow::{Result, ensure};
use onemac_ipvs::table::{
    Destination, Flags, Key, Method, Protocol, Service, SyncDaemon, SyncRole, Timeouts, Tunnel,
};
use onemac_ipvs::{Change, Error, Ipvs, difference};
use onemac_testkit::Netns;
use onemac_testkit::command::run;

const SCHEDULERS: [&str; 13] = [
    "rr", "wrr", "lc", "wlc", "lblc", "lblcr", "dh", "sh", "mh", "sed", "nq", "fo", "ovf",
];

fn address(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn server(address: IpAddr, port: u16, method: Method, weight: u32) -> Destination {
    Destination {
        address,
        port,
        method,
        weight,
        u_threshold: 0,
        l_threshold: 0,
    }
}

fn service(key: Key, scheduler: &str, destinations: Vec<Destination>) -> Service {
    let netmask_bits = if key.is_ipv6() { 128 } else { 32 };
    let (scheduler, flags) = (scheduler.into(), Flags::default());
    Service {
        key,
        scheduler,
        flags,
        persistence_s: None,
        netmask_bits,
        destinations,
    }
}

/// Returns one service for each scheduler, followed by services that cover all other settings.
fn services() -> Vec<Service> {
    let tcp = |address, port| Key::Address {
        address,
        protocol: Protocol::Tcp,
        port,
    };
    let (vip4, vip6) = (address("192.0.2.80"), address("2001:db8::80"));
    let (one, two) = (address("10.0.0.1"), address("10.0.0.2"));
    let mut all: Vec<Service> = (8001..)
        .zip(SCHEDULERS)
        .map(|(port, scheduler)| {
            let servers = vec![
                server(one, 80, Method::Masquerade, 1),
                server(two, 8080, Method::Masquerade, 3),
            ];
            service(tcp(vip4, port), scheduler, servers)
        })
        .collect();
    let hashed = Flags::SCHEDULER_1.with(Flags::SCHEDULER_2);
    let full = Destination {
        u_threshold: 500,
        l_threshold: 400,
        ..server(two, 0, Method::Route, 2)
    };
    let tunnels = [Tunnel::Ipip, Tunnel::Gue { port: 6080 }, Tunnel::Gre];
    let tunnels = (1..).zip(tunnels).map(|(last, tunnel)| {
        server(
            address(&format!("10.0.1.{last}")),
            25,
            Method::Tunnel(tunnel),
            1,
        )
    });
    all.extend([
        Service {
            flags: hashed,
            ..service(tcp(vip4, 81), "mh", vec![server(one, 81, Method::Route, 1)])
        },
        Service {
            flags: hashed,
            ..service(tcp(vip4, 82), "sh", Vec::new())
        },
        Service {
            persistence_s: Some(600),
            netmask_bits: 24,
            ..service(
                Key::Mark {
                    mark: 7,
                    ipv6: false,
                },
                "wlc",
                vec![server(one, 0, Method::Route, 0), full],
            )
        },
        Service {
            persistence_s: Some(50),
            ..service(tcp(vip4, 0), "rr", vec![server(one, 0, Method::Route, 1)])
        },
        service(tcp(vip4, 25), "rr", tunnels.collect()),
        Service {
            flags: Flags::ONE_PACKET,
            ..service(
                Key::Address {
                    address: vip6,
                    protocol: Protocol::Udp,
                    port: 53,
                },
                "rr",
                vec![server(address("2001:db8::1"), 53, Method::Masquerade, 1)],
            )
        },
        Service {
            persistence_s: Some(300),
            netmask_bits: 64,
            ..service(
                Key::Mark {
                    mark: 7,
                    ipv6: true,
                },
                "lc",
                vec![server(address("2001:db8::2"), 0, Method::Route, 1)],
            )
        },
    ]);
    all
}

/// Returns ipvsadm's listing of the whole table.
fn shown(netns: &Netns) -> Result<String> {
    netns.within(|| {
        let mut all = String::new();
        for view in [
            &["-Ln"][..],
            &["-Ln", "--thresholds"],
            &["-Ln", "--tun-info"],
            &["-S", "-n"],
        ] {
            all += &run("ipvsadm", view)?;
        }
        Ok(all)
    })
}

/// Applies the same changes through netlink in one namespace and through ipvsadm in the other.
fn both(
    ours: &Netns,
    typed: &Netns,
    wanted: &[Service],
    own: &BTreeSet<Key>,
) -> Result<Vec<Change>> {
    let changes = ours.within(|| {
        let mut ipvs = Ipvs::open()?;
        let changes = difference(&ipvs.table()?, wanted, own).unwrap();
        changes.iter().try_for_each(|change| ipvs.apply(change))?;
        Ok(changes)
    })?;
    for change in &changes {
        let line = change.to_string();
        let words: Vec<&str> = line.split(' ').collect();
        typed.within(|| run(words[0], &words[1..]).map(drop))?;
    }
    let (ours, typed) = (shown(ours)?, shown(typed)?);
    ensure!(ours == typed, "by messages:\n{ours}\nby ipvsadm:\n{typed}");
    println!("{ours}");
    Ok(changes)
}

#[test]
#[ignore = "needs a kernel with IPVS"]
fn table_matches_ipvsadm() -> Result<()> {
    let (ours, typed) = (Netns::new()?, Netns::new()?);
    // The kernel rejects all real server addresses until the namespace has an address of its own.
    [&ours, &typed]
        .iter()
        .try_for_each(|netns| netns.within(|| run("ip", &["link", "set", "lo", "up"]).map(drop)))?;
    let wanted = services();
    let own: BTreeSet<Key> = wanted.iter().map(|service| service.key).collect();
    both(&ours, &typed, &wanted, &BTreeSet::new())?;
    let mut read = ours.within(|| Ok(Ipvs::open()?.table()?))?;
    read.sort_by_key(|present| present.service.key);
    for service in &wanted {
        let found = &read[read
            .binary_search_by_key(&service.key, |present| present.service.key)
            .unwrap()];
        let mut found = found.service.clone();
        // The kernel does not preserve the order of destinations, and those from `services` are
        // sorted.
        found.destinations.sort_by_key(Destination::key);
        ensure!(found == *service, "{found:?}\nis not\n{service:?}");
    }
    ensure!(
        both(&ours, &typed, &wanted, &own)?.is_empty(),
        "nothing is to be changed twice"
    );

    // Change the schedulers, weights and servers, and remove a third of the services.
    let mut changed = wanted.clone();
    for (number, service) in changed.iter_mut().enumerate() {
        service.scheduler = SCHEDULERS[(number + 1) % SCHEDULERS.len()].into();
        service.flags = service
            .flags
            .without(Flags::SCHEDULER_1)
            .without(Flags::SCHEDULER_2);
        service
            .destinations
            .iter_mut()
            .for_each(|server| server.weight += 1);
        if number % 2 == 0 {
            service.destinations.truncate(1);
        }
    }
    let mut number = 0;
    changed.retain(|_| {
        number += 1;
        number % 3 != 0
    });
    ensure!(!both(&ours, &typed, &changed, &own)?.is_empty());
    let gone = ours.within(|| Ok(Ipvs::open()?.remove(own.clone())?))?;
    ensure!(gone.len() == changed.len() && ours.within(|| Ok(Ipvs::open()?.table()?))?.is_empty());
    Ok(())
}

#[test]
#[ignore = "needs a kernel with IPVS"]
fn sync_daemons_timeouts_and_errors() -> Result<()> {
    let netns = Netns::new()?;
    netns.within(|| {
        run(
            "ip",
            &[
                "link", "add", "sync0", "type", "veth", "peer", "name", "sync1",
            ],
        )?;
        run("ip", &["address", "add", "10.9.0.1/24", "dev", "sync0"])?;
        run("ip", &["link", "set", "sync0", "up"])?;
        run("ip", &["link", "set", "sync1", "up"])?;
        let mut ipvs = Ipvs::open()?;
        let daemon = |role| SyncDaemon {
            role,
            interface: "sync0".into(),
            id: 3,
        };
        let both = [daemon(SyncRole::Master), daemon(SyncRole::Backup)];
        both.iter()
            .try_for_each(|daemon| ipvs.start_sync_daemon(daemon))?;
        ensure!(ipvs.sync_daemons()? == both);

        // Stopping a kernel thread that has not run yet yields EINTR, for which netlink sends no
        // acknowledgement. On one CPU, the daemons' threads may run only once this one sleeps.
        sleep(Duration::from_millis(100));
        both.iter()
            .try_for_each(|daemon| ipvs.stop_sync_daemon(daemon))?;
        ensure!(ipvs.sync_daemons()?.is_empty());
        ipvs.set_timeouts(Timeouts {
            tcp: 700,
            tcp_fin: 0,
            udp: 70,
        })?;
        let set = ipvs.timeouts()?;
        ensure!(
            (set.tcp, set.udp) == (700, 70) && set.tcp_fin > 0,
            "{set:?}"
        );

        let key = Key::Mark {
            mark: 1,
            ipv6: false,
        };
        let unknown = ipvs.apply(&Change::AddService(service(key, "fastest", Vec::new())));
        ensure!(matches!(unknown, Err(Error::NoScheduler(name)) if name == "fastest"));
        ipvs.apply(&Change::AddService(service(key, "rr", Vec::new())))?;
        let again = ipvs
            .apply(&Change::AddService(service(key, "rr", Vec::new())))
            .unwrap_err()
            .to_string();
        ensure!(
            again.starts_with("the kernel rejected `ipvsadm -A -f 1 -s rr`"),
            "{again}"
        );
        ipvs.apply(&Change::DeleteService(key))?;
        ipvs.apply(&Change::DeleteService(key))?;
        Ok(())
    })
}
