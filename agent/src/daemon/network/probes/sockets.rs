//! Sockets for receiving probes, and source addresses for sending them.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use onemac_config::ClusterConfig;
use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::delivery::Probe;
use onemac_rules::{TEST_CLIENT4, TEST_CLIENT6};
use parking_lot::Mutex;
use socket2::{Domain, Socket, Type};

use super::version_of;
use crate::config::instance::names;
use crate::config::secret::Key;
use crate::gossip::probe;
use crate::observe::conditions::LocalFault;
use crate::observe::conditions::codes::host::PROBE_PORT_IN_USE;
use crate::observe::warnings::Warnings;
use crate::util::addresses;

/// Delay before retrying after a socket could not be opened.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of probes read per tick. This is more than all hosts send between two ticks, and
/// any excess is read on the next tick.
const READ_MAX: usize = 64;
/// Maximum size of a probe's IP packet. A loopback or virtual interface can have a larger MTU than
/// any physical link.
const PACKET_MAX: usize = 9000;
/// Interval at which the host's own addresses are refreshed.
const ADDRESS_REFRESH_INTERVAL: Duration = Duration::from_secs(10);

/// Sockets bound to the first VIP of each IP version.
#[derive(Default)]
pub(super) struct Sockets {
    open: BTreeMap<SocketAddr, UdpSocket>,
    /// The addresses of the last attempt, and when it may be repeated if it has failed.
    wanted: [Option<SocketAddr>; 2],
    next_try: Time,
    /// The IP versions in which a datagram of the relay test has been read.
    test_datagrams: PerVersion<bool>,
}

impl Sockets {
    /// Opens the sockets that are missing, and closes those that are no longer needed.
    ///
    /// The others stay open. A command that is just being started has a copy of each socket, so its
    /// address could not be bound again at once.
    pub(super) fn open(&mut self, now: Time, vips: &[IpAddr], port: u16, warnings: &Warnings) {
        let wanted = IpVersion::BOTH.map(|version| {
            let vip = vips.iter().find(|vip| version_of(vip) == version)?;
            Some(SocketAddr::new(*vip, port))
        });
        if wanted == self.wanted && now < self.next_try {
            return;
        }

        self.wanted = wanted;
        self.next_try = now;
        self.open.retain(|at, _| wanted.contains(&Some(*at)));

        let mut fault = None;
        for at in wanted.into_iter().flatten() {
            let Entry::Vacant(entry) = self.open.entry(at) else {
                continue;
            };

            match listen(at) {
                Ok(socket) => {
                    entry.insert(socket);
                }
                Err(error) => {
                    self.next_try = now + RETRY_INTERVAL;
                    fault = Some(LocalFault::ProbeSocketFailed {
                        address: at,
                        error: error.to_string(),
                    });
                }
            }
        }
        warnings.set(&PROBE_PORT_IN_USE, fault);
    }

    /// Reads and returns the queued probes.
    pub(super) fn read(&mut self, keys: &[Key]) -> Vec<Probe> {
        let mut probes = Vec::new();
        let mut buffer = [0; probe::SIGNED_MAX];

        for (at, socket) in &self.open {
            for _ in 0..READ_MAX {
                match socket.recv_from(&mut buffer) {
                    Ok((_, from)) if from.ip() == TEST_CLIENT4 || from.ip() == TEST_CLIENT6 => {
                        *self.test_datagrams.get_mut(version_of(&at.ip())) = true;
                    }
                    Ok((length, _)) => {
                        let probe = probe::verify(&buffer[..length], keys);
                        probes.extend(probe.filter(|probe| probe.v6 == at.is_ipv6()));
                    }
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                    Err(_) => {}
                }
            }
        }
        probes
    }

    /// Returns the IP versions of the relay test's datagrams that were read since the last call.
    pub(super) fn take_test_datagrams(&mut self) -> PerVersion<bool> {
        std::mem::take(&mut self.test_datagrams)
    }
}

/// Binds a socket to an address that may appear and disappear along with the VIP interface.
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

fn subnets_of(interfaces: [&str; 2], floating: &[IpAddr]) -> Vec<IpNet> {
    let all = nix::ifaddrs::getifaddrs().into_iter().flatten();
    all.filter(|entry| interfaces.contains(&entry.interface_name.as_str()))
        .filter_map(|entry| {
            let address = addresses::ip(&entry.address?)?;
            let netmask = addresses::ip(&entry.netmask?)?;
            IpNet::with_netmask(address, netmask).ok()
        })
        .filter(|subnet| !floating.contains(&subnet.addr()))
        .collect()
}

#[derive(Default)]
struct InterfaceInfo {
    addresses: PerVersion<Vec<IpAddr>>,
    /// The MTU in bytes, or 0 if it is unknown.
    mtu: usize,
}

fn refresh_interface_info(device: &str, floating: &[IpAddr], info: &Mutex<InterfaceInfo>) {
    let mtu = std::fs::read_to_string(format!("/sys/class/net/{device}/mtu")).ok();
    let own = addresses::list(Some(device)).filter(|address| !floating.contains(address));
    let (v4, mut v6): (Vec<_>, Vec<_>) = own.partition(IpAddr::is_ipv4);
    // Put the link-local addresses last.
    v6.sort_by_key(|address| matches!(address, IpAddr::V6(v6) if v6.is_unicast_link_local()));

    let mut info = info.lock();
    info.mtu = mtu.and_then(|text| text.trim().parse().ok()).unwrap_or(0);

    // Keep sending from an address even after it is removed. Otherwise the other hosts would
    // mistake the missing probes for a network fault.
    if !v4.is_empty() {
        info.addresses.v4 = v4;
    }
    if !v6.is_empty() {
        info.addresses.v6 = v6;
    }
}

/// The host's own addresses on the service interface. Floating addresses do not count, so that the
/// probes are the same in every role.
#[derive(Default)]
pub(super) struct LocalAddresses {
    info: Arc<Mutex<InterfaceInfo>>,
    /// The subnets of the interface and of the VIPs.
    subnets: Arc<Mutex<Vec<IpNet>>>,
    interface: String,
    next_refresh: Time,
}

impl LocalAddresses {
    /// Periodically refreshes the addresses. This runs on another thread because the kernel may be
    /// slow to respond.
    pub(super) fn refresh(&mut self, now: Time, device: &str, config: &ClusterConfig) {
        if now < self.next_refresh && self.interface == device {
            return;
        }
        self.next_refresh = now + ADDRESS_REFRESH_INTERVAL;
        self.interface = device.to_owned();

        let info = Arc::clone(&self.info);
        let subnets = Arc::clone(&self.subnets);
        let device = device.to_owned();
        let floating = Vec::from_iter(config.floating_ips());
        tokio::task::spawn_blocking(move || {
            let present = subnets_of([&device, &names().vip_interface], &floating);
            *subnets.lock() = present;
            refresh_interface_info(&device, &floating, &info);
        });
    }

    /// Returns whether an address is one of this host's own on the service interface.
    pub(super) fn contains(&self, address: IpAddr) -> bool {
        self.info
            .lock()
            .addresses
            .get(version_of(&address))
            .contains(&address)
    }

    /// Returns whether an address belongs to an on-link neighbour rather than a client behind a
    /// router.
    pub(super) fn is_on_link(&self, address: IpAddr) -> bool {
        self.subnets
            .lock()
            .iter()
            .any(|subnet| subnet.contains(&address))
    }

    /// Returns the size of a full-size IP packet on the interface, or 0 if it is unknown.
    pub(super) fn packet_size(&self) -> usize {
        self.info.lock().mtu.min(PACKET_MAX)
    }

    /// Returns [`Self::address`] for each IP version.
    pub(super) fn addresses(&self, vips: &[IpAddr]) -> PerVersion<Option<IpAddr>> {
        let [v4, v6] = IpVersion::BOTH.map(|version| self.address(version, vips));
        PerVersion { v4, v6 }
    }

    /// Returns a local address of the given IP version that is not a VIP.
    pub(super) fn address(&self, version: IpVersion, vips: &[IpAddr]) -> Option<IpAddr> {
        self.info
            .lock()
            .addresses
            .get(version)
            .iter()
            .find(|address| !vips.contains(address))
            .copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 1));
    const SECOND: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 0, 2));

    #[test]
    fn added_vip_raises_no_warning_while_a_child_has_the_socket() {
        let in_child = UdpSocket::bind((FIRST, 0)).unwrap();
        let at = in_child.local_addr().unwrap();
        let mut sockets = Sockets::default();
        sockets.open.insert(at, in_child.try_clone().unwrap());

        let warnings = Warnings::default();
        sockets.open(Time::default(), &[FIRST, SECOND], at.port(), &warnings);
        assert!(warnings.get(&PROBE_PORT_IN_USE).is_none());
        assert!(sockets.open.keys().eq([&at]));
    }

    #[test]
    fn warning_ends_when_the_vip_is_replaced() {
        let other_program = UdpSocket::bind((FIRST, 0)).unwrap();
        let port = other_program.local_addr().unwrap().port();
        let mut sockets = Sockets::default();
        let warnings = Warnings::default();

        sockets.open(Time::default(), &[FIRST], port, &warnings);
        assert!(warnings.get(&PROBE_PORT_IN_USE).is_some());

        sockets.open(Time::default(), &[SECOND], port, &warnings);
        assert!(warnings.get(&PROBE_PORT_IN_USE).is_none());
    }
}
