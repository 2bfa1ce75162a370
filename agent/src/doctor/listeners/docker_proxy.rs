//! Finds out whether `docker-proxy` gets the requests for a published UDP port. Usually it only
//! reserves the port, and a DNAT rule takes the packets straight to the container.

use std::fs;
use std::net::IpAddr;

use nix::net::if_::if_nametoindex;
use onemac_rules::Protocol;
use onemac_rules::firewall::{Leg, Packet};
use onemac_rules::netlink::Netfilter;

pub const PROGRAM: &str = "docker-proxy";
/// Lists the tables of ip6tables-legacy, whose rules cannot be read.
const LEGACY_TABLES: &str = "/proc/net/ip6_tables_names";

/// Whether the requests certainly reach the proxy. Docker adds a rule for IPv6 only if the
/// container has an IPv6 address and `ip6tables` is on.
pub fn receives(interface: &str, vip: IpAddr, port: u16) -> bool {
    let legacy_tables = fs::read_to_string(LEGACY_TABLES).unwrap_or_default();
    if vip.is_ipv4() || legacy_tables.lines().any(|name| name == "nat") {
        return false;
    }

    let index = if_nametoindex(interface).unwrap_or_default();
    let request = Packet {
        leg: Leg::Request,
        interface: (index, interface.to_owned()),
        from: None,
        to: vip,
        protocol: Protocol::Udp,
        port,
        tracked: true,
    };

    let firewall = Netfilter::open().and_then(|mut rules| rules.firewall());
    firewall.is_ok_and(|firewall| !firewall.translates(&request))
}
