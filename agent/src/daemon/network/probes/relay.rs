//! I/O for the relay test ([`onemac_decisions::delivery::relay`]): receives its packets, and finds
//! the TCP ports on which servers listen.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use nix::libc;
use onemac_core::time::Time;
use onemac_decisions::delivery::TestPacket;
use onemac_linux::bpf::Size::Word;
use onemac_linux::bpf::{capture, jump_if_equal, load, reject};
use parking_lot::Mutex;

use crate::config::instance::names;
use crate::gossip::relay_probe;
use crate::kernel::connection_reset;
use crate::kernel::frames::socket::PacketSocket;
use crate::util::priority::without_realtime;

/// Interval at which the listening ports are read.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of packets read per tick, which is twice the number of probes.
const READ_MAX: usize = 128;

/// What the relay test needs from the kernel.
#[derive(Default)]
pub(super) struct RelayTestIo {
    socket: Option<PacketSocket>,
    info: Arc<Mutex<KernelInfo>>,
    next_refresh: Time,
}

#[derive(Default)]
struct KernelInfo {
    macvlan_index: Option<u32>,
    /// The TCP ports on which servers listen for the VIPs.
    listening_ports: Vec<u16>,
}

impl RelayTestIo {
    /// Periodically looks up the interface and the ports, on another thread because the kernel may
    /// be slow to respond.
    pub(super) fn refresh(&mut self, now: Time, vips: &[IpAddr]) {
        if now < self.next_refresh && self.socket.is_some() {
            return;
        }
        self.next_refresh = now + REFRESH_INTERVAL;

        let info = Arc::clone(&self.info);
        let vips = vips.to_vec();
        tokio::task::spawn_blocking(move || {
            let index = nix::net::if_::if_nametoindex(names().vip_interface.as_str()).ok();
            let ports =
                without_realtime(|| connection_reset::listening_ports(&vips)).unwrap_or_default();
            *info.lock() = KernelInfo {
                macvlan_index: index,
                listening_ports: Vec::from_iter(ports),
            };
        });
    }

    pub(super) fn listening_ports(&self) -> Vec<u16> {
        self.info.lock().listening_ports.clone()
    }

    /// Returns the packets that have arrived, or `None` if the socket may have missed some.
    pub(super) fn read(&mut self) -> Option<Vec<TestPacket>> {
        let index = self.info.lock().macvlan_index?;

        if let Some(socket) = &self.socket {
            let mut received = Vec::new();
            let mut buffer = [0; relay_probe::LENGTH];
            for _ in 0..READ_MAX {
                let Ok(Some(length)) = socket.try_receive(&mut buffer) else {
                    break;
                };
                received.extend(relay_probe::parse(&buffer[..length]));
            }
            if socket.is_bound_to(index) {
                return Some(received);
            }
        }

        self.socket = open(index).ok();
        None
    }
}

/// Opens a socket for the packets from the test clients, which it recognises by the first word of
/// their address.
fn open(index: u32) -> std::io::Result<PacketSocket> {
    let program = [
        load(Word, 14 + 12),
        jump_if_equal(onemac_rules::TEST_CLIENT4.into(), 2, 0),
        load(Word, 14 + 8),
        jump_if_equal((onemac_rules::TEST_CLIENT6.to_bits() >> 96) as u32, 0, 1),
        capture(relay_probe::LENGTH as u32),
        reject(),
    ];
    PacketSocket::open_with_filter(index, libc::ETH_P_ALL as u16, &program)
}
