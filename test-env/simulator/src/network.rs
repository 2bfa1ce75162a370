//! Datagrams, and the links that carry them.

use std::rc::Rc;

use onemac_core::connection_lists::List;
use onemac_core::report::{Claims, Stamp};
use onemac_decisions::commands::AdminCommand;

use crate::clock::{At, MS};
use crate::dice::Dice;

/// Bytes of a frame that are not its message.
const AROUND_A_MESSAGE: u64 = 52;

/// Request for a list of connections.
#[derive(Clone, Debug)]
pub struct Ask {
    /// Number of the request, to be repeated in the answer.
    pub round: Stamp,
    /// Slices, by service.
    pub slices: Claims,
}

/// Newest connection of a slice on a host, and the time at which it began. The entry covers all older ones.
pub type Newest = ((usize, u32), At);

/// Content of a packet.
#[derive(Clone, Debug)]
pub enum Content {
    /// Frame on the service wire, as the shipped program makes it.
    Frame(Rc<[u8]>),
    /// Message in a datagram, which holds for one agent of its receiver, or a greeting if there is no message.
    Datagram {
        /// Numbers of the agents that send and should receive it; 0 if the receiver is not known yet.
        agents: (u64, u64),
        /// The message.
        bytes: Option<Rc<[u8]>>,
    },
    /// Request for connections.
    Ask(Rc<Ask>),
    /// Answer to a request.
    List(Rc<List<Newest>>),
    /// An operator's command, with its number.
    Command(u64, AdminCommand),
    /// Outcome of a command.
    Reply(u64, Result<String, String>),
}

impl Content {
    /// Returns the size of the message in bytes. All but reports are small enough for every wire.
    pub fn size(&self) -> u64 {
        match self {
            Content::Frame(frame) => frame.len() as u64 - AROUND_A_MESSAGE,
            Content::Datagram { bytes: Some(bytes), .. } => bytes.len() as u64,
            _ => 0,
        }
    }
}

/// Packet on its way: a frame or a datagram.
#[derive(Clone, Debug)]
pub struct Datagram {
    /// Sender of the packet.
    pub from: usize,
    /// Content of the packet.
    pub content: Content,
}

/// Damage of one direction of a host's port, or of a link between two hosts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Damage {
    /// Lost packets, in thousandths.
    pub loss: u64,
    /// Additional delay of all packets, in milliseconds.
    pub late_ms: u64,
    /// Longest further delay, which differs from packet to packet, in milliseconds.
    pub jitter_ms: u64,
    /// Interval in milliseconds at which all packets come at once; 0: as they are sent.
    pub burst_ms: u64,
    /// Size of the largest message that passes, in bytes; 0: any.
    pub largest: u64,
    /// Whether datagrams are lost, and frames pass.
    pub no_datagrams: bool,
}

impl Damage {
    /// Returns the time at which a packet passes that would have passed at `at`; none if it is lost.
    pub fn pass(&self, dice: &mut Dice, at: At, content: &Content) -> Option<At> {
        let is_datagram = !matches!(content, Content::Frame(_));
        let is_lost = self.no_datagrams && is_datagram
            || self.largest > 0 && content.size() > self.largest
            || self.loss > 0 && dice.chance(self.loss);
        let jitter = if self.jitter_ms > 0 { dice.roll(self.jitter_ms * 1000) * 1000 } else { 0 };
        let at = at + self.late_ms * MS + jitter;
        let burst = self.burst_ms * MS;
        (!is_lost).then(|| if burst > 0 { at.div_ceil(burst) * burst } else { at })
    }
}

/// State of all links.
#[derive(Debug)]
pub struct Network {
    hosts: usize,
    /// Faults of each link, by sender and receiver.
    links: Vec<Vec<Damage>>,
    /// Lost datagrams, in thousandths.
    pub loss: u64,
    /// Doubled datagrams, in thousandths.
    pub doubles: u64,
    /// Longest delay of ordinary datagrams, in microseconds.
    pub usual_us: u64,
    /// Longest delay of one datagram in ten, in microseconds.
    pub slow_us: u64,
}

impl Network {
    /// Creates a healthy network.
    pub fn new(hosts: usize) -> Self {
        let links = vec![Vec::new(); hosts * hosts];
        Network { hosts, links, loss: 0, doubles: 0, usual_us: 2_000, slow_us: 8_000 }
    }

    /// Begins or ends a fault of a link.
    pub fn trouble(&mut self, from: usize, to: usize, trouble: Damage, begins: bool) {
        let link = &mut self.links[from * self.hosts + to];
        match link.iter().position(|&t| t == trouble) {
            _ if begins => link.push(trouble),
            Some(i) => drop(link.swap_remove(i)),
            None => {}
        }
    }

    /// Returns the faults of a link.
    pub fn troubles(&self, from: usize, to: usize) -> &[Damage] {
        &self.links[from * self.hosts + to]
    }

    /// Whether no link is faulty, and the network neither loses nor delays packets.
    pub fn is_healthy(&self) -> bool {
        self.loss == 0 && self.slow_us <= 8_000 && self.links.iter().all(Vec::is_empty)
    }

    /// Ends all faults.
    pub fn mend(&mut self) {
        *self = Network::new(self.hosts);
    }

    /// Returns the delay of a datagram on a healthy link.
    pub fn way(&self, dice: &mut Dice) -> At {
        let longest = if dice.chance(100) { self.slow_us } else { self.usual_us };
        dice.between(100, longest) * 1000
    }
}
