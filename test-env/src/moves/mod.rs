//! Represents maintenance operations on a cluster as data, with random scripts that are
//! reproducible from a seed and a simulated operator that runs them.
//!
//! [`Script::random`] generates a valid sequence of operations that always leaves at least one
//! eligible host. [`Operator`] runs each operation through the command line, and waits until all
//! hosts have applied it and converged. [`crate::clients::tcp`] checks the effect on connections.

mod model;
mod operator;

use std::fmt;

pub use model::{Model, Script};
pub use operator::{CompletedOperation, Operator};

/// An operation performed by the operator. Hosts are identified by number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Operation {
    /// Runs `onemac drain --host`, so that the host gets no new connections.
    Drain(u8),
    /// Runs `onemac resume --host`.
    Resume(u8),
    /// Runs `onemac weight HOST N`.
    Weight(u8, u32),
    /// Drains the host, waits for its connections to close, and sends SIGTERM. Its clients close
    /// their connections and open new ones.
    Leave(u8),
    /// Restarts the agent of a host that has left.
    Join(u8),
    /// Replaces the configuration on all hosts, then runs `onemac reload` on each host that has an
    /// agent.
    Reload(Change),
    /// Runs `onemac restart`, which makes the agent re-execute its binary.
    Restart(u8),
    /// Like `Restart`, but replaces the binary first.
    Upgrade(u8),
    /// Kills the agent with SIGKILL and restarts it immediately.
    Crash(u8),
}

/// A change to the configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Change {
    /// Changes the weight of a host.
    Weight(u8, u32),
    /// Adds or removes a second VIP for each address family.
    MoreVips(bool),
    /// Removes a host that has left from the configuration.
    Remove(u8),
    /// Adds a host back to the configuration, so that it can join.
    Add(u8),
}

/// The kind of an operation, without its arguments.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// See [`Operation::Drain`].
    Drain,
    /// See [`Operation::Resume`].
    Resume,
    /// See [`Operation::Weight`].
    Weight,
    /// See [`Operation::Leave`].
    Leave,
    /// See [`Operation::Join`].
    Join,
    /// See [`Operation::Reload`].
    Reload,
    /// See [`Operation::Restart`].
    Restart,
    /// See [`Operation::Upgrade`].
    Upgrade,
    /// See [`Operation::Crash`].
    Crash,
}

impl Kind {
    /// All kinds of operations.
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

    /// Returns whether the operation is planned, and so must be invisible to clients. Only a crash
    /// is unplanned.
    #[must_use]
    pub fn is_planned(self) -> bool {
        self != Self::Crash
    }
}

impl Operation {
    /// Returns the kind of this operation.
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

impl fmt::Display for Operation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind();
        match self {
            Self::Drain(host) | Self::Resume(host) | Self::Leave(host) | Self::Join(host) => {
                write!(out, "{kind} h{host}")
            }
            Self::Restart(host) | Self::Upgrade(host) | Self::Crash(host) => {
                write!(out, "{kind} h{host}")
            }
            Self::Weight(host, weight) => write!(out, "{kind} h{host} {weight}"),
            Self::Reload(Change::Weight(host, weight)) => {
                write!(out, "{kind}, h{host} has weight {weight}")
            }
            Self::Reload(Change::MoreVips(true)) => write!(out, "{kind}, two VIPs added"),
            Self::Reload(Change::MoreVips(false)) => write!(out, "{kind}, two VIPs removed"),
            Self::Reload(Change::Remove(host)) => write!(out, "{kind}, without h{host}"),
            Self::Reload(Change::Add(host)) => write!(out, "{kind}, h{host} added"),
        }
    }
}
