//! The frames injected into the interface: a small UDP query or a TCP SYN from a client to the VIP.

use std::net::{IpAddr, SocketAddr};

use onemac_testkit::frames::{self, Mac};

use super::bpf::Field;

/// The kind of transport packet in a test frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Transport {
    /// A 40-byte query to port 53.
    Udp,
    /// A SYN to port 80.
    Tcp,
    /// An empty ACK on an established connection to port 80.
    Ack,
}

/// Source port of all frames.
pub const CLIENT_PORT: u16 = 0x9c40;

const ETHERNET_BYTES: usize = 14;

/// Builds a frame with valid checksums from `client` to `vip`, with destination MAC `mac`.
///
/// # Panics
/// Panics if the two addresses belong to different families, which would be a bug in the caller.
#[must_use]
pub fn frame(mac: Mac, client: IpAddr, vip: IpAddr, transport: Transport) -> Vec<u8> {
    let client = SocketAddr::new(client, CLIENT_PORT);
    let packet = match transport {
        Transport::Udp => frames::udp_packet(client, SocketAddr::new(vip, 53), &[0x11; 40]),
        Transport::Tcp => frames::tcp_packet(client, SocketAddr::new(vip, 80), frames::SYN, &[]),
        Transport::Ack => frames::tcp_packet(client, SocketAddr::new(vip, 80), frames::ACK, &[]),
    };
    frames::ethernet_ip(mac, [0x02, 0, 0, 0, 0, 0x99], &packet)
}

/// Returns the fields that differ between the frames of different clients, for use with
/// [`crate::reject::bpf::Program::with_random_clients`].
#[must_use]
pub fn client_fields(vip: IpAddr, transport: Transport) -> Vec<Field> {
    let mut fields = Vec::new();
    let segment = match vip {
        IpAddr::V4(_) => {
            fields.push(Field {
                offset: ETHERNET_BYTES + 12,
                len: 4,
            });
            fields.push(Field {
                offset: ETHERNET_BYTES + 10,
                len: 2,
            });
            ETHERNET_BYTES + 20
        }
        IpAddr::V6(_) => {
            // Client addresses differ only in their second group of four bytes.
            fields.push(Field {
                offset: ETHERNET_BYTES + 8 + 4,
                len: 4,
            });
            ETHERNET_BYTES + 40
        }
    };
    fields.push(Field {
        offset: segment + if transport == Transport::Udp { 6 } else { 16 },
        len: 2,
    });
    fields
}

/// Returns the concatenated bytes of the given `fields` of `frame`.
#[must_use]
pub fn row(frame: &[u8], fields: &[Field]) -> Vec<u8> {
    fields
        .iter()
        .flat_map(|field| &frame[field.offset..field.offset + field.len])
        .copied()
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn row_rewrites_frame_for_another_client() {
        let (vip, transport) = ("192.0.2.53".parse().unwrap(), Transport::Tcp);
        let [mut one, other] = ["10.0.0.1", "10.99.3.7"]
            .map(|client| frame([0; 6], client.parse().unwrap(), vip, transport));
        let fields = client_fields(vip, transport);
        let mut bytes = row(&other, &fields).into_iter();
        for field in &fields {
            one[field.offset..]
                .iter_mut()
                .zip(bytes.by_ref().take(field.len))
                .for_each(|(to, from)| *to = from);
        }
        assert_eq!(one, other);
    }
}
