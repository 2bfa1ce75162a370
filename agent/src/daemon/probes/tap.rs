//! A tap on the service interface that watches for client frames sent to the cluster MAC. It adds overhead to every
//! frame, so it is only open while two hosts are not receiving each other's probes.

use std::time::Duration;

use nix::libc;
use onemac_core::delivery::Arrival;
use onemac_core::time::Time;
use socket2::SockFilter;

use super::resolution::sockets::LENGTH;
pub(super) use super::resolution::sockets::frames;
use crate::gossip::probe;
use crate::kernel::PathState;
use crate::kernel::packet::PacketSocket;
use crate::kernel::packet_filter::{REQUEST, SOLICITATION, arp_or_icmpv6, capture, jump_if_equal, load};

/// Time without client frames after which the tap concludes that none are arriving.
const NO_TRAFFIC_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a client frame counts as evidence that clients are still reaching this host.
const CLIENT_FRAME_MAX_AGE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Tap {
    open: Option<(PacketSocket, Time)>,
    /// Time at which the last client frame arrived.
    clients: Option<Time>,
}

impl Tap {
    /// Opens or closes the tap according to `wanted`, and reads any received frames.
    pub(super) fn update(&mut self, now: Time, wanted: bool, path: &PathState, cluster_mac: [u8; 6]) {
        if !wanted || self.open.as_ref().is_some_and(|(tap, _)| !tap.is_bound_to(path.index)) {
            *self = Tap::default();
        }
        if !wanted {
            return;
        }
        if self.open.is_none() {
            let all = libc::ETH_P_ALL as u16;
            let tap = PacketSocket::open_with_filter(path.index, all, &frames_to(cluster_mac));
            self.open = tap.ok().map(|tap| (tap, now));
        }
        let Some((tap, _)) = &self.open else { return };
        if frames(tap).iter().any(|frame| !probe::is_probe(frame)) {
            self.clients = Some(now);
        }
    }

    /// Returns what kind of traffic has been arriving.
    pub(super) fn arrival(&self, now: Time) -> Arrival {
        match &self.open {
            Some(_) if self.clients.is_some_and(|at| now.since(at) < CLIENT_FRAME_MAX_AGE) => {
                Arrival::Clients
            }
            Some((_, since)) if now.since(self.clients.unwrap_or(*since)) >= NO_TRAFFIC_TIMEOUT => {
                Arrival::Nothing
            }
            _ => Arrival::Unknown,
        }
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
