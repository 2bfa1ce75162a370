//! Notices that a UDP server has closed its sockets, long before its check fails.
//!
//! A resolver has thousands of sockets, so they are never listed. One socket that the server is known
//! to have is looked up instead, and its other addresses only once that socket is gone.

use std::io;
use std::net::SocketAddr;

use onemac_linux::sock_diag::UdpLookup;

/// Watches the sockets of one server.
#[derive(Debug)]
pub struct PortWatch {
    addresses: Vec<SocketAddr>,
    /// The index of the interface on which the clients' datagrams arrive.
    interface: u32,
    /// An address at which the server had a socket when it was last looked up.
    known: Option<SocketAddr>,
}

impl PortWatch {
    /// Creates a watch for a server that may listen on any of these addresses.
    #[must_use]
    pub fn new(addresses: Vec<SocketAddr>) -> Self {
        PortWatch {
            addresses,
            interface: 0,
            known: None,
        }
    }

    /// Looks for a socket to watch, unless there is one. Call this after each passed check. A server
    /// behind a published port has none, and so never counts as closed.
    ///
    /// # Errors
    /// Fails if the kernel rejects a lookup.
    pub fn find_socket(
        &mut self,
        lookup: &mut UdpLookup,
        interface: impl FnOnce() -> u32,
    ) -> io::Result<()> {
        if self.known.is_none() {
            self.interface = interface();
            self.known = self.search(lookup)?;
        }
        Ok(())
    }

    /// Returns whether the server has closed its last socket since the previous call.
    ///
    /// # Errors
    /// Fails if the kernel rejects a lookup.
    pub fn has_closed(&mut self, lookup: &mut UdpLookup) -> io::Result<bool> {
        let Some(address) = self.known else {
            return Ok(false);
        };
        if lookup.has_socket(address, self.interface)? {
            return Ok(false);
        }

        self.known = self.search(lookup)?;
        Ok(self.known.is_none())
    }

    fn search(&self, lookup: &mut UdpLookup) -> io::Result<Option<SocketAddr>> {
        for &address in &self.addresses {
            if lookup.has_socket(address, self.interface)? {
                return Ok(Some(address));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use nix::sched::{CloneFlags, unshare};
    use socket2::SockRef;

    use super::*;

    const LOOPBACK_INDEX: u32 = 1;

    /// Moves this thread to a namespace in which no other program can take a port.
    fn watch(addresses: &[&str]) -> (PortWatch, UdpLookup) {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        let addresses = addresses.iter().map(|address| address.parse().unwrap());
        (
            PortWatch::new(addresses.collect()),
            UdpLookup::open().unwrap(),
        )
    }

    #[test]
    #[ignore = "needs root"]
    fn reports_once_that_a_known_socket_has_closed() {
        for (bound, watched) in [
            ("0.0.0.0:53", "192.0.2.53:53"),
            ("[::]:53", "192.0.2.53:53"),
            ("[::]:53", "[2001:db8::53]:53"),
        ] {
            let (mut watch, mut lookup) = watch(&[watched]);
            let socket = UdpSocket::bind(bound).unwrap();
            SockRef::from(&socket).bind_device(Some(b"lo")).unwrap();

            watch.find_socket(&mut lookup, || LOOPBACK_INDEX).unwrap();
            assert!(!watch.has_closed(&mut lookup).unwrap(), "{bound}");

            drop(socket);
            assert!(watch.has_closed(&mut lookup).unwrap(), "{bound}");
            assert!(!watch.has_closed(&mut lookup).unwrap(), "{bound}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn server_is_closed_only_without_any_of_its_sockets() {
        let (mut watch, mut lookup) = watch(&["192.0.2.53:53", "192.0.2.53:5353"]);
        let first = UdpSocket::bind("0.0.0.0:53").unwrap();
        let second = UdpSocket::bind("0.0.0.0:5353").unwrap();
        watch.find_socket(&mut lookup, || LOOPBACK_INDEX).unwrap();

        drop(first);
        assert!(!watch.has_closed(&mut lookup).unwrap());

        drop(second);
        assert!(watch.has_closed(&mut lookup).unwrap());
    }

    #[test]
    #[ignore = "needs root"]
    fn server_without_a_socket_never_closes() {
        let (mut watch, mut lookup) = watch(&["192.0.2.53:53"]);
        let other_port = UdpSocket::bind("0.0.0.0:54").unwrap();
        watch.find_socket(&mut lookup, || LOOPBACK_INDEX).unwrap();

        drop(other_port);
        assert!(!watch.has_closed(&mut lookup).unwrap());
    }
}
