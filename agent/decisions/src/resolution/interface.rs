//! What the address resolution probes get from the driver, and what they ask it to send.

use std::net::{IpAddr, Ipv4Addr};

use onemac_core::delivery::{IpVersion, PerVersion};

use crate::delivery::version_of;

/// The state of the service interface at a tick.
pub struct Interface {
    pub(super) socket: Socket,
    /// This host's own addresses.
    pub(super) addresses: PerVersion<Option<IpAddr>>,
    /// The addresses that requests can be sent from, best first, each with its slice.
    sources: Vec<(IpAddr, u32)>,
}

impl Interface {
    /// Describes an interface on which this host has `addresses`. `slice_of` returns the slice of
    /// the default service that a client belongs to.
    pub fn new(
        socket: Socket,
        addresses: PerVersion<Option<IpAddr>>,
        slice_of: impl Fn(IpAddr) -> u32,
    ) -> Self {
        // The unspecified address is only used for IPv4, because over IPv6 the reply would be
        // multicast to all nodes.
        let sources = [
            addresses.v4,
            addresses.v6,
            Some(Ipv4Addr::UNSPECIFIED.into()),
        ];
        let sources = sources.into_iter().flatten();

        Interface {
            socket,
            addresses,
            sources: sources.map(|source| (source, slice_of(source))).collect(),
        }
    }

    pub(crate) fn closed() -> Self {
        Interface {
            socket: Socket::Closed,
            addresses: PerVersion::default(),
            sources: Vec::new(),
        }
    }

    pub(super) fn sources(&self, version: IpVersion) -> impl Iterator<Item = (IpAddr, u32)> {
        let sources = self.sources.iter().copied();
        sources.filter(move |(source, _)| version_of(source) == version)
    }
}

/// The state of the driver's socket for ARP and neighbour discovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Socket {
    /// It has been open since the last tick.
    Open,
    /// It has just been opened, so earlier replies have been missed.
    New,
    /// It cannot be opened.
    Closed,
    /// The interface has no carrier.
    NoCarrier,
}

/// An ARP reply or neighbour advertisement from another machine.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    /// The IP address that it is about.
    pub address: IpAddr,
    /// The MAC address that it advertises. The reply to a unicast solicitation need not have one.
    pub advertised: Option<[u8; 6]>,
    /// The frame's source address.
    pub sender: [u8; 6],
    /// Whether the frame was sent to a broadcast or multicast address.
    pub is_multicast: bool,
    /// Whether the frame was sent to this host's own address.
    pub is_for_this_host: bool,
}

impl Reply {
    /// Returns a MAC address at which a router or client that has sent this can be probed.
    pub(crate) fn mac(&self) -> [u8; 6] {
        self.advertised.unwrap_or(self.sender)
    }
}

/// A frame to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Transmit {
    /// The kind of frame.
    pub kind: FrameKind,
    /// The address of this host to put in the frame, which may be unspecified.
    pub source: IpAddr,
    /// The VIP.
    pub vip: IpAddr,
}

/// The kinds of frames that the probes send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FrameKind {
    /// An ARP request or neighbour solicitation.
    Request,
    /// An unsolicited reply, which shows the other hosts that this host's replies get through.
    Proof,
}
