//! Tests which rules of other software count as filtering input, and as using conntrack. Requires
//! root.

use crate::common::{in_namespace, nft_load, run, wanted};
use onemac_rules::{HostFirewall, netlink::Netfilter, ruleset};

const NEITHER: HostFirewall = HostFirewall {
    filters_input: false,
    uses_conntrack: false,
};
const FILTERS: HostFirewall = HostFirewall {
    filters_input: true,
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
        (input("policy drop"), FILTERS),
        (input("ip saddr 192.0.2.9 drop"), FILTERS),
        (input("tcp dport 22 reject"), FILTERS),
        (input("tcp dport vmap { 22 : drop }"), FILTERS),
        (leading_to("jump far", "drop"), FILTERS),
        (leading_to("ip ttl vmap { 1 : goto far }", "drop"), FILTERS),
        (on("forward", "ct state established accept"), TRACKS),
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
