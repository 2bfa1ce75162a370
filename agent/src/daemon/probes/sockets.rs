//! Sockets that receive probes, and addresses that send them.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use onemac_core::sight::{IpVersion, PerVersion};
use onemac_core::time::Time;
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

use super::version_of;
use crate::config::secret::Key;
use crate::gossip::probe::Probe;
use crate::kernel::addresses;
use crate::observe::warnings::Warnings;

/// Key of the warning that a socket cannot be opened.
const WARNING: &str = "probes";
/// Time after which a failed attempt to open a socket is repeated.
const AGAIN: Duration = Duration::from_secs(1);
/// Limit of probes read in one turn: more than all hosts send between two turns; the rest waits for the next.
const READ_MAX: usize = 64;
/// Length of an Ethernet header, and limit of the packet behind it: a loopback or virtual device may take more than any wire.
const ETHERNET: usize = 14;
const FRAME_MAX: usize = 9000;
/// Interval of reading the host's own addresses.
const ADDRESSES: Duration = Duration::from_secs(10);

/// Sockets for the first shared address of each IP version.
#[derive(Default)]
pub(super) struct Sockets {
    open: BTreeMap<SocketAddr, UdpSocket>,
    next_try: Time,
}

impl Sockets {
    /// Opens the missing sockets.
    pub(super) fn open(&mut self, now: Time, vips: &[IpAddr], port: u16, warnings: &Warnings) {
        if now < self.next_try {
            return;
        }
        for version in super::versions(vips) {
            let Some(vip) = vips.iter().find(|vip| version_of(vip) == version) else { continue };
            let at = SocketAddr::new(*vip, port);
            if self.open.contains_key(&at) {
                continue;
            }
            match listen(at) {
                Ok(socket) => {
                    self.open.insert(at, socket);
                    warnings.clear(WARNING);
                }
                Err(error) => {
                    self.next_try = now + AGAIN;
                    warnings.raise(
                        WARNING,
                        format!("cannot listen for delivery probes on {at}: {error}"),
                        "stop the program that uses this UDP port on the VIP, or choose another gossip port; until then \
                         this host cannot tell whether VIP traffic reaches it",
                    );
                }
            }
        }
    }

    /// Returns the waiting probes.
    pub(super) fn read(&self, keys: &[Key]) -> Vec<Probe> {
        let mut probes = Vec::new();
        let mut buffer = [0; 512];
        for (at, socket) in &self.open {
            for _ in 0..READ_MAX {
                match socket.recv(&mut buffer) {
                    Ok(length) => {
                        let probe = Probe::verify(&buffer[..length], keys);
                        probes.extend(probe.filter(|probe| probe.v6 == at.is_ipv6()));
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(_) => {}
                }
            }
        }
        probes
    }
}

/// Opens a socket for an address that may come and go with the shared device.
fn listen(at: SocketAddr) -> io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(at), Type::DGRAM, None)?;
    match at {
        SocketAddr::V4(_) => socket.set_freebind_v4(true)?,
        SocketAddr::V6(_) => {
            socket.set_only_v6(true)?;
            socket.set_freebind_v6(true)?;
        }
    }
    socket.set_nonblocking(true)?;
    socket.bind(&at.into())?;
    Ok(socket.into())
}

fn subnets_of(interfaces: [&str; 2]) -> Vec<IpNet> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|it| interfaces.contains(&it.interface_name.as_str()))
        .filter_map(|it| IpNet::with_netmask(addresses::ip(&it.address?)?, addresses::ip(&it.netmask?)?).ok())
        .collect()
}

/// Own addresses of the host on the service device.
#[derive(Default)]
pub(super) struct Own {
    /// The addresses, and the largest packet of the device in bytes; 0 if that is unknown.
    found: Arc<Mutex<(PerVersion<Vec<IpAddr>>, usize)>>,
    /// The subnets of the interface and of the VIPs.
    subnets: Arc<Mutex<Vec<IpNet>>>,
    of: String,
    next: Time,
}

impl Own {
    /// Reads the addresses now and then, on another thread: the kernel may delay the answer.
    pub(super) fn follow(&mut self, now: Time, device: &str) {
        if now < self.next && self.of == device {
            return;
        }
        (self.next, self.of) = (now + ADDRESSES, device.to_owned());
        let (found, subnets, device) =
            (Arc::clone(&self.found), Arc::clone(&self.subnets), device.to_owned());
        tokio::task::spawn_blocking(move || {
            let present = subnets_of([&device, &crate::config::instance::names().shared]);
            *subnets.lock() = present;
            let read = std::fs::read_to_string(format!("/sys/class/net/{device}/mtu")).ok();
            let (v4, mut v6): (Vec<_>, Vec<_>) = addresses::of(Some(&device)).partition(IpAddr::is_ipv4);
            v6.sort_by_key(|address| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()));
            let (found, mtu) = &mut *found.lock();
            *mtu = read.and_then(|text| text.trim().parse().ok()).unwrap_or(0);
            // A host that loses its address goes on sending from it: the others would take missing probes for a fault of the
            // path.
            for (found, addresses) in [(&mut found.v4, v4), (&mut found.v6, v6)] {
                if !addresses.is_empty() {
                    *found = addresses;
                }
            }
        });
    }

    /// Whether an address belongs to a neighbour, and not to a client beyond a router.
    pub(super) fn is_on_link(&self, address: IpAddr) -> bool {
        self.subnets.lock().iter().any(|subnet| subnet.contains(&address))
    }

    /// Returns the size of the device's largest frame, without a VLAN tag; 0 if it is unknown.
    pub(super) fn frame_size(&self) -> usize {
        let mtu = self.found.lock().1;
        if mtu > 0 { mtu.min(FRAME_MAX) + ETHERNET } else { 0 }
    }

    /// Returns an address that is no shared one.
    pub(super) fn address(&self, version: IpVersion, vips: &[IpAddr]) -> Option<IpAddr> {
        self.found.lock().0.of(version).iter().find(|address| !vips.contains(address)).copied()
    }
}
