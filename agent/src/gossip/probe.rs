//! Encodes and decodes delivery probes. A probe is a datagram that a host sends the way a client
//! would, to verify that client traffic arrives. This module does no I/O.
//!
//! The frame is addressed to the cluster MAC and the packet to a VIP. A padding IP option lets the
//! ruleset distinguish it from client traffic. The payload is `count (1) | authentication (16),
//! once for each accepted secret | content`, where the authentication tag is a keyed BLAKE3 hash of
//! the content.
//!
//! A full-size probe is padded with zeros inside the datagram, because a bridge that filters IP cuts
//! off anything after the packet. Only the first [`SIGNED_MAX`] bytes are authenticated.
//!
//! A probe contains the sender's incarnation and a timestamp from the sender's clock. To prevent
//! replays, a receiver rejects a probe if its incarnation differs from the one in the sender's
//! reports, or if it is not newer than the previous probe. A delayed probe therefore counts at most
//! once.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use onemac_decisions::delivery::Probe;
use onemac_decisions::delivery::relay::RelayFields;
use pnet::packet::Packet;
use pnet::packet::udp::{MutableUdpPacket, UdpPacket, ipv4_checksum, ipv6_checksum};
use pnet::packet::util::checksum;
use serde::{Deserialize, Serialize};

use super::{Mac, is_authentic, mac};
use crate::config::secret::Key;

/// Number of bytes of a payload that are authenticated. Every release reads exactly this many and
/// verifies all of them, so the value cannot change.
pub const SIGNED_MAX: usize = 512;

const UDP: usize = 8;
/// Lengths of the IP headers, including the padding option.
const IPV4_HEADER: usize = 24;
const IPV6_HEADER: usize = 48;
pub(super) const IPPROTO_UDP: u8 = 17;
/// Protocol number of the IPv6 Destination Options header (RFC 8200, 4.6).
const IPPROTO_DSTOPTS: u8 = 60;
pub(super) const HOPS: u8 = 64;

/// The source and destination MAC address of a frame.
pub type Macs = ([u8; 6], [u8; 6]);

/// A [`Probe`] as it is encoded.
#[derive(Serialize, Deserialize)]
struct Content<'a> {
    host: &'a str,
    incarnation: u64,
    sent_ms: u64,
    v6: bool,
    /// The wire format makes this optional, but every probe has it.
    number: Option<u32>,
    relay: Option<RelayFields>,
}

/// Encodes a probe with one authentication tag per secret, and pads it so that its IP packet has at
/// least `packet_size` bytes.
pub fn sign(probe: &Probe, keys: &[Key], packet_size: usize) -> Vec<u8> {
    let ip_header = if probe.v6 { IPV6_HEADER } else { IPV4_HEADER };
    let payload_size = packet_size.saturating_sub(ip_header + UDP);
    let content_offset = 1 + keys.len() * size_of::<Mac>();
    let content_size = payload_size.min(SIGNED_MAX).saturating_sub(content_offset);

    let content = Content {
        host: &probe.host,
        incarnation: probe.incarnation,
        sent_ms: probe.sent_ms,
        v6: probe.v6,
        number: Some(probe.number),
        relay: probe.relay,
    };
    let mut content = postcard::to_vec(&content).unwrap_or_default();
    pad(&mut content, content_size);

    let mut bytes = vec![keys.len() as u8];
    for key in keys {
        bytes.extend_from_slice(&authentication(key, &content));
    }
    bytes.extend_from_slice(&content);
    pad(&mut bytes, payload_size);
    bytes
}

fn pad(bytes: &mut Vec<u8>, size: usize) {
    bytes.resize(bytes.len().max(size), 0);
}

/// Decodes a probe from the first [`SIGNED_MAX`] bytes of a datagram. Returns `None` unless it was
/// signed with one of our secrets.
pub fn verify(bytes: &[u8], keys: &[Key]) -> Option<Probe> {
    let (count, rest) = bytes.split_first()?;
    let (tags, content) = rest.split_at_checked(usize::from(*count) * size_of::<Mac>())?;
    let (tags, _) = tags.as_chunks();

    let is_signed = keys.iter().any(|key| {
        let expected = authentication(key, content);
        tags.iter().any(|&tag| is_authentic(expected, tag))
    });
    if !is_signed {
        return None;
    }

    let content: Content = postcard::from_bytes(content).ok()?;
    Some(Probe {
        host: content.host.into(),
        incarnation: content.incarnation,
        sent_ms: content.sent_ms,
        v6: content.v6,
        number: content.number?,
        relay: content.relay,
    })
}

fn authentication(key: &Key, content: &[u8]) -> Mac {
    let key = blake3::derive_key("onemac 2026-12 delivery probes", &key.gossip);
    mac(&blake3::keyed_hash(&key, content))
}

/// Builds an Ethernet frame containing a UDP datagram. Returns `None` if `from` and `to` have
/// different IP versions.
pub fn frame(macs: Macs, from: SocketAddr, to: SocketAddr, payload: &[u8]) -> Option<Vec<u8>> {
    let mut udp = vec![0; UDP + payload.len()];
    let length = udp.len() as u16;
    let mut datagram = MutableUdpPacket::new(&mut udp)?;
    datagram.set_source(from.port());
    datagram.set_destination(to.port());
    datagram.set_length(length);
    datagram.set_payload(payload);

    let packet = UdpPacket::new(datagram.packet())?;
    let sum = match (from.ip(), to.ip()) {
        (IpAddr::V4(from), IpAddr::V4(to)) => ipv4_checksum(&packet, &from, &to),
        (IpAddr::V6(from), IpAddr::V6(to)) => ipv6_checksum(&packet, &from, &to),
        _ => return None,
    };
    // A checksum of zero would mean that there is none, which IPv6 forbids (RFC 8200, 8.1).
    datagram.set_checksum(if sum == 0 { u16::MAX } else { sum });

    wrap(macs, (from.ip(), to.ip()), IPPROTO_UDP, HOPS, &udp)
}

/// Builds a frame whose IP header has the padding option.
pub(super) fn wrap(
    (source, destination): Macs,
    addresses: (IpAddr, IpAddr),
    protocol: u8,
    hops: u8,
    payload: &[u8],
) -> Option<Vec<u8>> {
    let length = payload.len() as u16;
    let (ethertype, header) = match addresses {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            ([0x08, 0x00], header4(from, to, protocol, hops, length))
        }
        (IpAddr::V6(from), IpAddr::V6(to)) => {
            ([0x86, 0xdd], header6(from, to, protocol, hops, length))
        }
        _ => return None,
    };

    Some([&destination[..], &source, &ethertype, &header, payload].concat())
}

/// Returns the source address, protocol and payload of a frame that [`wrap`] has built.
pub(super) fn contents(frame: &[u8]) -> Option<(IpAddr, u8, &[u8])> {
    if !is_probe(frame) {
        return None;
    }

    let packet = frame.get(14..)?;
    let ip_version = packet.first()? >> 4;
    if ip_version == 4 {
        let (header, payload) = packet.split_at_checked(IPV4_HEADER)?;
        let source: [u8; 4] = *header[12..].first_chunk()?;
        let protocol = header[9];
        Some((source.into(), protocol, payload))
    } else {
        let (header, payload) = packet.split_at_checked(IPV6_HEADER)?;
        let source: [u8; 16] = *header[8..].first_chunk()?;
        let protocol = header[40];
        Some((source.into(), protocol, payload))
    }
}

/// Builds the IPv4 header, padded with four No Operation options (RFC 791, 3.1).
fn header4(from: Ipv4Addr, to: Ipv4Addr, protocol: u8, hops: u8, length: u16) -> Vec<u8> {
    let mut header = vec![0x46, 0];
    header.extend_from_slice(&(IPV4_HEADER as u16 + length).to_be_bytes());
    // Set the Don't Fragment flag.
    header.extend_from_slice(&[0, 0, 0x40, 0, hops, protocol, 0, 0]);
    header.extend_from_slice(&from.octets());
    header.extend_from_slice(&to.octets());
    header.extend_from_slice(&[1; 4]);

    let sum = checksum(&header, 5);
    header[10..12].copy_from_slice(&sum.to_be_bytes());
    header
}

/// Builds the IPv6 header, with eight bytes of destination options, of which six are padding.
fn header6(from: Ipv6Addr, to: Ipv6Addr, protocol: u8, hops: u8, length: u16) -> Vec<u8> {
    let options = [protocol, 0, 1, 4, 0, 0, 0, 0];
    let mut header = vec![0x60, 0, 0, 0];
    header.extend_from_slice(&(options.len() as u16 + length).to_be_bytes());
    header.extend_from_slice(&[IPPROTO_DSTOPTS, hops]);
    header.extend_from_slice(&from.octets());
    header.extend_from_slice(&to.octets());
    header.extend_from_slice(&options);
    header
}

/// Returns whether a frame looks like a probe.
pub fn is_probe(frame: &[u8]) -> bool {
    match frame.get(12..14) {
        Some([0x08, 0x00]) => frame.get(14) == Some(&0x46),
        Some([0x86, 0xdd]) => frame.get(20) == Some(&IPPROTO_DSTOPTS),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use onemac_decisions::delivery::relay::{Request, Step};

    use super::*;

    const ETHERNET: usize = 14;
    use crate::config::secret::SecretId;

    fn key(n: u8) -> Key {
        Key {
            id: SecretId([n; 4]),
            gossip: [n; 32],
        }
    }

    fn probe() -> Probe {
        let request = Request {
            step: Step::Complete,
            client_port: 40_000,
            port: 80,
        };
        let relay = Some(RelayFields {
            request: Some(request),
            sent: None,
            is_idle: true,
        });
        Probe {
            host: "h1".into(),
            incarnation: 7,
            sent_ms: 1234,
            v6: false,
            number: 300,
            relay,
        }
    }

    #[test]
    fn probe_keeps_its_encoding() {
        let up_to_number = b"\0\x02h1\x07\xd2\x09\0\x01\xac\x02".as_slice();
        let flooded = Probe {
            relay: None,
            ..probe()
        };

        assert_eq!(sign(&flooded, &[], 0), [up_to_number, b"\0"].concat());
        assert_eq!(
            sign(&probe(), &[], 0),
            [up_to_number, b"\x01\x01\x01\xc0\xb8\x02\x50\0\x01"].concat()
        );
    }

    #[test]
    fn probe_verifies_with_any_signing_secret() {
        let signed = sign(&probe(), &[key(1), key(2)], 0);
        for keys in [&[key(1)][..], &[key(2)], &[key(3), key(2)]] {
            assert_eq!(verify(&signed, keys), Some(probe()));
        }
        assert_eq!(verify(&signed, &[key(3)]), None);
        assert_eq!(verify(&sign(&probe(), &[], 0), &[key(1)]), None);
    }

    #[test]
    fn padded_probe_fills_its_packet_and_verifies_from_512_bytes() {
        let keys = [key(1), key(2)];
        for address in ["192.0.2.53:7946", "[2001:db8::53]:7946"] {
            let address: SocketAddr = address.parse().unwrap();
            let probe = Probe {
                v6: address.is_ipv6(),
                ..probe()
            };

            for (mtu, key_count) in [(300, 1), (576, 2), (1500, 1), (1500, 2), (9000, 1)] {
                let mut payload = sign(&probe, &keys[..key_count], mtu);
                let frame = frame(([2; 6], [3; 6]), address, address, &payload).unwrap();
                assert_eq!(frame.len(), ETHERNET + mtu);

                payload.truncate(512);
                assert_eq!(verify(&payload, &keys).as_ref(), Some(&probe));
            }
        }
    }

    #[test]
    fn rejects_any_flipped_bit() {
        let signed = sign(&probe(), &[key(1)], 0);
        for bit in 0..signed.len() * 8 {
            let mut forged = signed.clone();
            forged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(verify(&forged, &[key(1)]), None, "bit {bit}");
        }
        for cut in 0..signed.len() {
            assert_eq!(verify(&signed[..cut], &[key(1)]), None);
        }
    }

    #[test]
    fn ipv4_and_ipv6_length_fields_are_correct() {
        let macs = ([2; 6], [3; 6]);
        let endpoint = |address: &str| SocketAddr::new(address.parse().unwrap(), 7946);
        for (from, to) in [("192.0.2.1", "192.0.2.53"), ("2001:db8::1", "2001:db8::53")] {
            let frame = frame(macs, endpoint(from), endpoint(to), b"data").unwrap();
            assert_eq!(frame[..12], [3, 3, 3, 3, 3, 3, 2, 2, 2, 2, 2, 2]);
            assert!(is_probe(&frame));
            let length = match from.contains(':') {
                true => 40 + u16::from_be_bytes([frame[18], frame[19]]),
                false => u16::from_be_bytes([frame[16], frame[17]]),
            };
            assert_eq!(usize::from(length), frame.len() - ETHERNET);
            assert!(frame.ends_with(b"data"));
        }
        assert!(!is_probe(&[0; 60]));
        assert_eq!(
            frame(macs, endpoint("192.0.2.1"), endpoint("::1"), b""),
            None
        );
    }
}
