//! Tests that other firewalls are evaluated the same way as the kernel evaluates them. Requires
//! root.

use crate::common::{in_namespace, nft_load, run};
use onemac_rules::{
    PortRange, Protocol,
    firewall::{Leg, Outcome, Packet},
    netlink::Netfilter,
};

fn from(address: &str) -> Option<std::net::IpAddr> {
    Some(address.parse().unwrap())
}

fn packet(protocol: Protocol, port: u16) -> Packet {
    Packet {
        leg: Leg::Request,
        interface: (2, "eth0".into()),
        from: from("198.51.100.7"),
        to: "192.0.2.53".parse().unwrap(),
        protocol,
        port,
        tracked: true,
    }
}

fn fate(packet: &Packet) -> Outcome {
    Netfilter::open()
        .unwrap()
        .firewall()
        .unwrap()
        .evaluate(packet)
}

fn dropped_by(chain: &str) -> Outcome {
    Outcome::Dropped { by: chain.into() }
}

#[test]
#[ignore = "needs root"]
fn evaluates_nft_rules() {
    in_namespace(|| {
        assert_eq!(
            fate(&packet(Protocol::Udp, 53)),
            Outcome::Passes,
            "no firewall at all"
        );
        nft_load(
            "table inet filter {
                set admins { type ipv4_addr; flags interval; elements = { 198.51.100.0/29, 203.0.113.9 } }
                chain web { tcp dport { 80, 443 } accept; }
                chain drops { counter drop; }
                chain input {
                    type filter hook input priority filter; policy drop;
                    ct state vmap { established : accept, related : accept, invalid : drop }
                    iif lo accept
                    ct status dnat accept
                    meta l4proto { icmp, ipv6-icmp } accept
                    iifname \"eth0\" udp dport 53 accept
                    ip saddr @admins tcp dport 22 accept
                    iifname \"wg*\" accept
                    jump web
                    udp dport 7946 ct state new accept
                    tcp dport 8000-8010 accept
                    tcp dport 9000 limit rate 5/second accept
                    tcp dport 9001 fib saddr . iif oif exists accept
                    tcp dport 25 goto drops
                }
            }
            table ip6 other { chain input { type filter hook input priority 5; udp dport 53 drop; }; }
            table ip nat { chain input { type nat hook prerouting priority dstnat; tcp dport 22 dnat to 192.0.2.9; }; }",
            &[],
        )
        .unwrap();
        let closed = || dropped_by("inet filter input");
        let (tcp, udp) = (
            |port| packet(Protocol::Tcp, port),
            |port| packet(Protocol::Udp, port),
        );
        for (packet, expected) in [
            (udp(53), Outcome::Passes),
            (tcp(53), closed()),
            (
                Packet {
                    interface: (3, "eth1".into()),
                    ..udp(53)
                },
                closed(),
            ),
            (
                Packet {
                    interface: (3, "wg0".into()),
                    ..tcp(53)
                },
                Outcome::Passes,
            ),
            (tcp(22), Outcome::Passes),
            (
                Packet {
                    from: None,
                    ..tcp(22)
                },
                Outcome::Unknown,
            ),
            (
                Packet {
                    from: None,
                    ..tcp(23)
                },
                closed(),
            ),
            (
                Packet {
                    from: from("198.51.100.8"),
                    ..tcp(22)
                },
                closed(),
            ),
            (
                Packet {
                    from: from("203.0.113.9"),
                    ..tcp(22)
                },
                Outcome::Passes,
            ),
            (tcp(443), Outcome::Passes),
            (tcp(8010), Outcome::Passes),
            (tcp(8011), closed()),
            (udp(7946), Outcome::Passes),
            (
                Packet {
                    tracked: false,
                    ..udp(7946)
                },
                closed(),
            ),
            (tcp(9000), Outcome::Unknown),
            (tcp(9001), Outcome::Unknown),
            (tcp(25), closed()),
        ] {
            assert_eq!(fate(&packet), expected, "{packet:?}");
        }
        let six = Packet {
            from: from("2001:db8::7"),
            to: "2001:db8::53".parse().unwrap(),
            ..udp(53)
        };
        assert_eq!(fate(&six), dropped_by("ip6 other input"));
    });
}

#[test]
#[ignore = "needs root"]
fn evaluates_iptables_rules() {
    in_namespace(|| {
        let file = std::env::temp_dir().join(format!("onemac-firewall-{}", std::process::id()));
        let text = "*filter\n:INPUT DROP [0:0]\n:ours - [0:0]\n\
                    -A INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT\n\
                    -A INPUT -i eth0 -p udp -m udp --dport 53 -j ACCEPT\n\
                    -A INPUT -p tcp -m multiport --dports 80,443,8000:8010 -m comment --comment web -j ACCEPT\n\
                    -A INPUT -p udp --dport 7946 -m conntrack --ctstate NEW -j ACCEPT\n\
                    -A INPUT -p tcp --dport 25 -j REJECT\n\
                    -A INPUT -j ours\n\
                    -A ours -s 198.51.100.0/24 -p tcp --dport 22 -j ACCEPT\n\
                    -A ours -p tcp --dport 9000 -m limit --limit 5/s -j ACCEPT\nCOMMIT\n";
        std::fs::write(&file, text).unwrap();
        run("iptables-restore", &[&file.display().to_string()]);
        std::fs::remove_file(&file).unwrap();
        let closed = || dropped_by("ip filter INPUT");
        let (tcp, udp) = (
            |port| packet(Protocol::Tcp, port),
            |port| packet(Protocol::Udp, port),
        );
        for (packet, expected) in [
            (udp(53), Outcome::Passes),
            (tcp(53), closed()),
            (tcp(443), Outcome::Passes),
            (tcp(8005), Outcome::Passes),
            (tcp(444), closed()),
            (udp(7946), Outcome::Passes),
            (
                Packet {
                    tracked: false,
                    ..udp(7946)
                },
                closed(),
            ),
            (tcp(25), closed()),
            (tcp(22), Outcome::Passes),
            (
                Packet {
                    from: from("203.0.113.1"),
                    ..tcp(22)
                },
                closed(),
            ),
            (tcp(9000), Outcome::Unknown),
        ] {
            assert_eq!(fate(&packet), expected, "{packet:?}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn evaluates_output_rules_for_replies() {
    in_namespace(|| {
        nft_load(
            "table inet filter {
                chain output {
                    type filter hook output priority filter; policy drop;
                    ct state established,related accept
                    oifname \"lo\" accept
                    udp dport 7946 accept
                    oifname \"eth0\" udp sport 5300 accept
                }
            }",
            &[],
        )
        .unwrap();
        let answer = |tracked, port| Packet {
            leg: Leg::Reply,
            tracked,
            ..packet(Protocol::Udp, port)
        };
        assert_eq!(fate(&answer(true, 53)), Outcome::Passes);
        assert_eq!(fate(&answer(false, 53)), dropped_by("inet filter output"));
        assert_eq!(fate(&answer(false, 5300)), Outcome::Passes);
        assert_eq!(
            fate(&packet(Protocol::Udp, 53)),
            Outcome::Passes,
            "the question itself"
        );
    });
}

#[test]
#[ignore = "needs root"]
fn detects_dnat_ports() {
    in_namespace(|| {
        nft_load(
            "table ip other {
                map ports { type inet_proto . inet_service : verdict; elements = { udp . 5353 : goto there } }
                chain there { dnat to 172.17.0.2; }
                chain published {
                    iifname \"docker0\" return
                    udp dport 9000 dnat to 172.17.0.2:53
                    ip daddr 127.0.0.1 udp dport 9001 redirect to :53
                    ip saddr 172.17.0.0/16 udp dport 9002 dnat to 172.17.0.2
                    meta l4proto . th dport vmap @ports
                }
                chain prerouting { type nat hook prerouting priority dstnat; fib daddr type local jump published; }
            }",
            &[],
        )
        .unwrap();
        let file = std::env::temp_dir().join(format!("onemac-published-{}", std::process::id()));
        let text = "*nat\n:DOCKER - [0:0]\n-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER\n\
                    -A DOCKER ! -i docker0 -p udp -m udp --dport 9003 -j DNAT --to-destination 172.17.0.2:9003\nCOMMIT\n";
        std::fs::write(&file, text).unwrap();
        run(
            "iptables-restore",
            &["--noflush", &file.display().to_string()],
        );
        std::fs::remove_file(&file).unwrap();
        let firewall = Netfilter::open().unwrap().firewall().unwrap();
        let translated = |protocol| {
            let ports = firewall.translated_ports().into_iter();
            ports
                .filter(|port| firewall.translates(&packet(protocol, *port)))
                .collect::<Vec<_>>()
        };
        assert_eq!(translated(Protocol::Udp), [5353, 9000, 9003]);
        assert_eq!(translated(Protocol::Tcp), []);
    });
}

#[test]
#[ignore = "needs root"]
fn finds_notrack_rules() {
    in_namespace(|| {
        nft_load(
            "table inet raw {
                chain dns { tcp sport 53 notrack; tcp dport 53 notrack; }
                chain early {
                    type filter hook prerouting priority raw;
                    jump dns
                    tcp dport 80 tcp flags syn notrack
                    tcp dport 81 accept
                    tcp dport 81 notrack
                    udp dport 82 notrack
                }
                chain late { type filter hook prerouting priority filter; notrack; }
            }",
            &[],
        )
        .unwrap();
        for rule in [
            "-t raw -A PREROUTING -p tcp --dport 83 -j CT --zone 1",
            "-t raw -A PREROUTING -p tcp --dport 54 -j NOTRACK",
            "-t raw -A OUTPUT -p tcp --sport 55 -j CT --notrack",
        ] {
            run("iptables", &Vec::from_iter(rule.split(' ')));
        }

        let firewall = Netfilter::open().unwrap().firewall().unwrap();
        for (port, leg, expected) in [
            (53, Leg::Request, Some("rule 2 of chain `inet raw dns`")),
            (
                54,
                Leg::Request,
                Some("rule 2 of chain `ip raw PREROUTING`"),
            ),
            (55, Leg::Reply, Some("rule 1 of chain `ip raw OUTPUT`")),
            (80, Leg::Request, None),
            (81, Leg::Request, None),
            (82, Leg::Request, None),
            (83, Leg::Request, None),
        ] {
            let packet = Packet {
                leg,
                ..packet(Protocol::Tcp, port)
            };
            assert_eq!(
                firewall.notrack_rule(&packet).as_deref(),
                expected,
                "{port}"
            );
        }
    });
}

#[test]
#[ignore = "needs root"]
fn rules_treat_all_ports_between_two_boundaries_alike() {
    let all_ports = PortRange {
        first: 1,
        last: 3000,
    };
    let in_chain = |rule| {
        format!("table ip t {{ chain c {{ type filter hook input priority 0; {rule} drop; }}; }}")
    };

    for (program, command, max_pieces) in [
        ("nft", in_chain("tcp dport 1000-2000"), 10),
        ("nft", in_chain("tcp dport != 1000-2000"), 10),
        ("nft", in_chain("tcp dport { 22, 1000-2000 }"), 10),
        ("nft", in_chain("meta l4proto . th dport { tcp . 80 }"), 10),
        (
            "nft",
            in_chain("icmp type echo-request accept; tcp dport 1000-2000"),
            10,
        ),
        (
            "nft",
            in_chain("ip protocol icmp icmp code 3 accept; tcp dport 1000-2000"),
            10,
        ),
        ("nft", in_chain("tcp dport & 3 == 1"), 3000),
        ("nft", in_chain("@th,16,8 4"), 3000),
        ("iptables", "-p tcp --dport 1000:2000".into(), 10),
        (
            "iptables",
            "-p tcp -m multiport --dports 22,1000:2000".into(),
            20,
        ),
    ] {
        in_namespace(|| {
            if program == "nft" {
                nft_load(&command, &[]).unwrap();
            } else {
                let rule = format!("-A INPUT {command} -j DROP");
                run(program, &Vec::from_iter(rule.split(' ')));
            }
            let firewall = Netfilter::open().unwrap().firewall().unwrap();
            let outcome = |port| firewall.evaluate(&packet(Protocol::Tcp, port));

            let pieces = firewall.port_boundaries().split(all_ports);
            assert!((3..=max_pieces).contains(&pieces.len()), "{command}");
            let covered = pieces.iter().flat_map(|piece| piece.ports());
            assert!(covered.eq(all_ports.ports()), "{command}");
            for piece in pieces {
                let is_alike = |port| outcome(port) == outcome(piece.first);
                assert!(piece.ports().all(is_alike), "{command}: {piece:?}");
            }
        });
    }
}
