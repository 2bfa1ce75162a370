//! Rules for a cluster MAC that is a group address (link modes `multicast` and `igmp`).
//!
//! No device can have such an address, and no frame may come from one. So the shared device has another, which never
//! leaves the host: as a source it is masked like every shared address, and where ARP or neighbour discovery announce
//! it, the cluster MAC takes its place. Any other cluster MAC needs none of these rules.

use std::net::Ipv4Addr;

use super::{
    ND_ANNOUNCING, Plan, accept, drop,
    egress::ND_LINK_ADDRESS,
    fields::{IP, IP4_DADDR},
    rule,
};
use crate::model::*;

/// First two bytes of the address of all shared devices: locally administered, no group.
const FIRST: u16 = 0x02bf;
/// The first half of an IPv4 multicast address's MAC address; the other comes from the address (RFC 1112, 6.4).
const OF_IPV4_GROUPS: [u8; 3] = [0x01, 0x00, 0x5e];

/// The first four bits of an IPv4 multicast address.
const MULTICAST: Expr = Expr::Bits(RawField { base: Base::Network, offset: 16, len: 2 }, 0xf000);
/// [`ND_LINK_ADDRESS`] as it is written: Linux 7.3 skips writes that count from the network header and end behind it.
const ND_LINK_ADDRESS_IN_MESSAGE: RawField = RawField { base: Base::Transport, offset: 26, len: 6 };
const IGMP: Value = Value::Named(2, "igmp");
const IGMP_TYPE: RawField = RawField { base: Base::Transport, offset: 0, len: 1 };
/// RFC 3376, 4: of general queries and of those about one group.
const IGMP_QUERY: u8 = 0x11;

/// The address of the device that holds the shared IP addresses: the cluster MAC, unless that is a group's.
///
/// Then it is one with the same sum of its 16-bit words, so that a neighbour advertisement has the same checksum with
/// either: the kernel's rules write bytes, but no checksum of ICMPv6.
pub fn shared_device_mac(cluster: MacAddr) -> MacAddr {
    if !cluster.is_group() {
        return cluster;
    }
    let [a, b, c, d, e, f] = cluster.0;
    let word = |high, low| u32::from(u16::from_be_bytes([high, low]));
    // The Internet checksum's sum is one modulo 0xffff.
    let last = (word(a, b) + word(e, f) + 0xffff - u32::from(FIRST)) % 0xffff;
    let [[a, b], [e, f]] = [FIRST.to_be_bytes(), (last as u16).to_be_bytes()];
    MacAddr([a, b, c, d, e, f])
}

/// The IPv4 group that hosts join so that switches send them the frames for this cluster MAC; none if it is not the
/// address of such a group. Of the 32 groups that have it, the one in the range for private use (RFC 2365).
pub fn joined_group(cluster: MacAddr) -> Option<Ipv4Addr> {
    let [a, b, c, d, e, f] = cluster.0;
    ([a, b, c] == OF_IPV4_GROUPS && d < 0x80).then(|| Ipv4Addr::new(239, d | 0x80, e, f))
}

impl Plan<'_> {
    /// The address of the shared device.
    pub(super) fn shared_mac(&self) -> MacAddr {
        shared_device_mac(self.wanted.cluster_mac)
    }

    fn is_group(&self) -> bool {
        self.wanted.cluster_mac.is_group()
    }

    /// Rules on the way out that announce the group address, so that others send to it.
    pub(super) fn announced_as_group(&self) -> Vec<Rule> {
        let mut rules = Vec::new();
        if !self.is_group() {
            return rules;
        }
        let (group, own) = (self.wanted.cluster_mac, self.shared_mac());
        if !self.vips4.is_empty() {
            let sender = Field::ArpSaddrEther;
            rules.push(rule(
                "Announce the multicast address, which no interface can have as its own.",
                "announce the shared MAC",
                vec![
                    Statement::Compare(Expr::Field(sender), Op::Eq, Value::Mac(own)),
                    Statement::SetMac(sender, group),
                ],
            ));
        }
        if !self.vips6.is_empty() {
            rules.push(rule(
                "The same for neighbour discovery. Both addresses have the same checksum.",
                "announce the shared MAC",
                vec![
                    Statement::In(Expr::Field(Field::Icmpv6Type), ND_ANNOUNCING.into()),
                    Statement::Compare(Expr::Raw(ND_LINK_ADDRESS), Op::Eq, Value::Raw(own.0.to_vec())),
                    Statement::SetRaw(ND_LINK_ADDRESS_IN_MESSAGE, group.0.to_vec()),
                ],
            ));
        }
        rules
    }

    /// Rules on the way in for packets to an IPv4 group with the cluster MAC, and so to no shared address.
    pub(super) fn about_the_group(&self) -> Vec<Rule> {
        let Some(group) = joined_group(self.wanted.cluster_mac) else { return Vec::new() };
        let is_ip = || Statement::Compare(Expr::Protocol, Op::Eq, IP);
        let to = |op| Statement::Compare(Expr::Raw(IP4_DADDR), op, Value::Raw(group.octets().to_vec()));
        vec![
            rule(
                "The kernel answers IGMP queries.",
                "a querier asks",
                vec![
                    is_ip(),
                    to(Op::Eq),
                    Statement::Compare(Expr::L4Proto, Op::Eq, IGMP),
                    Statement::Compare(Expr::Raw(IGMP_TYPE), Op::Eq, Value::Raw(vec![IGMP_QUERY])),
                    accept(),
                ],
            ),
            rule(
                "Drop other hosts' IGMP reports. They would suppress this host's report, and its port would \
                 get no traffic.",
                "reports of other hosts",
                vec![is_ip(), to(Op::Eq), drop()],
            ),
            rule(
                "Other groups have the same MAC address, and this host may be in one of them.",
                "another group",
                vec![is_ip(), Statement::Compare(MULTICAST, Op::Eq, Value::Number2(0xe000)), accept()],
            ),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checksum of RFC 1071.
    fn sum(mac: MacAddr) -> u32 {
        let words = mac.0.chunks(2).map(|word| u32::from(word[0]) << 8 | u32::from(word[1]));
        words.sum::<u32>() % 0xffff
    }

    #[test]
    fn the_shared_device_has_an_address_with_the_checksum_of_the_groups() {
        for group in [
            [0x03, 0xbf, 192, 0, 2, 53],
            [0x03, 0xbf, 255, 255, 255, 255],
            [0x03, 0, 0, 0, 0, 0],
            [0x01, 0, 0x5e, 0x7f, 2, 53],
            [0x01, 0, 0x5e, 0x7f, 0, 0],
            [0x01, 0, 0x5e, 0x7f, 255, 255],
        ] {
            let device = shared_device_mac(MacAddr(group));
            assert!(!device.is_group() && device.0[0] & 2 != 0, "{device}");
            assert_eq!(sum(device), sum(MacAddr(group)), "{device}");
        }
        let unicast = MacAddr([0x02, 0xbf, 192, 0, 2, 53]);
        assert_eq!(shared_device_mac(unicast), unicast);
    }

    #[test]
    fn only_the_address_of_an_ipv4_group_is_joined() {
        let group = joined_group(MacAddr([0x01, 0, 0x5e, 0x7f, 2, 53]));
        assert_eq!(group, Some(Ipv4Addr::new(239, 255, 2, 53)));
        assert_eq!(joined_group(MacAddr([0x03, 0xbf, 192, 0, 2, 53])), None);
        assert_eq!(joined_group(MacAddr([0x02, 0xbf, 192, 0, 2, 53])), None);
    }
}
