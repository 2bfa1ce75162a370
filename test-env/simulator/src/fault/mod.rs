//! Faults and their times: a list derived from a seed, so that a part of it can be run alone.

mod dealt;
mod lasting;

use std::fmt;

pub use self::dealt::plan;
use crate::clock::{At, MS};
use crate::network::Damage;

/// Set of hosts: bit `i` is host `i`.
pub type Hosts = u64;

/// Fault, or action of an operator. `host` is the affected host, `from` and `to` are senders and receivers, `ms` is the duration in
/// milliseconds; parts are in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are explained together")]
pub enum Fault {
    /// The agent dies; its kernel goes on by itself.
    Kill { host: usize },
    /// The agent is started where none runs.
    Start { host: usize, incarnation: Incarnation },
    /// The agent is told to leave in order.
    Leave { host: usize },
    /// An operator gives a command for a host: there, or, in an admin's run, often on the next host.
    Command { host: usize, command: AdminCommand },
    /// The health check of a service, by its index, fails.
    Ill { host: usize, service: usize, ms: u64 },
    /// The agent does not run, as by SIGSTOP or a busy machine. The kernel may go on with its requests.
    Pause { host: usize, ms: u64, kernel_goes_on: bool },
    /// All packets from some hosts to others are lost.
    Cut { from: Hosts, to: Hosts, ms: u64 },
    /// The network loses and doubles packets from now on, and delays one in ten by up to `slow_ms`.
    Weather { loss: u64, doubles: u64, slow_ms: u64 },
    /// A kernel takes up to `slow_ms` for a change from now on, and refuses a part of them.
    Kernel { host: usize, slow_ms: u64, refuses: u64 },
    /// A kernel carries out no changes.
    KernelStuck { host: usize, ms: u64 },
    /// The service device loses its carrier; gossip may run over it too.
    Unplug { host: usize, ms: u64, gossip_too: bool },
    /// A host receives nothing: no datagram, no frame of a client.
    Deaf { host: usize, ms: u64 },
    /// No datagram or frame leaves a host; it still receives.
    Mute { host: usize, ms: u64 },
    /// Clients' frames do not arrive at a host; gossip does. `by_nobody`: nor do the other hosts' frames, and gossip runs elsewhere.
    Unreached { host: usize, ms: u64, by_nobody: bool },
    /// Clients' frames of IPv6 do not arrive at a host.
    HalfDeaf { host: usize, ms: u64 },
    /// A host's delivery probes reach no other host, and all else does: the host must not lose anything.
    Muffled { host: usize, ms: u64 },
    /// A host's answers to clients vanish, with all its other frames. Its datagrams arrive, and it receives everything.
    AnswersVanish { host: usize, ms: u64 },
    /// A kernel accepts no renewal of its lease, but every other change.
    NoRenewals { host: usize, ms: u64 },
    /// Single links lose packets, and delay all by `late_ms`.
    Link { from: Hosts, to: Hosts, loss: u64, late_ms: u64, ms: u64 },
    /// Messages of more than `bytes` are lost.
    Narrow { from: Hosts, to: Hosts, bytes: u64, ms: u64 },
    /// A host's port damages the packets that come, and those that leave, each in its own way.
    Port { host: usize, into: Damage, out: Damage, ms: u64 },
    /// Old reports `of` a host arrive once more at another one, in the old order.
    Replay { of: usize, to: usize, ms: u64 },
    /// A host's wall clock jumps ahead: its kernel is silent until its agent has set another end of the lease.
    ///
    /// A jump back is no fault of its own. The core reads no wall clock, and the kernel holds the end of a lease also as a
    /// timeout, which needs no clock.
    WallClock { host: usize },
    /// An agent cannot write its checkpoint. The former one is `removed`, or stays.
    NoCheckpoint { host: usize, ms: u64, removed: bool },
    /// A definition ([`crate::files`]) is put in place on a host.
    Edit { host: usize, definition: u8 },
    /// The same, with `onemac reload`.
    Stage { host: usize, definition: u8 },
    /// `onemac apply` of a definition.
    Apply { host: usize, definition: u8 },
    /// The agent ends if it runs, and one that speaks the next version of the protocol starts.
    Upgrade { host: usize },
    /// The agent replaces itself and continues its incarnation, as soon as nothing moves.
    Restart { host: usize },
    /// A cluster of another name runs on the service wire from now on. Its host has the name of one of ours, and perhaps our secret.
    Stranger { named: usize, has_secret: bool },
    /// A machine outside the cluster answers for the shared address.
    ForeignOwner { ms: u64 },
    /// The router reboots. On a network without one, the only known neighbour is unplugged.
    RouterDown { ms: u64 },
    /// A host loses power: only its config, its secret and the config's generation remain.
    PowerCut { host: usize },
    /// A host's secret file is replaced by an old one, which its next agent reads.
    OldSecret { host: usize },
}

impl Fault {
    /// Returns the name of the fault's kind.
    pub fn kind(&self) -> String {
        format!("{self:?}").split(' ').next().unwrap_or_default().into()
    }

    /// Returns the hosts that could each be blamed alone for the fault; none if no single one can.
    pub fn culprits(&self, all: Hosts) -> Hosts {
        let one = |hosts: Hosts| if hosts.count_ones() == 1 { hosts } else { 0 };
        match *self {
            Fault::Weather { .. } | Fault::RouterDown { .. } | Fault::OldSecret { .. } => 0,
            Fault::Stranger { .. } | Fault::ForeignOwner { .. } => all,
            Fault::Cut { from, to, .. } | Fault::Link { from, to, .. } | Fault::Narrow { from, to, .. } => {
                // If only some hosts receive its messages, the others do not agree on who lives. And a host that receives its
                // clients' packets but no other host's cannot know that the others live and hear it: it serves all slices, and
                // they may not.
                if from | to == all { one(from) } else { 0 }
            }
            Fault::Replay { of, .. } => 1 << of,
            Fault::Kill { host }
            | Fault::PowerCut { host }
            | Fault::Start { host, .. }
            | Fault::Leave { host }
            | Fault::Command { host, .. }
            | Fault::Ill { host, .. }
            | Fault::Pause { host, .. }
            | Fault::Kernel { host, .. }
            | Fault::KernelStuck { host, .. }
            | Fault::Unplug { host, .. }
            | Fault::Deaf { host, .. }
            | Fault::Mute { host, .. }
            | Fault::Unreached { host, .. }
            | Fault::HalfDeaf { host, .. }
            | Fault::Muffled { host, .. }
            | Fault::AnswersVanish { host, .. }
            | Fault::Edit { host, .. }
            | Fault::Apply { host, .. }
            | Fault::Port { host, .. }
            | Fault::NoRenewals { host, .. }
            | Fault::WallClock { host }
            | Fault::NoCheckpoint { host, .. }
            | Fault::Stage { host, .. }
            | Fault::Upgrade { host }
            | Fault::Restart { host } => 1 << host,
        }
    }

    /// Whether the fault may keep two hosts from hearing each other.
    pub fn can_part(&self) -> bool {
        matches!(
            self,
            Fault::Cut { .. }
                | Fault::Unplug { gossip_too: true, .. }
                | Fault::Deaf { .. }
                | Fault::Mute { .. }
                | Fault::Link { .. }
                | Fault::Narrow { .. }
                | Fault::Port { .. }
        )
    }

    /// Whether this is an operator's action on a healthy cluster, or an outsider's, which must cost no host anything.
    pub fn is_order(&self) -> bool {
        matches!(
            self,
            Fault::Leave { .. }
                | Fault::Command { .. }
                | Fault::Ill { .. }
                | Fault::Restart { .. }
                | Fault::Stage { .. }
                | Fault::Stranger { .. }
                | Fault::ForeignOwner { .. }
                | Fault::Start { incarnation: Incarnation::Later, .. }
        )
    }

    /// Returns the fault's duration in milliseconds, if it ends by itself.
    pub fn lasts_ms(&self) -> u64 {
        match *self {
            Fault::Ill { ms, .. }
            | Fault::Pause { ms, .. }
            | Fault::Cut { ms, .. }
            | Fault::KernelStuck { ms, .. }
            | Fault::Unplug { ms, .. }
            | Fault::Deaf { ms, .. }
            | Fault::Mute { ms, .. }
            | Fault::Unreached { ms, .. }
            | Fault::HalfDeaf { ms, .. }
            | Fault::Muffled { ms, .. }
            | Fault::AnswersVanish { ms, .. }
            | Fault::ForeignOwner { ms }
            | Fault::RouterDown { ms }
            | Fault::NoRenewals { ms, .. }
            | Fault::Link { ms, .. }
            | Fault::Narrow { ms, .. }
            | Fault::Port { ms, .. }
            | Fault::Replay { ms, .. }
            | Fault::NoCheckpoint { ms, .. } => ms,
            _ => 0,
        }
    }
}

/// Command of an operator to a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Take no slices.
    Drain,
    /// Take the host's share again.
    Resume,
    /// Take a share of this weight.
    Weight(u8),
}

/// Incarnation and state with which an agent starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incarnation {
    /// A greater incarnation than ever before.
    Later,
    /// A smaller one than before: the clock went back.
    Earlier,
    /// The run directory of the last agent: its checkpoint, or the next greater incarnation if that is of no use.
    Same,
    /// A greater incarnation, and another cluster definition.
    OtherDefinition,
}

/// Fault with its time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Planned {
    /// Time of the fault.
    pub at: At,
    /// The fault.
    pub fault: Fault,
}

/// As a story's plan has it, so that a run that breaks a promise can become a test.
impl fmt::Display for Planned {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at({}, Fault::{:?}),", self.at / MS, self.fault)
    }
}
