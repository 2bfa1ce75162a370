//! Lists the unanswered connection attempts from a VIP to other machines.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use ipnet::IpNet;
use onemac_linux::sock_diag::{self, SocketInfo, States, Transport};

use crate::util::addresses;

/// A handshake that ends within this time may have succeeded, for example through masquerading.
const HANDSHAKE_TIME: Duration = Duration::from_millis(300);
/// Bounds the work that a result causes in the event loop.
const MAX_ATTEMPTS: usize = 256;
/// Active FTP has to connect from the VIP, and many clients' firewalls do not let it in.
const FTP_DATA_PORT: u16 = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Attempt {
    pub(super) local: SocketAddr,
    pub(super) remote: SocketAddr,
}

/// This is too slow for the event loop, because the kernel walks through all of its connections.
pub(super) fn unanswered_attempts(
    vips: &[IpAddr],
    guest_networks: &[IpNet],
) -> io::Result<Vec<Attempt>> {
    // Health checks and other connections within this host need no slice.
    let own_addresses: BTreeSet<IpAddr> = addresses::list(None).collect();
    let is_local = |address: IpAddr| {
        address.is_loopback()
            || own_addresses.contains(&address)
            || guest_networks
                .iter()
                .any(|network| network.contains(&address))
    };

    let candidates = connecting_sockets(|socket| {
        vips.contains(&socket.local.ip())
            && socket.local.port() != FTP_DATA_PORT
            && !is_local(socket.remote.ip())
    })?;
    if candidates.is_empty() {
        return Ok(Vec::new());
    }

    std::thread::sleep(HANDSHAKE_TIME);
    let cookies: BTreeSet<u64> = candidates.iter().map(|socket| socket.cookie).collect();
    let unanswered = connecting_sockets(|socket| cookies.contains(&socket.cookie))?;

    let attempts = unanswered.iter().map(|socket| Attempt {
        local: socket.local,
        remote: socket.remote,
    });
    Ok(attempts.collect())
}

fn connecting_sockets(is_selected: impl Fn(&SocketInfo) -> bool) -> io::Result<Vec<SocketInfo>> {
    sock_diag::list_up_to(MAX_ATTEMPTS, Transport::Tcp, States::SYN_SENT, is_selected)
}
