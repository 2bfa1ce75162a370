//! The hosts' names, the one-way links between them, and the network faults that cut those links.

use std::fmt;

use serde::Serialize;

/// Largest number of hosts in a search.
pub const MAX_HOSTS: usize = 3;

/// Number of one-way links between [`MAX_HOSTS`] hosts.
pub const MAX_LINKS: usize = MAX_HOSTS * (MAX_HOSTS - 1);

const NAMES: [&str; MAX_HOSTS] = ["a", "b", "c"];

/// Index of a host: 0 for host a, 1 for host b and 2 for host c.
pub type HostIndex = u8;

/// Returns the name of a host.
pub fn name(host: HostIndex) -> &'static str {
    NAMES[usize::from(host)]
}

/// Returns the index of a host that [`name`] has named.
pub fn index_of(name: &str) -> HostIndex {
    name.as_bytes()[0] - b'a'
}

/// The path that reports take from one host to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Link {
    /// The sender.
    pub from: HostIndex,
    /// The receiver.
    pub to: HostIndex,
}

impl Link {
    /// Returns the links from all other hosts to `to`.
    pub fn inbound(to: HostIndex, hosts: u8) -> impl Iterator<Item = Link> {
        (0..hosts)
            .filter(move |&from| from != to)
            .map(move |from| Link { from, to })
    }

    /// Returns the links from `from` to all other hosts.
    pub fn outbound(from: HostIndex, hosts: u8) -> impl Iterator<Item = Link> {
        Link::inbound(from, hosts).map(Link::reverse)
    }

    /// Returns the link in the opposite direction.
    pub fn reverse(self) -> Link {
        Link {
            from: self.to,
            to: self.from,
        }
    }

    /// Returns a unique number below [`MAX_LINKS`].
    pub fn index(self) -> usize {
        usize::from(self.to) * (MAX_HOSTS - 1)
            + usize::from(self.from - u8::from(self.from > self.to))
    }
}

impl fmt::Display for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "from {} to {}", name(self.from), name(self.to))
    }
}

/// A network fault. All the links that it affects fail together and recover together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkFault {
    /// One link drops all reports.
    Cut(Link),
    /// A host receives no frames at all, not even from routers and clients.
    NoFrames(HostIndex),
    /// A host receives no reports from either peer, but still receives other frames.
    Inbound(HostIndex),
    /// A host's reports reach neither peer.
    Outbound(HostIndex),
    /// A host exchanges no reports with either peer, but still receives other frames.
    Partition(HostIndex),
}

impl NetworkFault {
    /// Returns all faults in a cluster of this size. With two hosts, a cut already separates a host
    /// from all its peers.
    pub fn all(hosts: u8) -> impl Iterator<Item = NetworkFault> {
        (0..hosts).flat_map(move |host| {
            let both_peers = [
                Self::Inbound(host),
                Self::Outbound(host),
                Self::Partition(host),
            ];
            let both_peers = (hosts > 2).then_some(both_peers);

            Link::inbound(host, hosts)
                .map(Self::Cut)
                .chain([Self::NoFrames(host)])
                .chain(both_peers.into_iter().flatten())
        })
    }

    /// Returns whether this fault drops the reports on a link.
    pub fn cuts(self, link: Link) -> bool {
        match self {
            Self::Cut(cut) => cut == link,
            Self::NoFrames(host) | Self::Inbound(host) => link.to == host,
            Self::Outbound(host) => link.from == host,
            Self::Partition(host) => link.from == host || link.to == host,
        }
    }

    fn bit(self) -> u32 {
        let (group, host) = match self {
            Self::Cut(link) => return 1 << link.index(),
            Self::NoFrames(host) => (0, host),
            Self::Inbound(host) => (1, host),
            Self::Outbound(host) => (2, host),
            Self::Partition(host) => (3, host),
        };
        1 << (MAX_LINKS + group * MAX_HOSTS + usize::from(host))
    }
}

impl fmt::Display for NetworkFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Cut(link) => write!(f, "all reports {link} are lost"),
            Self::NoFrames(host) => write!(f, "{} receives no frames", name(host)),
            Self::Inbound(host) => write!(f, "all reports to {} are lost", name(host)),
            Self::Outbound(host) => write!(f, "all reports from {} are lost", name(host)),
            Self::Partition(host) => write!(f, "all reports to and from {} are lost", name(host)),
        }
    }
}

/// The set of network faults that are active.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Network(u32);

impl Network {
    /// Starts or ends a fault.
    pub fn set(&mut self, fault: NetworkFault, active: bool) {
        self.0 = if active {
            self.0 | fault.bit()
        } else {
            self.0 & !fault.bit()
        };
    }

    /// Returns whether a fault is active.
    pub fn has(self, fault: NetworkFault) -> bool {
        self.0 & fault.bit() != 0
    }

    /// Returns whether no fault is active.
    pub fn is_healthy(self) -> bool {
        self.0 == 0
    }

    /// Returns whether a link delivers reports.
    pub fn is_up(self, link: Link) -> bool {
        use NetworkFault::{Cut, Inbound, NoFrames, Outbound, Partition};
        let Link { from, to } = link;
        let causes = [
            Cut(link),
            NoFrames(to),
            Inbound(to),
            Outbound(from),
            Partition(from),
            Partition(to),
        ];
        !causes.into_iter().any(|fault| self.has(fault))
    }

    /// Returns whether a host receives frames. Routers and clients are assumed to send some at all
    /// times.
    pub fn delivers_frames(self, host: HostIndex) -> bool {
        !self.has(NetworkFault::NoFrames(host))
    }

    /// Returns the set as bytes, for a fingerprint.
    pub fn to_bytes(self) -> [u8; 4] {
        self.0.to_le_bytes()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_fault_takes_down_exactly_its_links() {
        assert_eq!(
            (NetworkFault::all(2).count(), NetworkFault::all(3).count()),
            (4, 18)
        );
        for fault in NetworkFault::all(3) {
            let mut network = Network::default();
            network.set(fault, true);
            assert_eq!(
                NetworkFault::all(3)
                    .filter(|&it| network.has(it))
                    .collect::<Vec<_>>(),
                [fault]
            );
            for link in (0..3).flat_map(|to| Link::inbound(to, 3)) {
                assert_eq!(network.is_up(link), !fault.cuts(link), "{fault:?} {link:?}");
            }
        }
    }
}
