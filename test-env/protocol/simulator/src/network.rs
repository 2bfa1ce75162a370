//! Datagrams, and the links that carry them.

use std::rc::Rc;

use onemac_core::connection_lists::List;
use onemac_core::report::{Claims, Stamp};
use onemac_decisions::commands::AdminCommand;

use crate::clock::{MS, SimTime};
use crate::rng::SimRng;

/// Number of bytes in a frame in addition to its message.
const FRAME_OVERHEAD: u64 = 52;

/// The loss rate, in thousandths, of a link that delivers nothing.
pub const TOTAL_LOSS: u64 = 1000;

/// Request for a list of connections.
#[derive(Clone, Debug)]
pub struct ConnectionRequest {
    /// ID of the request, which the reply echoes.
    pub round: Stamp,
    /// Slices, by service.
    pub slices: Claims,
}

/// A host and slice, with the start time of its newest connection. The entry also covers all older
/// connections.
pub type NewestConnection = ((usize, u32), SimTime);

/// Content of a packet.
#[derive(Clone, Debug)]
pub enum Content {
    /// A frame on the service network, encoded as by the real binary.
    Frame(Rc<[u8]>),
    /// A datagram that is only valid for one specific agent on the receiving host. It carries a
    /// message, or is a greeting if it has none.
    Datagram {
        /// Number of the sending agent.
        sender: u64,
        /// Number of the agent that it is meant for, if the sender knows that.
        receiver: Option<u64>,
        /// The message.
        bytes: Option<Rc<[u8]>>,
    },
    /// A request for a list of connections.
    ConnectionRequest(Rc<ConnectionRequest>),
    /// The reply to such a request.
    List(Rc<List<NewestConnection>>),
    /// An operator command and its ID.
    Command(u64, AdminCommand),
    /// The result of a command.
    Reply(u64, Result<String, String>),
}

impl Content {
    /// Returns the size of the message in bytes. Everything other than reports is small enough for
    /// any link and counts as 0.
    pub fn size(&self) -> u64 {
        match self {
            Content::Frame(frame) => frame.len() as u64 - FRAME_OVERHEAD,
            Content::Datagram {
                bytes: Some(bytes), ..
            } => bytes.len() as u64,
            _ => 0,
        }
    }
}

/// A packet in flight, which is either a frame or a datagram.
#[derive(Clone, Debug)]
pub struct Datagram {
    /// Sender of the packet.
    pub from: usize,
    /// Content of the packet.
    pub content: Content,
}

/// Impairment of one direction of a host's port or of a link between two hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Impairment {
    /// Fraction of packets that are lost, in thousandths.
    pub loss: u64,
    /// Additional delay of all packets, in milliseconds.
    pub late_ms: u64,
    /// Maximum additional random delay per packet, in milliseconds.
    pub jitter_ms: u64,
    /// Interval at which packets are delivered in bursts, in milliseconds, or 0 to deliver them as
    /// they are sent.
    pub burst_ms: u64,
    /// Maximum message size in bytes, or 0 for no limit.
    pub largest: u64,
    /// Whether datagrams are dropped while frames still pass.
    pub no_datagrams: bool,
}

impl Impairment {
    /// Returns the delivery time of a packet that would otherwise be delivered at `at`, or `None`
    /// if it is lost.
    pub fn delivery_time(
        &self,
        rng: &mut SimRng,
        at: SimTime,
        content: &Content,
    ) -> Option<SimTime> {
        let is_filtered = self.no_datagrams && !matches!(content, Content::Frame(_));
        let is_too_large = self.largest > 0 && content.size() > self.largest;
        let is_lost = is_filtered || is_too_large || (self.loss > 0 && rng.chance(self.loss));

        let mut at = at + self.late_ms * MS;
        if self.jitter_ms > 0 {
            at += rng.below(self.jitter_ms * 1000) * 1000;
        }
        if self.burst_ms > 0 {
            at = at.next_multiple_of(self.burst_ms * MS);
        }

        (!is_lost).then_some(at)
    }

    /// Returns an impairment that only loses packets, this many in a thousand.
    pub fn lossy(loss: u64) -> Self {
        Impairment {
            loss,
            ..Impairment::default()
        }
    }
}

/// The impairments of a host's switch port.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Port {
    /// Applies to the packets for the host.
    pub inbound: Impairment,
    /// Applies to the packets from the host.
    pub outbound: Impairment,
}

impl Port {
    /// Returns whether either direction is impaired.
    pub fn is_impaired(&self) -> bool {
        *self != Port::default()
    }
}

/// State of all links.
#[derive(Debug)]
pub struct Network {
    hosts: usize,
    /// Faults of each link, by sender and receiver.
    links: Vec<Vec<Impairment>>,
    /// Fraction of datagrams that are lost, in thousandths.
    pub loss: u64,
    /// Fraction of datagrams that are duplicated, in thousandths.
    pub duplicates: u64,
    /// Maximum delay of ordinary datagrams, in microseconds.
    pub usual_us: u64,
    /// Maximum delay of the one datagram in ten that is slow, in microseconds.
    pub slow_us: u64,
}

impl Network {
    /// Creates a healthy network.
    pub fn new(hosts: usize) -> Self {
        let links = vec![Vec::new(); hosts * hosts];
        Network {
            hosts,
            links,
            loss: 0,
            duplicates: 0,
            usual_us: 2_000,
            slow_us: 8_000,
        }
    }

    /// Adds or removes an impairment on a link.
    pub fn set_impairment(
        &mut self,
        from: usize,
        to: usize,
        impairment: Impairment,
        is_active: bool,
    ) {
        let link = &mut self.links[from * self.hosts + to];
        if is_active {
            link.push(impairment);
        } else if let Some(position) = link.iter().position(|it| *it == impairment) {
            link.swap_remove(position);
        }
    }

    /// Returns a link's current impairments.
    pub fn impairments(&self, from: usize, to: usize) -> &[Impairment] {
        &self.links[from * self.hosts + to]
    }

    /// Returns whether a link loses all packets.
    pub fn is_cut(&self, from: usize, to: usize) -> bool {
        self.impairments(from, to)
            .iter()
            .any(|it| it.loss == TOTAL_LOSS)
    }

    /// Clears all faults.
    pub fn clear_faults(&mut self) {
        *self = Network::new(self.hosts);
    }

    /// Returns a random delay for a datagram on a healthy link.
    pub fn random_delay(&self, rng: &mut SimRng) -> SimTime {
        let longest = if rng.chance(100) {
            self.slow_us
        } else {
            self.usual_us
        };
        rng.between(100, longest) * 1000
    }
}
