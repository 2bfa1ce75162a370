//! MAC addresses, and the derivation of the address for `mac: auto`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use crate::keywords::Link;

/// A 48-bit MAC address in network byte order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MacAddr([u8; 6]);

/// The error returned when a string is not a valid MAC address.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a MAC address; expected six pairs of hex digits such as `02:bf:c0:00:02:35`")]
pub struct MacParseError(String);

impl MacAddr {
    /// Creates an address from its six octets.
    #[must_use]
    pub const fn new(octets: [u8; 6]) -> Self {
        Self(octets)
    }

    /// Returns the six octets in network byte order.
    #[must_use]
    pub const fn octets(self) -> [u8; 6] {
        self.0
    }

    /// Whether the group bit is set (broadcast included).
    #[must_use]
    pub const fn is_multicast(self) -> bool {
        self.0[0] & 1 != 0
    }

    /// Whether the address is locally administered rather than assigned by a manufacturer.
    #[must_use]
    pub const fn is_local(self) -> bool {
        self.0[0] & 2 != 0
    }

    /// Derives the address for `mac: auto` in the same way as Windows NLB: `02:bf` (unicast) or
    /// `03:bf` (multicast) followed by the four octets of the first IPv4 VIP, or `01:00:5e:7f`
    /// (igmp) followed by its last two octets. A cluster without an IPv4 VIP uses the last four
    /// octets of its first IPv6 VIP instead.
    ///
    /// Returns `None` only if `vips` is empty.
    #[must_use]
    pub fn auto(link: Link, vips: &[IpAddr]) -> Option<Self> {
        let first = vips.iter().find(|vip| vip.is_ipv4()).or(vips.first())?;
        let [a, b, c, d] = match first {
            IpAddr::V4(v4) => v4.octets(),
            IpAddr::V6(v6) => {
                let [.., a, b, c, d] = v6.octets();
                [a, b, c, d]
            }
        };

        Some(Self(match link {
            Link::Unicast | Link::Relay => [0x02, 0xbf, a, b, c, d],
            Link::Multicast => [0x03, 0xbf, a, b, c, d],
            Link::Igmp => [0x01, 0x00, 0x5e, 0x7f, c, d],
        }))
    }
}

impl fmt::Display for MacAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [a, b, c, d, e, g] = self.0;
        write!(f, "{a:02x}:{b:02x}:{c:02x}:{d:02x}:{e:02x}:{g:02x}")
    }
}

impl FromStr for MacAddr {
    type Err = MacParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        parse_octets(text)
            .map(Self)
            .ok_or_else(|| MacParseError(text.to_owned()))
    }
}

fn parse_octets(text: &str) -> Option<[u8; 6]> {
    let mut octets = Vec::new();
    for pair in text.split(':') {
        if pair.len() != 2 || !pair.bytes().all(|b| b.is_ascii_hexdigit()) {
            return None;
        }
        octets.push(u8::from_str_radix(pair, 16).ok()?);
    }
    octets.try_into().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn auto_uses_the_first_ipv4_vip() {
        let vips = [
            "2001:db8::a1b2:c3d4".parse().unwrap(),
            "192.0.2.53".parse().unwrap(),
        ];
        let auto = |link| MacAddr::auto(link, &vips).unwrap().to_string();
        assert_eq!(auto(Link::Unicast), "02:bf:c0:00:02:35");
        assert_eq!(auto(Link::Multicast), "03:bf:c0:00:02:35");
        assert_eq!(auto(Link::Igmp), "01:00:5e:7f:02:35");
    }

    #[test]
    fn auto_of_a_v6_only_cluster_uses_the_last_four_octets() {
        let vips = [
            "2001:db8::a1b2:c3d4".parse().unwrap(),
            "2001:db8::1".parse().unwrap(),
        ];
        let auto = |link| MacAddr::auto(link, &vips).unwrap().to_string();
        assert_eq!(auto(Link::Unicast), "02:bf:a1:b2:c3:d4");
        assert_eq!(auto(Link::Igmp), "01:00:5e:7f:c3:d4");
        assert_eq!(MacAddr::auto(Link::Unicast, &[]), None);
    }

    #[test]
    fn parse_requires_six_colon_separated_pairs() {
        assert_eq!(
            "02:BF:c0:00:02:35".parse::<MacAddr>().unwrap().to_string(),
            "02:bf:c0:00:02:35"
        );
        for wrong in [
            "",
            "02",
            "02:bf:c0:00:02",
            "02:bf:c0:00:02:35:01",
            "2:bf:c0:00:02:35",
            "+2:bf:c0:00:02:35",
        ] {
            assert!(wrong.parse::<MacAddr>().is_err(), "{wrong}");
        }
    }
}
