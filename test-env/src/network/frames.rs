//! Builds frames that an ordinary socket cannot send, and parses captured frames.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use etherparse::{ArpOperation, LaxNetSlice, LaxSlicedPacket, TcpHeaderSlice};
use onemac_testkit::frames::{ICMP, ICMP6, TCP, ethernet_ip, udp_packet};
pub use onemac_testkit::frames::{Mac, arp_request, mac, neighbour_solicitation};

pub use crate::network::capture::Injector;

/// Builds an Ethernet frame that carries a UDP datagram, with arbitrary MAC and IP addresses.
#[must_use]
pub fn udp_datagram(
    source: Mac,
    destination: Mac,
    from: (IpAddr, u16),
    to: (IpAddr, u16),
    payload: &[u8],
) -> Vec<u8> {
    ethernet_ip(
        destination,
        source,
        &udp_packet(from.into(), to.into(), payload),
    )
}

/// Returns the source and destination MAC addresses of a frame.
#[must_use]
pub fn mac_addresses(frame: &[u8]) -> Option<(Mac, Mac)> {
    Some((*frame[6..].first_chunk()?, *frame.first_chunk()?))
}

/// Contents of an ARP message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Arp {
    /// Whether the message is a reply rather than a request.
    pub reply: bool,
    /// The sender's IP address.
    pub sender: Ipv4Addr,
    /// The MAC address that the sender advertises for its IP address.
    pub sender_mac: Mac,
    /// The target IP address of the request or reply.
    pub target: Ipv4Addr,
}

/// Parses an ARP frame.
#[must_use]
pub fn arp(frame: &[u8]) -> Option<Arp> {
    let Some(LaxNetSlice::Arp(arp)) = LaxSlicedPacket::from_ethernet(frame).ok()?.net else {
        return None;
    };
    Some(Arp {
        reply: arp.operation() == ArpOperation::REPLY,
        sender: <[u8; 4]>::try_from(arp.sender_protocol_addr()).ok()?.into(),
        sender_mac: arp.sender_hw_addr().try_into().ok()?,
        target: <[u8; 4]>::try_from(arp.target_protocol_addr()).ok()?.into(),
    })
}

/// Returns the source and destination addresses of an IP frame. Also returns the payload if it
/// belongs to one of `protocols` and is not a non-initial fragment.
fn ip(frame: &[u8], protocols: &[u8]) -> Option<(IpAddr, IpAddr, Option<Vec<u8>>)> {
    let net = LaxSlicedPacket::from_ethernet(frame).ok()?.net?;
    let (from, to, later): (IpAddr, IpAddr, bool) = match &net {
        LaxNetSlice::Ipv4(ip) => {
            let header = ip.header();
            let later = header.fragments_offset().value() > 0;
            (
                header.source_addr().into(),
                header.destination_addr().into(),
                later,
            )
        }
        LaxNetSlice::Ipv6(ip) => (
            ip.header().source_addr().into(),
            ip.header().destination_addr().into(),
            false,
        ),
        LaxNetSlice::Arp(_) => return None,
    };
    let payload = net
        .ip_payload_ref()
        .filter(|inner| protocols.contains(&inner.ip_number.0) && !later);
    Some((from, to, payload.map(|inner| inner.payload.to_vec())))
}

/// Returns the source and destination addresses of an IP frame.
#[must_use]
pub fn addresses(frame: &[u8]) -> Option<(IpAddr, IpAddr)> {
    ip(frame, &[]).map(|(from, to, _)| (from, to))
}

/// Returns the type of an ICMP or ICMPv6 message and the whole message, starting at the type field.
/// Use the frame's addresses to tell the two families apart.
#[must_use]
pub fn icmp(frame: &[u8]) -> Option<(u8, Vec<u8>)> {
    let message = ip(frame, &[ICMP, ICMP6])?.2?;
    Some((*message.first()?, message))
}

/// Parses a neighbour advertisement into its destination, its target address and the target's
/// link-layer address.
#[must_use]
pub fn neighbour_advert(frame: &[u8]) -> Option<(Ipv6Addr, Ipv6Addr, Mac)> {
    const TARGET_LINK_ADDRESS: [u8; 2] = [2, 1];
    let (IpAddr::V6(to), (136, message)) = (addresses(frame)?.1, icmp(frame)?) else {
        return None;
    };
    let target = Ipv6Addr::from(*message.get(8..)?.first_chunk::<16>()?);
    let mut options = message[24..].as_chunks::<8>().0.iter();
    let link = options.find(|option| option.starts_with(&TARGET_LINK_ADDRESS))?;
    Some((to, target, *link[2..].first_chunk()?))
}

/// Returns the source port, destination port, flags and sequence number of a TCP segment.
#[must_use]
pub fn tcp(frame: &[u8]) -> Option<(u16, u16, u8, u32)> {
    let segment = ip(frame, &[TCP])?.2?;
    let tcp = TcpHeaderSlice::from_slice(&segment).ok()?;
    Some((
        tcp.source_port(),
        tcp.destination_port(),
        segment[13],
        tcp.sequence_number(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn udp_datagram_round_trips() {
        let from: IpAddr = "198.18.0.1".parse().unwrap();
        let to: IpAddr = "192.0.2.99".parse().unwrap();
        let frame = udp_datagram(
            mac("02:00:00:00:00:01"),
            mac("02:bf:c0:00:02:35"),
            (from, 1),
            (to, 2),
            b"x",
        );
        assert_eq!(addresses(&frame), Some((from, to)));
        assert_eq!(mac_addresses(&frame).unwrap().1, mac("02:bf:c0:00:02:35"));
        assert_eq!(arp(&frame), None);
    }

    #[test]
    fn parses_arp_and_neighbour_advertisements() {
        use onemac_testkit::frames::{self, icmp_packet};

        let (us, them) = (mac("02:00:00:00:00:01"), mac("02:00:00:00:00:02"));
        let (v4, vip4) = (Ipv4Addr::new(192, 0, 2, 1), Ipv4Addr::new(192, 0, 2, 53));
        let asked = Arp {
            reply: false,
            sender: v4,
            sender_mac: us,
            target: vip4,
        };
        assert_eq!(arp(&arp_request(us, v4, vip4)), Some(asked));
        let [v6, vip6] = ["2001:db8::1", "2001:db8::53"].map(|a| a.parse::<Ipv6Addr>().unwrap());
        let advert = &frames::neighbour(136, vip6, 2, them)[8..];
        let advert = ethernet_ip(us, them, &icmp_packet(vip6.into(), v6.into(), 136, advert));
        assert_eq!(neighbour_advert(&advert), Some((v6, vip6, them)));
        assert_eq!(
            neighbour_advert(&neighbour_solicitation(us, v6, vip6)),
            None
        );
    }
}
