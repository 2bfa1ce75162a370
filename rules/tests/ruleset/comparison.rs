//! Tests what the rules record for the comparison of hosts. Most tests require root.

use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant};

use onemac_rules::model::{Family, Statement};
use onemac_rules::netlink::Netfilter;
use onemac_rules::{
    Affinity, ComparedPort, DesiredState, Protocol, SIGHTING_RETENTION, Service, Sighting, ruleset,
};

use crate::common::comparison::watching_all_ports;
use crate::common::{lab::*, *};

/// The indexes of the compared ports.
const TCP4: usize = 0;
const TCP6: usize = 1;
const UDP4: usize = 2;
const UDP6: usize = 3;

type Slices = BTreeSet<(usize, u32)>;

/// Gives the echo servers' port a service of its own, and watches it.
fn compare(host: &mut Host, affinity: Affinity) {
    let echo = Service {
        name: "echo".into(),
        ports: Some(vec![
            (Protocol::Tcp, PORT.into()),
            (Protocol::Udp, PORT.into()),
        ]),
        affinity,
        ..host.wanted.services[0].clone()
    };
    host.wanted.services.insert(0, echo);
    host.wanted = watching_all_ports(host.wanted.clone());
    host.reinstall(false);
}

fn read(host: &Host, set: fn(&mut Netfilter) -> Vec<Sighting>) -> Slices {
    let sightings = host.netns.run(move || set(&mut Netfilter::open().unwrap()));
    let slices = sightings.iter().map(|seen| (seen.port, seen.slice));
    slices.collect()
}

fn served(host: &Host) -> Slices {
    read(host, |rules| rules.served_slices().unwrap().unwrap())
}

fn tried(host: &Host) -> Slices {
    read(host, |rules| rules.tried_slices().unwrap())
}

fn client_for(port: usize) -> IpAddr {
    if matches!(port, TCP4 | UDP4) {
        client4(1)
    } else {
        client6(1)
    }
}

/// Sends one request, and returns the client's address.
fn request(lab: &Lab, port: usize) -> SocketAddr {
    let from = SocketAddr::new(client_for(port), 0);
    lab.client.run(move || request_from(from, port))
}

fn request_from(from: SocketAddr, port: usize) -> SocketAddr {
    if matches!(port, TCP4 | TCP6) {
        let mut stream = connect(from).unwrap();
        stream.read_exact(&mut [0]).unwrap();
        return stream.local_addr().unwrap();
    }

    let socket = UdpSocket::bind(from).unwrap();
    socket
        .set_read_timeout(Some(Duration::from_mins(1)))
        .unwrap();
    socket.send_to(b"?", vip(from.ip())).unwrap();
    socket.recv(&mut [0; 8]).unwrap();
    socket.local_addr().unwrap()
}

#[test]
#[ignore = "needs root"]
fn owner_records_service_and_every_host_records_attempts() {
    for affinity in [Affinity::Client, Affinity::Network, Affinity::ClientPort] {
        let mut lab = Lab::new(true);
        // Several VIPs need other rules than one.
        if affinity == Affinity::Network {
            let more: [IpAddr; 2] = ["192.0.2.54", "2001:db8::54"].map(|vip| vip.parse().unwrap());
            lab.a.wanted.vips.extend(more);
        }
        compare(&mut lab.a, affinity);
        compare(&mut lab.b, affinity);
        let DesiredState { slices, seed, .. } = lab.a.wanted;

        for port in [TCP4, TCP6, UDP4, UDP6] {
            let client = request(&lab, port);
            let slice = affinity.slice_of(client.ip(), Some(client.port()), slices, seed);

            for mut recorded in [served(&lab.a), tried(&lab.a), tried(&lab.b)] {
                recorded.retain(|(index, _)| *index >= port);
                assert_eq!(recorded, [(port, slice)].into(), "{affinity:?}");
            }
        }
        assert_eq!(served(&lab.b), Slices::new());
    }
}

#[test]
#[ignore = "needs root"]
fn health_checks_are_not_served_clients_with_client_port_affinity() {
    let mut lab = Lab::new(true);
    compare(&mut lab.a, Affinity::ClientPort);

    for port in [TCP4, TCP6, UDP4, UDP6] {
        let from_vip = SocketAddr::new(vip(client_for(port)).ip(), 0);
        lab.a.netns.run(move || request_from(from_vip, port));
    }
    assert_eq!(served(&lab.a), Slices::new());
}

#[test]
#[ignore = "needs root"]
fn udp_ports_beyond_the_first_few_are_recorded_too() {
    let mut lab = Lab::new(true);
    compare(&mut lab.a, Affinity::Client);

    let compared = &mut lab.a.wanted.compared;
    let echo = compared[UDP4].clone();
    let others = (100..120).map(|number| ComparedPort {
        number,
        ..echo.clone()
    });
    *compared = others.chain([echo.clone()]).collect();
    lab.a.reinstall(false);

    request(&lab, UDP4);
    let ports: Vec<usize> = served(&lab.a).iter().map(|(port, _)| *port).collect();
    assert_eq!(ports, [20]);
}

#[test]
#[ignore = "needs root"]
fn refused_half_open_and_old_connections_are_not_served() {
    let mut lab = Lab::new(true);
    compare(&mut lab.a, Affinity::Client);
    let from = SocketAddr::new(client4(1), 0);

    let mut old = lab.client.run(move || connect(from).unwrap());
    old.read_exact(&mut [0]).unwrap();
    assert_eq!(served(&lab.a).len(), 1);

    let began = Instant::now();
    wait_until(|| served(&lab.a).is_empty());
    assert!(began.elapsed() > SIGHTING_RETENTION / 2);

    old.write_all(b"x").unwrap();
    old.read_exact(&mut [0]).unwrap();
    assert_eq!(served(&lab.a), Slices::new(), "an old connection");

    // The host answers the SYN, and resets the connection instead of completing the handshake.
    let firewall = "table inet host { chain in { type filter hook input priority 0; \
                    tcp flags ack reject with tcp reset; }; }";
    lab.a.netns.run(move || nft_load(firewall, &[]).unwrap());
    let greeting = lab.client.run(move || connect(from)?.read_exact(&mut [0]));
    assert!(greeting.is_err());
    assert_eq!(served(&lab.a), Slices::new());
    assert_eq!(tried(&lab.a).len(), 1);
}

#[test]
#[ignore = "needs root"]
fn watched_ports_change_without_other_differences() {
    let all = watching_all_ports(by_address());
    let with_watched = |count| DesiredState {
        watched: all.watched.iter().take(count).cloned().collect(),
        ..all.clone()
    };

    in_namespace(|| {
        let mut rules = Netfilter::open().unwrap();
        let mut from = with_watched(0);
        rules.install(&ruleset(&from)).unwrap();

        for count in [1, 4, 0] {
            let to = with_watched(count);
            rules.change_watched_ports(&from, &to).unwrap();
            assert_eq!(rules.verify(&ruleset(&to)).unwrap(), [], "{count} ports");
            assert_eq!(listing().contains("chain attempts"), count > 0);
            from = to;
        }
    });
}

/// Any other statement may make Linux 6.1 validate all slice maps when a port is watched.
#[test]
fn attempts_are_recorded_with_raw_comparisons_only() {
    let rules = ruleset(&watching_all_ports(by_address()));
    let table = rules.table(Family::Netdev, onemac_rules::TABLE).unwrap();

    for rule in &table.chain("attempts").unwrap().rules {
        let (last, matches) = rule.statements.split_last().unwrap();
        std::assert_matches!(last, Statement::Add(..));
        assert!(
            matches
                .iter()
                .all(|it| matches!(it, Statement::Compare(..)))
        );

        let text = rule.to_nft();
        for named_field in ["meta ", "ip ", "ip6 ", "tcp ", "udp "] {
            assert!(!text.contains(named_field), "{text}");
        }
    }
}
