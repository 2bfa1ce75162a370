//! What the address resolution probes get from the driver, and what they ask it to send.

use std::net::IpAddr;

use onemac_core::delivery::PerVersion;

/// The state of the service interface at a tick.
pub struct Interface<'a> {
    /// Whether frames can be sent and received.
    pub socket: Socket,
    /// This host's own addresses.
    pub addresses: PerVersion<Option<IpAddr>>,
    /// Returns the slice of the default service that a client belongs to.
    pub slice_of: &'a dyn Fn(IpAddr) -> u32,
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
