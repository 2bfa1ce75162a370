//! A tap on the service interface that watches for client frames. It adds overhead to every
//! frame, so it is only open while two hosts are not receiving each other's probes.

use std::net::IpAddr;

use nix::libc;
use onemac_config::{ClusterConfig, Link};
use onemac_core::delivery::PerVersion;
use onemac_linux::bpf::Size::{Half, Word};
use onemac_linux::bpf::{Instruction, capture, jump_if_equal, load, load_metadata, reject};

use super::resolution::sockets::LENGTH;
pub(super) use super::resolution::sockets::frames;
use super::sockets::LocalAddresses;
use crate::gossip::probe;
use crate::kernel::PathState;
use crate::kernel::frames::filter::{REQUEST, SOLICITATION, arp_or_icmpv6};
use crate::kernel::frames::socket::PacketSocket;

const ETHERTYPE_IPV4: [u8; 2] = [0x08, 0x00];
const ETHERTYPE_IPV6: [u8; 2] = [0x86, 0xdd];

#[derive(Default)]
pub(super) struct Tap {
    socket: Option<PacketSocket>,
}

impl Tap {
    /// Opens or closes the tap according to `wanted`. Returns the IP versions of the client frames
    /// that have arrived, or `None` if the tap is closed.
    pub(super) fn poll(
        &mut self,
        wanted: bool,
        path: &PathState,
        config: &ClusterConfig,
        own: &LocalAddresses,
    ) -> Option<PerVersion<bool>> {
        let is_stale = self
            .socket
            .as_ref()
            .is_some_and(|socket| !socket.is_bound_to(path.index));
        if !wanted || is_stale {
            self.socket = None;
            return None;
        }

        if self.socket.is_none() {
            let filter = frames_to(client_mac(config, path.mac));
            self.socket =
                PacketSocket::open_with_filter(path.index, libc::ETH_P_ALL as u16, &filter).ok();
        }

        let mut arrived = PerVersion::default();
        for frame in frames(self.socket.as_ref()?) {
            if !is_client_frame(&frame, path.mac, config, own) {
                continue;
            }
            if ethertype(&frame) == Some(ETHERTYPE_IPV6) {
                arrived.v6 = true;
            } else {
                arrived.v4 = true;
            }
        }
        Some(arrived)
    }
}

/// Returns the MAC address at which client frames reach this host.
pub(super) fn client_mac(config: &ClusterConfig, own_mac: [u8; 6]) -> [u8; 6] {
    if config.link == Link::Relay {
        own_mac
    } else {
        config.mac.octets()
    }
}

/// Returns whether a frame carries a client's packet. In relay mode, the host's own traffic has the
/// same MAC address, so the destination IP address decides.
pub(super) fn is_client_frame(
    frame: &[u8],
    own_mac: [u8; 6],
    config: &ClusterConfig,
    own: &LocalAddresses,
) -> bool {
    if !frame.starts_with(&client_mac(config, own_mac)) || probe::is_probe(frame) {
        return false;
    }
    if config.link != Link::Relay {
        return true;
    }

    destination(frame)
        .is_some_and(|to| config.is_client_address(to) || (config.router && !own.is_on_link(to)))
}

fn ethertype(frame: &[u8]) -> Option<[u8; 2]> {
    frame.get(12..)?.first_chunk().copied()
}

/// Returns the source address of the IP packet in a frame.
pub(super) fn source(frame: &[u8]) -> Option<IpAddr> {
    match ethertype(frame)? {
        ETHERTYPE_IPV4 => Some(IpAddr::from(*frame.get(26..)?.first_chunk::<4>()?)),
        ETHERTYPE_IPV6 => Some(IpAddr::from(*frame.get(22..)?.first_chunk::<16>()?)),
        _ => None,
    }
}

pub(super) fn destination(frame: &[u8]) -> Option<IpAddr> {
    match ethertype(frame)? {
        ETHERTYPE_IPV4 => Some(IpAddr::from(*frame.get(30..)?.first_chunk::<4>()?)),
        ETHERTYPE_IPV6 => Some(IpAddr::from(*frame.get(38..)?.first_chunk::<16>()?)),
        _ => None,
    }
}

/// Opens a socket for frames to `mac`, ARP requests and neighbour solicitations.
pub(super) fn open_with_requests(index: u32, mac: [u8; 6]) -> std::io::Result<PacketSocket> {
    let [to_mac @ .., _otherwise] = frames_to(mac);
    let requests = arp_or_icmpv6(Some(REQUEST), SOLICITATION, LENGTH as u32);
    let program: Vec<_> = to_mac.into_iter().chain(requests).collect();
    PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &program)
}

/// Returns a filter that captures the start of every incoming frame addressed to `mac`.
pub(super) fn frames_to(mac: [u8; 6]) -> [Instruction; 8] {
    let [a, b, c, d, e, f] = mac;
    [
        load_metadata(libc::SKF_AD_PKTTYPE),
        jump_if_equal(libc::PACKET_OUTGOING.into(), 5, 0),
        load(Word, 0),
        jump_if_equal(u32::from_be_bytes([a, b, c, d]), 0, 3),
        load(Half, 4),
        jump_if_equal(u16::from_be_bytes([e, f]).into(), 0, 1),
        capture(LENGTH as u32),
        reject(),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relay_clients_send_to_a_vip_at_the_hosts_own_mac() {
        let text = "cluster: a\nsecret_file: s\nlink: relay\nvips: [192.0.2.53]\n\
                    hosts: [{ name: a, gossip: '192.0.2.1:7946', interface: eth0 }]";
        let (config, own_mac) = (
            onemac_config::parse("a.yaml", text).unwrap(),
            [2, 0, 0, 0, 0, 1],
        );
        let is_client = |mac: [u8; 6], last: u8| {
            let frame = [
                &mac[..],
                &[2; 6],
                &[0x08, 0x00, 0x45],
                &[0; 15],
                &[192, 0, 2, last],
            ]
            .concat();
            is_client_frame(&frame, own_mac, &config, &LocalAddresses::default())
        };
        assert!(is_client(own_mac, 53));
        assert!(!is_client(own_mac, 1), "the host's own traffic");
        assert!(!is_client(config.mac.octets(), 53));
    }
}
