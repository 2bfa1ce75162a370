//! Simulates an application on a host that continuously sends through the VIP interface.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use socket2::{Domain, Socket, Type};

use crate::network::frames::{Injector, arp_request, mac};
use crate::{Host, addr};

/// Sends frames through a host's VIP interface whenever that interface exists. The rate is high
/// enough to catch any moment at which the source MAC address is not masked. Sending stops when
/// this value is dropped.
#[derive(Debug)]
pub struct BackgroundSender {
    stop: Arc<AtomicBool>,
    sent: Arc<AtomicUsize>,
}

impl BackgroundSender {
    /// Starts sending.
    #[must_use]
    pub fn start(host: &Host) -> Self {
        let chatter = Self {
            stop: Arc::default(),
            sent: Arc::default(),
        };
        let (stop, sent) = (Arc::clone(&chatter.stop), Arc::clone(&chatter.sent));
        let netns = host.netns().clone();
        thread::spawn(move || {
            let frame = arp_request(mac(addr::CLUSTER_MAC), addr::VIP4, addr::ROUTER4);
            netns.within(|| {
                while !stop.load(Ordering::Relaxed) {
                    // The interface does not exist yet or has been removed, so try again.
                    let Ok(shared) = Injector::open_in_current_netns("onemac0") else {
                        thread::yield_now();
                        continue;
                    };
                    // Before Linux 6.16, the tc filter passes only frames from the IP stack.
                    let send = || shared.send(&frame).is_ok() || send_datagram().is_ok();

                    // An error means that the interface is down or has been removed. If it is only
                    // down, it may come up again.
                    while send() && !stop.load(Ordering::Relaxed) {
                        sent.fetch_add(1, Ordering::Relaxed);
                        thread::sleep(Duration::from_micros(500));
                    }
                    thread::sleep(Duration::from_micros(100));
                }
                Ok(())
            })
        });
        chatter
    }

    /// Returns the number of frames sent.
    #[must_use]
    pub fn sent(&self) -> usize {
        self.sent.load(Ordering::Relaxed)
    }
}

/// Broadcasts an empty datagram through the VIP interface, to the discard port.
fn send_datagram() -> io::Result<usize> {
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.bind_device(Some(b"onemac0"))?;
    socket.set_broadcast(true)?;
    socket.send_to(&[], &SocketAddr::from((Ipv4Addr::BROADCAST, 9)).into())
}

impl Drop for BackgroundSender {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}
