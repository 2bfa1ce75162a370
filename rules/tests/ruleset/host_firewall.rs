//! Tests which rules of other software count as filtering input, and as using conntrack, and what
//! they then see of an IPVS service. Requires root.

use std::io::{self, Read};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::time::Duration;

use crate::common::lab::{self, Lab, client4, client6};
use crate::common::{RunInNamespace, all, in_namespace, nft_load, run, wanted};
use onemac_rules::{HostFirewall, Protocol, Service, SliceState, netlink::Netfilter, ruleset};

const NEITHER: HostFirewall = HostFirewall {
    filters_inbound: false,
    filters_input: false,
    uses_conntrack: false,
};
const FILTERS_EARLY: HostFirewall = HostFirewall {
    filters_inbound: true,
    ..NEITHER
};
const FILTERS: HostFirewall = HostFirewall {
    filters_input: true,
    ..FILTERS_EARLY
};
const TRACKS: HostFirewall = HostFirewall {
    uses_conntrack: true,
    ..NEITHER
};

fn read() -> HostFirewall {
    Netfilter::open().unwrap().host_firewall().unwrap()
}

#[test]
#[ignore = "needs root"]
fn classifies_nft_rules() {
    let on = |hook: &str, rules: &str| {
        format!("chain base {{ type filter hook {hook} priority 0; {rules}; }}")
    };
    let input = |rules: &str| on("input", rules);
    let leading_to = |rules: &str, end: &str| format!("chain far {{ {end}; }}\n{}", input(rules));
    let nat = |hook: &str, rules: &str| on(hook, rules).replace("filter", "nat");

    let cases = [
        (input("policy accept"), NEITHER),
        (input("tcp dport 22 counter log accept"), NEITHER),
        (input("tcp dport vmap { 22 : accept }"), NEITHER),
        (on("forward", "policy drop"), NEITHER),
        (on("prerouting", "udp dport 53 notrack"), NEITHER),
        (nat("prerouting", "policy accept"), NEITHER),
        (leading_to("accept", "drop"), NEITHER),
        (leading_to("jump far", "return"), NEITHER),
        (on("prerouting", "ip saddr 192.0.2.9 drop"), FILTERS_EARLY),
        (input("policy drop"), FILTERS),
        (input("ip saddr 192.0.2.9 drop"), FILTERS),
        (input("tcp dport 22 reject"), FILTERS),
        (input("tcp dport vmap { 22 : drop }"), FILTERS),
        (leading_to("jump far", "drop"), FILTERS),
        (leading_to("ip ttl vmap { 1 : goto far }", "drop"), FILTERS),
        (on("forward", "ct state established accept"), TRACKS),
        (input("meter m { ip saddr limit rate 5/second }"), NEITHER),
        (input("meter m { ip saddr ct count 5 } accept"), TRACKS),
        (nat("postrouting", "masquerade"), TRACKS),
        (nat("prerouting", "udp dport 53 redirect to :54"), TRACKS),
        (nat("output", "udp dport 53 dnat ip to 192.0.2.9"), TRACKS),
        (input("ct state invalid drop"), HostFirewall::STATEFUL),
    ];
    in_namespace(|| {
        for (chains, expected) in cases {
            nft_load(
                &format!("flush ruleset\ntable inet t {{\n{chains}\n}}"),
                &[],
            )
            .unwrap();
            assert_eq!(read(), expected, "{chains}");
        }
    });
}

#[test]
#[ignore = "needs root"]
fn classifies_iptables_rules() {
    let cases = [
        ("-A INPUT -p tcp --dport 22 -j ACCEPT", NEITHER),
        ("-A INPUT -p tcp -j MARK --set-mark 1", NEITHER),
        ("-t raw -A OUTPUT -p udp -j NOTRACK", NEITHER),
        ("-t raw -A OUTPUT -p udp -j CT --notrack", NEITHER),
        ("-t raw -A PREROUTING -p udp -j CT --notrack", NEITHER),
        ("-t raw -A PREROUTING -p udp -j DROP", FILTERS_EARLY),
        ("-P INPUT DROP", FILTERS),
        ("-A INPUT -p tcp -j REJECT", FILTERS),
        ("-A FORWARD -m state --state NEW -j ACCEPT", TRACKS),
        ("-A OUTPUT -m conntrack --ctstate NEW -j ACCEPT", TRACKS),
        ("-t nat -A POSTROUTING -j MASQUERADE", TRACKS),
    ];
    in_namespace(|| {
        for program in ["iptables-nft", "ip6tables-nft"] {
            for (rule, expected) in cases {
                nft_load("flush ruleset", &[]).unwrap();
                run(program, &Vec::from_iter(rule.split(' ')));
                assert_eq!(read(), expected, "{program} {rule}");
            }
        }
    });
}

#[test]
#[ignore = "needs root"]
fn own_rules_do_not_count() {
    in_namespace(|| {
        let rules = ruleset(&wanted(&["192.0.2.53"]));
        Netfilter::open().unwrap().install(&rules).unwrap();

        // A first reading that loaded a legacy table would change the second.
        assert_eq!([read(), read()], [NEITHER; 2]);
    });
}

/// Returns a lab whose echo server stands in for IPVS, beside a tracked service and behind these
/// input rules.
fn ipvs_behind(input_rules: &str) -> Lab {
    let lab = Lab::new(true);
    let mut wanted = lab.a.wanted.clone();
    wanted.host_firewall = HostFirewall::STATEFUL;
    wanted.services.push(Service {
        name: "web".into(),
        ports: Some(vec![(Protocol::Tcp, lab::PORT.into())]),
        tracks_ipvs_for_firewall: true,
        ..all(SliceState::Own, false)
    });

    let rules = ruleset(&wanted);
    let chain = format!("chain input {{ type filter hook input priority 0; {input_rules}; }}");
    lab.a.netns.run(move || {
        Netfilter::open().unwrap().install(&rules).unwrap();
        nft_load(&format!("table inet t {{\n{chain}\n}}"), &[]).unwrap();
    });
    lab
}

fn connect(lab: &Lab, client: IpAddr) -> io::Result<TcpStream> {
    lab.client.run(move || lab::connect((client, 0).into()))
}

#[test]
#[ignore = "needs root"]
fn state_rules_apply_to_ipvs() {
    let lab = ipvs_behind("meta l4proto tcp ct state new reject with tcp reset");
    for client in [client4(0), client6(0)] {
        let error = connect(&lab, client).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused, "{client}");
    }
}

#[test]
#[ignore = "needs root"]
fn fin_for_ipvs_is_not_invalid() {
    let lab = ipvs_behind("meta l4proto tcp ct state invalid drop");

    // As with IPVS, conntrack sees no reply, and so cannot follow the connection.
    let forget = "table inet forget { chain output { type filter hook output priority raw; \
                  meta l4proto tcp notrack; }; }";
    lab.a.netns.run(move || nft_load(forget, &[]).unwrap());

    for client in [client4(0), client6(0)] {
        let mut stream = connect(&lab, client).unwrap();
        stream
            .set_read_timeout(Some(Duration::from_secs(20)))
            .unwrap();
        stream.read_exact(&mut [0]).unwrap();

        stream.shutdown(Shutdown::Write).unwrap();
        assert_eq!(stream.read(&mut [0]).unwrap(), 0, "{client}");
    }
}
