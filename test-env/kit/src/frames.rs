//! Builders for frames that an ordinary socket cannot send.
//!
//! Some functions build complete packets with correct lengths and checksums. Others wrap a single
//! layer around a given payload, so that a test can corrupt any layer.

#![allow(missing_docs)] // Constants under the standards' own names.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use etherparse::checksum::Sum16BitWords;
use etherparse::{
    ArpHardwareId, ArpOperation, ArpPacket, EtherType, Ethernet2Header, IpFragOffset, IpHeaders,
    IpNumber, Ipv4Header, Ipv6Header, PacketBuilder, PacketBuilderStep, TcpHeader,
};

/// A MAC address.
pub type Mac = [u8; 6];

pub const BROADCAST: Mac = [0xff; 6];

pub const ETH_ARP: u16 = EtherType::ARP.0;
pub const ETH_IP: u16 = EtherType::IPV4.0;
pub const ETH_IP6: u16 = EtherType::IPV6.0;
/// Reserved for experiments (IEEE 802, local experimental ethertype 1).
pub const ETH_TEST: u16 = 0x88b5;

pub const ICMP: u8 = IpNumber::ICMP.0;
pub const ICMP6: u8 = IpNumber::IPV6_ICMP.0;
pub const TCP: u8 = IpNumber::TCP.0;
pub const UDP: u8 = IpNumber::UDP.0;

pub const SYN: u8 = 0x02;
pub const ACK: u8 = 0x10;

/// The hop limit required for a neighbour solicitation (RFC 4861, section 4.3), which is also
/// sufficient for all other packets.
const HOPS: u8 = 255;

/// Parses a MAC address.
///
/// # Panics
/// Panics if the text is not a valid MAC address. Tests only pass literals.
#[must_use]
pub fn mac(text: &str) -> Mac {
    let bytes: Vec<u8> = text
        .split(':')
        .filter_map(|byte| u8::from_str_radix(byte, 16).ok())
        .collect();
    bytes
        .try_into()
        .unwrap_or_else(|_| panic!("{text} is no MAC address"))
}

/// Builds an Ethernet frame.
#[must_use]
pub fn ethernet(to: Mac, from: Mac, kind: u16, payload: &[u8]) -> Vec<u8> {
    let header = Ethernet2Header {
        source: from,
        destination: to,
        ether_type: EtherType(kind),
    };
    [&header.to_bytes()[..], payload].concat()
}

/// Builds an Ethernet frame that contains an IPv4 or IPv6 packet.
#[must_use]
pub fn ethernet_ip(to: Mac, from: Mac, packet: &[u8]) -> Vec<u8> {
    ethernet(
        to,
        from,
        if packet[0] >> 4 == 4 { ETH_IP } else { ETH_IP6 },
        packet,
    )
}

/// Builds an IPv4 packet. `fragment` is the header field that holds the flags and fragment offset.
#[must_use]
pub fn ip4(from: Ipv4Addr, to: Ipv4Addr, protocol: u8, fragment: u16, payload: &[u8]) -> Vec<u8> {
    let mut header = Ipv4Header {
        total_len: (Ipv4Header::MIN_LEN + payload.len()) as u16,
        identification: 1,
        dont_fragment: fragment & 0x4000 != 0,
        more_fragments: fragment & 0x2000 != 0,
        fragment_offset: IpFragOffset::try_new(fragment & 0x1fff).unwrap_or_default(),
        time_to_live: 64,
        protocol: IpNumber(protocol),
        source: from.octets(),
        destination: to.octets(),
        ..Ipv4Header::default()
    };
    header.header_checksum = header.calc_header_checksum();
    [&header.to_bytes()[..], payload].concat()
}

/// Builds an IPv6 packet.
#[must_use]
pub fn ip6(from: Ipv6Addr, to: Ipv6Addr, next: u8, payload: &[u8]) -> Vec<u8> {
    let header = Ipv6Header {
        payload_length: payload.len() as u16,
        next_header: IpNumber(next),
        hop_limit: HOPS,
        source: from.octets(),
        destination: to.octets(),
        ..Ipv6Header::default()
    };
    [&header.to_bytes()[..], payload].concat()
}

/// Builds an ICMP or ICMPv6 message with a zero checksum. It consists of the type, code, checksum,
/// four more header bytes and the body.
#[must_use]
pub fn icmp(kind: u8, body: &[u8]) -> Vec<u8> {
    [&[kind, 0, 0, 0, 0, 0, 0, 0], body].concat()
}

/// Builds a UDP datagram with a constant checksum, as if it were left to NIC offload, which is
/// common between virtual machines.
#[must_use]
pub fn udp(from_port: u16, to_port: u16, payload: &[u8]) -> Vec<u8> {
    let [from, to, len] = [from_port, to_port, (8 + payload.len()) as u16].map(u16::to_be_bytes);
    [&from[..], &to, &len, &[0x12, 0x34], payload].concat()
}

/// Builds an ARP message, padded to the minimum frame size. Operation 1 is a request for `target`,
/// and 2 is a reply with the sender's address.
#[must_use]
pub fn arp(operation: u8, sender: (Mac, Ipv4Addr), target: Ipv4Addr) -> Vec<u8> {
    let (hardware, protocol) = (ArpHardwareId::ETHERNET, EtherType::IPV4);
    let operation = ArpOperation(operation.into());
    let (ip, target) = (sender.1.octets(), target.octets());
    let message = ArpPacket::new(
        hardware, protocol, operation, &sender.0, &ip, &[0; 6], &target,
    );
    message
        .map(|message| [&message.to_bytes()[..], &[0; 18]].concat())
        .unwrap_or_default()
}

/// Builds a neighbour solicitation (135) or advertisement (136) with a zero checksum and a source
/// (1) or target (2) link-layer address option.
#[must_use]
pub fn neighbour(kind: u8, target: Ipv6Addr, option: u8, mac: Mac) -> Vec<u8> {
    icmp(kind, &[&target.octets()[..], &[option, 1], &mac].concat())
}

/// Builds a broadcast ARP request for `target` from `asker`.
#[must_use]
pub fn arp_request(source: Mac, asker: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    ethernet(BROADCAST, source, ETH_ARP, &arp(1, (source, asker), target))
}

/// Builds a neighbour solicitation for `target` from `asker`, addressed to the solicited-node group
/// (RFC 4861, section 4.3).
#[must_use]
pub fn neighbour_solicitation(source: Mac, asker: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let [.., a, b, c] = target.octets();
    let group = Ipv6Addr::new(
        0xff02,
        0,
        0,
        0,
        0,
        1,
        0xff00 | u16::from(a),
        u16::from_be_bytes([b, c]),
    );
    let packet = icmp_packet(
        asker.into(),
        group.into(),
        135,
        &neighbour(135, target, 1, source)[8..],
    );
    ethernet_ip([0x33, 0x33, 0xff, a, b, c], source, &packet)
}

/// Builds an IP packet that contains a UDP datagram.
#[must_use]
pub fn udp_packet(from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Vec<u8> {
    let packet = ip(from.ip(), to.ip()).udp(from.port(), to.port());
    write_to_vec(|out| packet.write(out, payload))
}

/// Builds an IP packet that contains a TCP segment with the given flags.
#[must_use]
pub fn tcp_packet(from: SocketAddr, to: SocketAddr, flags: u8, payload: &[u8]) -> Vec<u8> {
    let header = TcpHeader {
        acknowledgment_number: 2000,
        syn: flags & SYN != 0,
        ack: flags & ACK != 0,
        ..TcpHeader::new(from.port(), to.port(), 1000, 0x2000)
    };
    let packet = ip(from.ip(), to.ip()).tcp_header(header);
    write_to_vec(|out| packet.write(out, payload))
}

/// Builds an IP packet that contains an ICMP or ICMPv6 message.
#[must_use]
pub fn icmp_packet(from: IpAddr, to: IpAddr, kind: u8, body: &[u8]) -> Vec<u8> {
    match from {
        IpAddr::V4(_) => {
            write_to_vec(|out| ip(from, to).icmpv4_raw(kind, 0, [0; 4]).write(out, body))
        }
        IpAddr::V6(_) => {
            write_to_vec(|out| ip(from, to).icmpv6_raw(kind, 0, [0; 4]).write(out, body))
        }
    }
}

/// Computes the Internet checksum (RFC 1071).
#[must_use]
pub fn checksum(bytes: &[u8]) -> u16 {
    Sum16BitWords::new()
        .add_slice(bytes)
        .ones_complement()
        .to_be()
}

fn ip(from: IpAddr, to: IpAddr) -> PacketBuilderStep<IpHeaders> {
    match (from, to) {
        (IpAddr::V4(from), IpAddr::V4(to)) => PacketBuilder::ipv4(from.octets(), to.octets(), HOPS),
        (IpAddr::V6(from), IpAddr::V6(to)) => PacketBuilder::ipv6(from.octets(), to.octets(), HOPS),
        _ => panic!("{from} and {to} are of different families"),
    }
}

/// Writes a packet to a buffer. This only fails if the payload is too long for the length fields,
/// which does not happen in tests.
fn write_to_vec<E: std::fmt::Debug>(write: impl FnOnce(&mut Vec<u8>) -> Result<(), E>) -> Vec<u8> {
    let mut out = Vec::new();
    write(&mut out).unwrap_or_else(|error| panic!("{error:?}"));
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the example from RFC 1071, section 3, and that packets with a correct checksum sum to
    /// zero.
    #[test]
    fn checksums_are_correct() {
        assert_eq!(
            checksum(&[0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7]),
            !0xddf2
        );
        for (from, to, header) in [
            ("10.0.0.1", "192.0.2.53", 20),
            ("2001:db9::1", "2001:db8::53", 40),
        ] {
            let [from, to] = [from, to].map(|address| address.parse::<IpAddr>().unwrap());
            let ends = (SocketAddr::new(from, 1), SocketAddr::new(to, 53));
            let icmp = if from.is_ipv4() { ICMP } else { ICMP6 };
            for (packet, protocol) in [
                (udp_packet(ends.0, ends.1, b"odd"), UDP),
                (tcp_packet(ends.0, ends.1, SYN, b"even"), TCP),
                (icmp_packet(from, to, 8, b"echo"), icmp),
            ] {
                let (ip, segment) = packet.split_at(header);
                let addresses = &ip[if from.is_ipv4() { 12 } else { 8 }..];
                let pseudo = [addresses, &[0, protocol, 0, segment.len() as u8]].concat();
                // The ICMPv4 checksum has no pseudo-header.
                let pseudo = if protocol == ICMP { Vec::new() } else { pseudo };
                assert_eq!(
                    checksum(&[&pseudo, segment].concat()),
                    0,
                    "{from} {protocol}"
                );
                if from.is_ipv4() {
                    assert_eq!(checksum(ip), 0);
                }
            }
        }
    }

    #[test]
    fn layered_builders_match_packet_builder() {
        let (from, to) = (Ipv4Addr::new(10, 0, 0, 1), Ipv4Addr::new(192, 0, 2, 53));
        let whole = udp_packet((from, 5000).into(), (to, 53).into(), b"x");
        let mut built = ip4(from, to, UDP, 0x4000, &udp(5000, 53, b"x"));
        // Identification, hop limit and checksums differ.
        for at in [4, 5, 8, 10, 11, 26, 27] {
            built[at] = whole[at];
        }
        assert_eq!(built, whole);
    }

    #[test]
    fn solicitation_uses_solicited_node_group() {
        let (asker, target) = (
            "2001:db8:0:1::200".parse().unwrap(),
            "2001:db8:0:1::53".parse().unwrap(),
        );
        let frame = neighbour_solicitation(mac("02:00:00:00:00:c8"), asker, target);
        assert_eq!(
            frame[..12],
            [0x33, 0x33, 0xff, 0, 0, 0x53, 2, 0, 0, 0, 0, 0xc8]
        );
        let group: Ipv6Addr = "ff02::1:ff00:53".parse().unwrap();
        assert_eq!(
            (frame[21], &frame[38..54], frame[54]),
            (255, &group.octets()[..], 135)
        );
    }
}
