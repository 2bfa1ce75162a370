//! The least that any nftables ruleset with a shared MAC address has to do, as a lower bound for
//! the benchmarks.

use onemac_test_env::addr;

/// Returns a table that hashes each packet that `matches` to a slice, checks a deadline, applies
/// the rules in `accept`, and hides the cluster MAC in outgoing frames. `own_mac` is the
/// interface's address, and `sets` are further declarations.
pub fn table(own_mac: &str, matches: &[String], sets: &str, accept: &str) -> String {
    let slices: Vec<String> = (0..1024)
        .map(|slice| format!("{slice} : goto leased"))
        .collect();
    let lookup = |matching: &String| {
        let family = if matching.starts_with("ip6") {
            "ip6"
        } else {
            "ip"
        };
        format!("{matching} jhash {family} saddr mod 1024 seed 0x1 vmap @slices\n")
    };
    let (slices, lookups) = (
        slices.join(", "),
        matches.iter().map(lookup).collect::<String>(),
    );
    format!(
        "table netdev floor {{
            {sets}
            chain accepted {{ {accept}; }}
            chain leased {{ meta time < \"2100-01-01 00:00:00\" goto accepted; drop; }}
            map slices {{ typeof numgen inc mod 1024 : verdict; size 1024; elements = {{ {slices} }}; }}
            chain ingress {{ type filter hook ingress device eth0 priority 0; {lookups} }}
            chain egress {{ type filter hook egress device eth0 priority 0;
                ether saddr {} ether saddr set {own_mac}; }}
        }}\n",
        addr::CLUSTER_MAC
    )
}

/// Returns the statements that deliver a packet to the host with the MAC address `own_mac`.
pub fn deliver(own_mac: &str) -> String {
    format!("ether daddr set {own_mac} meta pkttype set host accept")
}
