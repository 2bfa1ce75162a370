//! Relay mode: remembers machines on the service network, which this host can ask if its router
//! falls silent. A standby has no clients, so the kernel's neighbour table may list none.

use std::collections::VecDeque;
use std::io;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::libc;
use onemac_linux::bpf::{capture, jump_if_equal, load_metadata, reject};
use onemac_rules::MacAddr;
use parking_lot::Mutex;

use super::arp_ndp::Endpoint;
use super::socket::PacketSocket;

const SENDERS_MAX: usize = 64;
/// How long IPv4 broadcasts are read. Their socket adds a cost to every IPv4 packet.
const LISTENING_TIME: Duration = Duration::from_secs(10);
/// Number of bytes read from each broadcast, which end with its source address.
const LENGTH: usize = 30;

/// The machines that have been heard, the latest first.
#[derive(Default)]
pub(super) struct RecentSenders(Mutex<VecDeque<Endpoint>>);

impl RecentSenders {
    pub(super) fn list(&self) -> Vec<Endpoint> {
        self.0.lock().iter().copied().collect()
    }

    pub(super) fn record(&self, (mac, address): Endpoint) {
        if address.is_unspecified() {
            return;
        }

        let mut senders = self.0.lock();
        senders.retain(|(known, _)| *known != mac);
        senders.push_front((mac, address));
        senders.truncate(SENDERS_MAX);
    }

    /// Blocks for a few seconds, and records the senders of IPv4 broadcasts and multicasts. On a
    /// quiet network, a new agent may see no ARP request for a long time.
    pub(super) fn listen_to_broadcasts(&self, index: u32) -> io::Result<()> {
        let filter = [
            // The socket also sees the frames of VLANs on top of the interface.
            load_metadata(libc::SKF_AD_IFINDEX),
            jump_if_equal(index, 0, 4),
            load_metadata(libc::SKF_AD_PKTTYPE),
            jump_if_equal(libc::PACKET_BROADCAST.into(), 1, 0),
            jump_if_equal(libc::PACKET_MULTICAST.into(), 0, 1),
            capture(LENGTH as u32),
            reject(),
        ];
        let socket = PacketSocket::open_with_filter(index, libc::ETH_P_IP as u16, &filter)?;

        let started = Instant::now();
        let mut frame = [0; LENGTH];
        while started.elapsed() < LISTENING_TIME {
            if socket.receive(&mut frame, LISTENING_TIME / 10)? == Some(LENGTH)
                && let Some(sender) = ipv4_sender(&frame)
            {
                self.record(sender);
            }
        }
        Ok(())
    }
}

fn ipv4_sender(frame: &[u8]) -> Option<Endpoint> {
    let mac = MacAddr(*frame.get(6..)?.first_chunk()?);
    let address = IpAddr::from(*frame.get(26..)?.first_chunk::<4>()?);
    Some((mac, address))
}
