//! Tests which rules of other software count as filtering input, and as using conntrack, and what
//! they then see of an IPVS service. Requires root.

use std::io::{self, Read};
use std::net::{IpAddr, Shutdown, TcpStream};
use std::time::Duration;

use crate::common::lab::{self, Lab, client4, client6};
use crate::common::{RunInNamespace, all, in_namespace, nft_load, run, wanted};
use nix::libc;
use onemac_linux::netlink::{attributes::Writer, encode_request, messages};
use onemac_rules::{
    Filtering, HostFirewall, Protocol, Service, SliceState,
    firewall::{Leg, Outcome, Packet},
    netlink::{Error, Netfilter},
    ruleset,
};

const NEITHER: HostFirewall = HostFirewall {
    filtering: Filtering::Nowhere,
    uses_conntrack: false,
};
const FILTERS_EARLY: HostFirewall = HostFirewall {
    filtering: Filtering::Prerouting,
    ..NEITHER
};
const FILTERS: HostFirewall = HostFirewall {
    filtering: Filtering::Input,
    ..NEITHER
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
        (
            on("ingress device eth0", "ip saddr 192.0.2.9 drop"),
            FILTERS_EARLY,
        ),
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
fn classifies_netdev_rules() {
    let cases = [
        ("ingress", 0, "ip saddr 192.0.2.9 drop", FILTERS_EARLY),
        ("ingress", -499, "policy drop", FILTERS_EARLY),
        ("ingress", 0, "counter", NEITHER),
        // This chain runs before a director forwards anything.
        ("ingress", -500, "ip saddr 192.0.2.9 drop", NEITHER),
        ("egress", 0, "ip daddr 192.0.2.9 drop", NEITHER),
    ];
    in_namespace(|| {
        for (hook, priority, rules, expected) in cases {
            let chain =
                format!("type filter hook {hook} device eth0 priority {priority}; {rules};");
            let text = format!("flush ruleset\ntable netdev t {{ chain c {{ {chain} }}; }}");
            nft_load(&text, &[]).unwrap();
            assert_eq!(read(), expected, "{chain}");
        }
    });
}

/// Appends a match on a packet inside VXLAN to the chain `inet t c`, which libnftnl cannot parse
/// before 1.2.5. Returns `false` if the kernel lacks that match, as Linux 6.1 does.
fn add_vxlan_rule() -> bool {
    // The attributes are those of linux/netfilter/nf_tables.h.
    let number = |writer: &mut Writer, kind, value: u32| writer.bytes(kind, &value.to_be_bytes());
    let load_protocol = |expression: &mut Writer| {
        expression.text(1, "meta");
        expression.nested(2, |meta| {
            number(meta, 1, libc::NFT_REG_1 as u32);
            number(meta, 2, libc::NFT_META_PROTOCOL as u32);
        });
    };
    let inside_vxlan = |expression: &mut Writer| {
        expression.text(1, "inner");
        expression.nested(2, |inner| {
            // The tunnel's depth, its type, the headers that it has, and the size of its own.
            for (kind, value) in [(1, 0), (2, 1), (3, 0xf), (4, 8)] {
                number(inner, kind, value);
            }
            inner.nested(5, load_protocol);
        });
    };

    let mut rule = Writer(vec![libc::NFPROTO_INET as u8, 0, 0, 0]);
    rule.text(1, "t");
    rule.text(2, "c");
    rule.nested(4, |expressions| expressions.nested(1, inside_vxlan));

    let subsystem = [0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8];
    let new_rule = ((libc::NFNL_SUBSYS_NFTABLES << 8) | libc::NFT_MSG_NEWRULE) as u16;
    let flags = libc::NLM_F_CREATE | libc::NLM_F_APPEND | libc::NLM_F_ACK;
    let batch = [
        encode_request(libc::NFNL_MSG_BATCH_BEGIN as u16, 0, 1, &subsystem),
        encode_request(new_rule, flags, 2, &rule.0),
        encode_request(libc::NFNL_MSG_BATCH_END as u16, 0, 3, &subsystem),
    ];

    let protocol = Some(libc::NETLINK_NETFILTER.into());
    let mut socket =
        socket2::Socket::new(libc::AF_NETLINK.into(), socket2::Type::DGRAM, protocol).unwrap();
    socket.send(&batch.concat()).unwrap();
    let mut reply = [0; 4096];
    let length = socket.read(&mut reply).unwrap();

    match messages(&reply[..length]).next().unwrap().status().unwrap() {
        Ok(()) => true,
        Err(nix::errno::Errno::ENOENT) => false,
        Err(errno) => panic!("the kernel has refused the rule: {errno}"),
    }
}

/// Replaces the ruleset with the empty chain `inet t c`.
fn load_empty_chain(hook: &str) {
    let chain = format!("chain c {{ type filter hook {hook} priority 0; }}");
    nft_load(&format!("flush ruleset\ntable inet t {{ {chain}; }}"), &[]).unwrap();
}

/// Whether this kernel has the VXLAN match, and this libnftnl cannot parse it.
fn is_vxlan_rule_unparsable() -> bool {
    load_empty_chain("input");
    add_vxlan_rule()
        && matches!(
            Netfilter::open().unwrap().firewall(),
            Err(Error::MalformedReply { .. })
        )
}

#[test]
#[ignore = "needs root"]
fn unparsable_forward_rule_hides_no_other_table() {
    in_namespace(|| {
        load_empty_chain("forward");
        add_vxlan_rule();
        let closed = "table ip closed { chain c { type filter hook input priority 0; drop; }; }";
        nft_load(closed, &[]).unwrap();

        let mut rules = Netfilter::open().unwrap();
        let firewall = rules.firewall_with_forward_chains().unwrap();
        let request = Packet {
            leg: Leg::Request,
            interface: (2, "eth0".into()),
            from: None,
            to: [192, 0, 2, 53].into(),
            protocol: Protocol::Tcp,
            port: 80,
            tracked: true,
        };
        let by = "ip closed c".into();
        assert_eq!(firewall.evaluate(&request), Outcome::Dropped { by });
    });
}

#[test]
#[ignore = "needs root"]
fn unparsable_rule_filters_at_its_own_hook() {
    in_namespace(|| {
        let is_unparsable = is_vxlan_rule_unparsable();

        for (hook, filtering) in [
            ("input", Filtering::Input),
            ("prerouting", Filtering::Prerouting),
            ("forward", Filtering::Nowhere),
        ] {
            load_empty_chain(hook);
            add_vxlan_rule();

            let expected = if is_unparsable {
                HostFirewall {
                    filtering,
                    ..TRACKS
                }
            } else {
                eprintln!("this kernel has no rule that this libnftnl cannot parse");
                NEITHER
            };
            assert_eq!(read(), expected, "{hook}");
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
