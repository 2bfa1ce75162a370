//! A tap on the service interface that watches for client frames sent to the cluster MAC. It adds overhead to every
//! frame, so it is only open while two hosts are not receiving each other's probes.

use nix::libc;
use onemac_core::delivery::PerVersion;
use socket2::SockFilter;

use super::resolution::sockets::LENGTH;
pub(super) use super::resolution::sockets::frames;
use crate::gossip::probe;
use crate::kernel::PathState;
use crate::kernel::packet::PacketSocket;
use crate::kernel::packet_filter::{REQUEST, SOLICITATION, arp_or_icmpv6, capture, jump_if_equal, load};

#[derive(Default)]
pub(super) struct Tap {
    socket: Option<PacketSocket>,
}

impl Tap {
    /// Opens or closes the tap according to `wanted`. Returns the IP versions of the client frames that have arrived, or
    /// `None` if the tap is closed.
    pub(super) fn poll(&mut self, wanted: bool, path: &PathState, mac: [u8; 6]) -> Option<PerVersion<bool>> {
        if self.socket.take_if(|socket| !wanted || !socket.is_bound_to(path.index)).is_some() || !wanted {
            return None;
        }
        if self.socket.is_none() {
            self.socket =
                PacketSocket::open_with_filter(path.index, libc::ETH_P_ALL as u16, &frames_to(mac)).ok();
        }
        let mut arrived = PerVersion::default();
        for frame in frames(self.socket.as_ref()?).iter().filter(|frame| !probe::is_probe(frame)) {
            let is_ipv6 = frame.get(12..14) == Some(&(libc::ETH_P_IPV6 as u16).to_be_bytes()[..]);
            *if is_ipv6 { &mut arrived.v6 } else { &mut arrived.v4 } = true;
        }
        Some(arrived)
    }
}

/// Opens a socket for frames to the cluster MAC, ARP requests and neighbour solicitations.
pub(super) fn open_with_requests(index: u32, cluster_mac: [u8; 6]) -> std::io::Result<PacketSocket> {
    let [to_cluster @ .., _otherwise] = frames_to(cluster_mac);
    let requests = arp_or_icmpv6(Some(REQUEST), SOLICITATION, LENGTH as u32);
    let program: Vec<_> = to_cluster.into_iter().chain(requests).collect();
    PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &program)
}

/// Returns a filter that captures the start of every incoming frame addressed to `mac`.
fn frames_to(mac: [u8; 6]) -> [SockFilter; 8] {
    let [a, b, c, d, e, f] = mac;
    [
        load(4, (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32),
        jump_if_equal(libc::PACKET_OUTGOING.into(), 5, 0),
        load(4, 0),
        jump_if_equal(u32::from_be_bytes([a, b, c, d]), 0, 3),
        load(2, 4),
        jump_if_equal(u16::from_be_bytes([e, f]).into(), 0, 1),
        capture(LENGTH as u32),
        capture(0),
    ]
}
