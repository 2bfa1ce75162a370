//! An operator's actions on a cluster, as data: a random script that a seed repeats, and an operator who carries it out.
//!
//! [`Script::random`] draws moves that are possible one after another and never leave the cluster without a host that may serve.
//! [`Operator`] types each of them at the program's command line and waits until all hosts have carried it out and agree.
//! [`crate::tcp`] judges the effect on connections.

mod model;
mod operator;

use std::fmt;

pub use model::{Model, Script};
pub use operator::{Done, Operator};

/// One action of the operator. Hosts are given by their numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Move {
    /// `onemac drain --host`: no new connections.
    Drain(u8),
    /// `onemac resume --host`.
    Resume(u8),
    /// `onemac weight HOST N`.
    Weight(u8, u32),
    /// Drain, wait until the host's connections are gone, SIGTERM. Its clients end their connections and open others.
    Leave(u8),
    /// The agent of a host that left starts again.
    Join(u8),
    /// The definition is replaced on all hosts, then `onemac reload` on each that has an agent.
    Reload(Change),
    /// `onemac restart`: the agent executes its program again.
    Restart(u8),
    /// As `Restart`, after the program was replaced by another.
    Upgrade(u8),
    /// SIGKILL, and a start at once.
    Crash(u8),
}

/// Difference of a new definition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// The weight of a host.
    Weight(u8, u32),
    /// A second shared address of each family is added or removed.
    MoreVips(bool),
    /// A host that has left is no longer a member.
    Remove(u8),
    /// The host is a member again, and may join.
    Add(u8),
}

/// A kind of move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// [`Move::Drain`].
    Drain,
    /// [`Move::Resume`].
    Resume,
    /// [`Move::Weight`].
    Weight,
    /// [`Move::Leave`].
    Leave,
    /// [`Move::Join`].
    Join,
    /// [`Move::Reload`].
    Reload,
    /// [`Move::Restart`].
    Restart,
    /// [`Move::Upgrade`].
    Upgrade,
    /// [`Move::Crash`].
    Crash,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::Drain,
        Self::Resume,
        Self::Weight,
        Self::Leave,
        Self::Join,
        Self::Reload,
        Self::Restart,
        Self::Upgrade,
        Self::Crash,
    ];

    /// Whether clients must not notice the move at all. A crash is not planned.
    #[must_use]
    pub fn is_planned(self) -> bool {
        self != Self::Crash
    }
}

impl Move {
    /// Kind of the move.
    #[must_use]
    pub fn kind(self) -> Kind {
        match self {
            Self::Drain(_) => Kind::Drain,
            Self::Resume(_) => Kind::Resume,
            Self::Weight(..) => Kind::Weight,
            Self::Leave(_) => Kind::Leave,
            Self::Join(_) => Kind::Join,
            Self::Reload(_) => Kind::Reload,
            Self::Restart(_) => Kind::Restart,
            Self::Upgrade(_) => Kind::Upgrade,
            Self::Crash(_) => Kind::Crash,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.pad(match self {
            Self::Drain => "drain",
            Self::Resume => "resume",
            Self::Weight => "weight",
            Self::Leave => "leave",
            Self::Join => "join",
            Self::Reload => "reload",
            Self::Restart => "restart",
            Self::Upgrade => "upgrade",
            Self::Crash => "crash",
        })
    }
}

impl fmt::Display for Move {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind();
        match self {
            Self::Drain(host) | Self::Resume(host) | Self::Leave(host) | Self::Join(host) => {
                write!(out, "{kind} h{host}")
            }
            Self::Restart(host) | Self::Upgrade(host) | Self::Crash(host) => write!(out, "{kind} h{host}"),
            Self::Weight(host, weight) => write!(out, "{kind} h{host} {weight}"),
            Self::Reload(Change::Weight(host, weight)) => write!(out, "{kind}, h{host} has weight {weight}"),
            Self::Reload(Change::MoreVips(true)) => write!(out, "{kind}, two VIPs added"),
            Self::Reload(Change::MoreVips(false)) => write!(out, "{kind}, two VIPs removed"),
            Self::Reload(Change::Remove(host)) => write!(out, "{kind}, without h{host}"),
            Self::Reload(Change::Add(host)) => write!(out, "{kind}, h{host} added"),
        }
    }
}
