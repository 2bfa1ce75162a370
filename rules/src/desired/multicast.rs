//! Rules for a multicast cluster MAC (link modes `multicast` and `igmp`).
//!
//! A multicast address cannot be assigned to an interface or used as the source of a frame. The
//! macvlan interface therefore has a different address, which never leaves the host. As a source
//! address it is masked like any shared MAC address, and in ARP and neighbour discovery messages it
//! is replaced with the cluster MAC. A unicast cluster MAC needs none of these rules.

use std::net::Ipv4Addr;

use super::egress::ND_LINK_ADDRESS;
use super::terms::fields::IP4_DADDR;
use super::terms::ip::V4;
use super::{ND_ANNOUNCING, Plan, accept, drop, is, is_in, rule};
use crate::model::*;

/// First two bytes of the macvlan interface's MAC address, which make it a locally administered
/// unicast address.
const FIRST: u16 = 0x02bf;
/// First half of the MAC address of an IPv4 multicast group. The second half is derived from the
/// group address (RFC 1112, 6.4).
const IPV4_MULTICAST_PREFIX: [u8; 3] = [0x01, 0x00, 0x5e];

/// The first four bits of an IPv4 multicast address.
const MULTICAST: Expr = Expr::Masked16(
    RawField {
        base: Base::Network,
        offset: 16,
        len: 2,
    },
    0xf000,
);
/// [`ND_LINK_ADDRESS`] relative to the transport header, for writing. Linux 7.3 skips writes that
/// are relative to the network header and extend past its end.
const ND_LINK_ADDRESS_IN_MESSAGE: RawField = RawField {
    base: Base::Transport,
    offset: 26,
    len: 6,
};
const IGMP: Value = Value::Named(2, "igmp");
const IGMP_TYPE: RawField = RawField {
    base: Base::Transport,
    offset: 0,
    len: 1,
};
/// IGMP type of both general and group-specific queries (RFC 3376, 4).
const IGMP_QUERY: u8 = 0x11;

/// Returns the MAC address of the interface that holds the VIPs. This is the cluster MAC unless
/// that is a multicast address.
///
/// For a multicast address, it is a unicast address whose 16-bit words have the same sum, so that a
/// neighbour advertisement has the same checksum with either. This is needed because the rules can
/// rewrite bytes but cannot update the ICMPv6 checksum.
pub fn macvlan_mac(cluster: MacAddr) -> MacAddr {
    if !cluster.is_multicast() {
        return cluster;
    }

    let [a, b, c, d, e, f] = cluster.0;
    let old_first = u32::from(u16::from_be_bytes([a, b]));
    let old_last = u32::from(u16::from_be_bytes([e, f]));
    // The Internet checksum is a sum modulo 0xffff.
    let last = (old_first + old_last + 0xffff - u32::from(FIRST)) % 0xffff;

    let [a, b] = FIRST.to_be_bytes();
    let [e, f] = (last as u16).to_be_bytes();
    MacAddr([a, b, c, d, e, f])
}

/// Returns the IPv4 multicast group that hosts join so that switches send them the frames for this
/// cluster MAC, or `None` if it is not an IPv4 multicast MAC address. Of the 32 groups that map to
/// the address, this picks the one in the administratively scoped range (RFC 2365).
pub fn joined_group(cluster: MacAddr) -> Option<Ipv4Addr> {
    let [a, b, c, d, e, f] = cluster.0;
    ([a, b, c] == IPV4_MULTICAST_PREFIX && d < 0x80).then(|| Ipv4Addr::new(239, d | 0x80, e, f))
}

impl Plan<'_> {
    /// Returns the MAC address of the macvlan interface.
    pub(super) fn shared_mac(&self) -> MacAddr {
        macvlan_mac(self.wanted.cluster_mac)
    }

    fn is_group(&self) -> bool {
        self.wanted.cluster_mac.is_multicast()
    }

    /// Returns the egress rules that advertise the multicast address, so that neighbours send to
    /// it.
    pub(super) fn advertise_multicast_mac(&self) -> Vec<Rule> {
        let in_arp = self.advertise_in_arp();
        let in_nd = self.advertise_in_nd(is_in(Field::Icmpv6Type, ND_ANNOUNCING));
        in_arp.into_iter().chain(in_nd).collect()
    }

    pub(super) fn advertise_in_arp(&self) -> Option<Rule> {
        if !self.is_group() || self.vips4.is_empty() {
            return None;
        }

        let sender = Field::ArpSaddrEther;
        Some(rule(
            "Announce the multicast address, which no interface can have as its own.",
            "advertise the cluster MAC",
            vec![
                is(sender, Value::Mac(self.shared_mac())),
                Statement::SetMac(sender, self.wanted.cluster_mac),
            ],
        ))
    }

    /// Builds the rule for the neighbour discovery messages that `has_type` matches.
    pub(super) fn advertise_in_nd(&self, has_type: Statement) -> Option<Rule> {
        if !self.is_group() || self.vips6.is_empty() {
            return None;
        }

        let group = self.wanted.cluster_mac;
        Some(rule(
            "Announce the multicast address in neighbour discovery. Both addresses have the same \
             checksum.",
            "advertise the cluster MAC",
            vec![
                has_type,
                is(ND_LINK_ADDRESS, Value::Raw(self.shared_mac().0.to_vec())),
                Statement::SetRaw(ND_LINK_ADDRESS_IN_MESSAGE, group.0.to_vec()),
            ],
        ))
    }

    /// Returns the ingress rules for packets that have the cluster MAC but are addressed to an IPv4
    /// multicast group instead of a VIP.
    pub(super) fn multicast_ingress_rules(&self) -> Vec<Rule> {
        let Some(group) = joined_group(self.wanted.cluster_mac) else {
            return Vec::new();
        };
        let to_group = is(IP4_DADDR, Value::Raw(group.octets().to_vec()));

        vec![
            rule(
                "The kernel answers IGMP queries.",
                "IGMP query",
                vec![
                    V4.match_protocol(),
                    to_group.clone(),
                    is(Expr::L4Proto, IGMP),
                    is(IGMP_TYPE, Value::Raw(vec![IGMP_QUERY])),
                    accept(),
                ],
            ),
            rule(
                "Drop other hosts' IGMP reports. They would suppress this host's report, and its \
                 port would get no traffic.",
                "IGMP reports of other hosts",
                vec![V4.match_protocol(), to_group, drop()],
            ),
            rule(
                "Other groups have the same MAC address, and this host may be in one of them.",
                "another multicast group",
                vec![
                    V4.match_protocol(),
                    is(MULTICAST, Value::Number2(0xe000)),
                    accept(),
                ],
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computes the RFC 1071 checksum.
    fn sum(mac: MacAddr) -> u32 {
        let words = mac
            .0
            .chunks(2)
            .map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
        words.sum::<u32>() % 0xffff
    }

    #[test]
    fn macvlan_mac_has_same_checksum_as_multicast_mac() {
        for group in [
            [0x03, 0xbf, 192, 0, 2, 53],
            [0x03, 0xbf, 255, 255, 255, 255],
            [0x03, 0, 0, 0, 0, 0],
            [0x01, 0, 0x5e, 0x7f, 2, 53],
            [0x01, 0, 0x5e, 0x7f, 0, 0],
            [0x01, 0, 0x5e, 0x7f, 255, 255],
        ] {
            let device = macvlan_mac(MacAddr(group));
            assert!(!device.is_multicast() && device.0[0] & 2 != 0, "{device}");
            assert_eq!(sum(device), sum(MacAddr(group)), "{device}");
        }
        let unicast = MacAddr([0x02, 0xbf, 192, 0, 2, 53]);
        assert_eq!(macvlan_mac(unicast), unicast);
    }

    #[test]
    fn joins_group_only_for_ipv4_multicast_mac() {
        let group = joined_group(MacAddr([0x01, 0, 0x5e, 0x7f, 2, 53]));
        assert_eq!(group, Some(Ipv4Addr::new(239, 255, 2, 53)));
        assert_eq!(joined_group(MacAddr([0x03, 0xbf, 192, 0, 2, 53])), None);
        assert_eq!(joined_group(MacAddr([0x02, 0xbf, 192, 0, 2, 53])), None);
    }
}
