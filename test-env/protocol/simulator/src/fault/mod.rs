//! Faults and their schedule. A plan is a plain list derived from a seed, so any subset of it can
//! be run on its own.

mod generator;
mod pauses;
mod persistent;

use std::fmt;

pub use self::generator::plan;
pub use self::pauses::TOLERATED_MS;
use crate::clock::{MS, SimTime};
use crate::config::Config;
use crate::network::Impairment;
use crate::rng::SimRng;

/// A set of hosts, in which bit `i` represents host `i`.
pub type HostSet = u64;

/// Returns the set of a run's hosts, or of as many as fit.
pub fn all_hosts(config: &Config) -> HostSet {
    HostSet::MAX >> HostSet::BITS.saturating_sub(config.hosts as u32)
}

/// A fault or an operator action.
///
/// `host` is the affected host, `from` and `to` are the senders and receivers, and `ms` is the
/// duration in milliseconds. Rates are given in thousandths.
#[derive(Clone, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are explained together")]
pub enum Fault {
    /// The agent crashes, while its kernel keeps running.
    Kill { host: usize },
    /// An agent is started on a host that has none running.
    Start {
        host: usize,
        incarnation: Incarnation,
    },
    /// The agent is asked to leave gracefully.
    Leave { host: usize },
    /// An operator issues a command for a host. It is issued on that host or, in an admin run,
    /// often on the next one.
    Command { host: usize, command: AdminCommand },
    /// The health check fails for the service with the given index.
    Unhealthy {
        host: usize,
        service: usize,
        ms: u64,
    },
    /// The nameserver of the service with the given index crashes, which closes its port. A new one
    /// starts at the end.
    ServerCrash {
        host: usize,
        service: usize,
        ms: u64,
    },
    /// The interface that the first service tracks is down.
    TrackedLinkDown { host: usize, ms: u64 },
    /// The agent is not scheduled, as with SIGSTOP or on an overloaded machine. The kernel may
    /// continue to process its requests.
    Pause {
        host: usize,
        ms: u64,
        kernel_continues: bool,
    },
    /// The hypervisor freezes the whole host, and possibly its clock. It keeps the first `queue`
    /// packets for it and drops the rest.
    Freeze {
        host: usize,
        ms: u64,
        stops_clock: bool,
        queue: usize,
    },
    /// All packets from some hosts to others are lost.
    Cut { from: HostSet, to: HostSet, ms: u64 },
    /// The link between two switches loses frames on their way to the `far` hosts, and optionally
    /// all that they send. The router and the other hosts are on the near switch.
    Uplink {
        far: HostSet,
        inbound_loss: u64,
        blocks_outbound: bool,
        ms: u64,
    },
    /// From now on, the network loses and duplicates packets, and delays one in ten by up to
    /// `slow_ms`.
    DegradedNetwork {
        loss: u64,
        duplicates: u64,
        slow_ms: u64,
    },
    /// From now on, a kernel takes up to `slow_ms` to apply a change and rejects some changes.
    Kernel {
        host: usize,
        slow_ms: u64,
        refuses: u64,
    },
    /// A kernel stops applying changes.
    KernelStuck { host: usize, ms: u64 },
    /// The service interface loses its carrier. This also affects gossip if it uses the same
    /// interface.
    Unplug {
        host: usize,
        ms: u64,
        gossip_too: bool,
    },
    /// A host receives neither datagrams nor client frames.
    CannotReceive { host: usize, ms: u64 },
    /// A host cannot send datagrams or frames, but still receives them.
    CannotSend { host: usize, ms: u64 },
    /// Client frames do not reach a host, but gossip does. With `peer_frames_too`, the other hosts'
    /// frames do not reach it either, and gossip uses a different network.
    NoDelivery {
        host: usize,
        ms: u64,
        peer_frames_too: bool,
    },
    /// IPv6 client frames do not reach a host.
    NoIpv6Delivery { host: usize, ms: u64 },
    /// A host loses its IPv4 default route, and its agent notices.
    NoReturnPath { host: usize, ms: u64 },
    /// A host's delivery probes do not reach any other host, but all its other traffic does. This
    /// must not disrupt the host.
    ProbesLost { host: usize, ms: u64 },
    /// A host's replies to clients are lost, along with all its other frames. Its datagrams still
    /// arrive, and it receives everything.
    RepliesLost { host: usize, ms: u64 },
    /// The IPv6 frames that a host sends are lost: its replies to clients and its probes. IPv4
    /// works, and it receives everything.
    Ipv6RepliesLost { host: usize, ms: u64 },
    /// A kernel rejects lease renewals but accepts all other changes.
    NoRenewals { host: usize, ms: u64 },
    /// Individual links lose some packets and delay the rest by `late_ms`.
    Link {
        from: HostSet,
        to: HostSet,
        loss: u64,
        late_ms: u64,
        ms: u64,
    },
    /// Messages larger than `bytes` are lost.
    SizeLimit {
        from: HostSet,
        to: HostSet,
        bytes: u64,
        ms: u64,
    },
    /// A host's switch port impairs inbound and outbound packets independently.
    Port {
        host: usize,
        into: Impairment,
        out: Impairment,
        ms: u64,
    },
    /// Old reports from host `of` are delivered to host `to` again, in their original order.
    Replay { of: usize, to: usize, ms: u64 },
    /// A host's wall clock jumps forward. Its kernel accepts no traffic until the agent sets a new
    /// lease expiry time.
    ///
    /// A backward jump is not modelled as a separate fault. The core does not read the wall clock,
    /// and the kernel also stores the lease as a timeout, which does not depend on the clock.
    WallClock { host: usize },
    /// An agent cannot write its checkpoint. The previous checkpoint is deleted if `removed` is
    /// set, and kept otherwise.
    NoCheckpoint { host: usize, ms: u64, removed: bool },
    /// A config file (see [`crate::files`]) is installed on a host.
    Edit { host: usize, config: u8 },
    /// A config file is installed on a host, followed by `onemac reload`.
    Stage { host: usize, config: u8 },
    /// A config file is distributed with `onemac apply`.
    Apply { host: usize, config: u8 },
    /// The agent is terminated if it is running, and an agent with the next protocol version is
    /// started.
    Upgrade { host: usize },
    /// As soon as no slices are moving, the agent replaces itself and resumes its incarnation.
    Restart { host: usize },
    /// From now on, a cluster with a different name runs on the service network. Its host has the
    /// same name as one of ours and may share our secret.
    ForeignCluster { named: usize, has_secret: bool },
    /// A machine outside the cluster replies to address resolution requests for the VIP.
    ForeignOwner { ms: u64 },
    /// The router reboots. On a network without one, the only known neighbour is unplugged.
    RouterDown { ms: u64 },
    /// A host loses power. Only the files next to its config survive.
    PowerCut { host: usize },
    /// A host's secret file is replaced by an old one, which its next agent reads.
    OldSecret { host: usize },
}

impl Fault {
    /// Returns a fault that loses a host's replies to all clients or, in some dual-stack runs, only
    /// to IPv6 clients.
    fn lost_replies(rng: &mut SimRng, config: &Config, host: usize, ms: u64) -> Self {
        if config.is_dual_stack && rng.chance(500) {
            Fault::Ipv6RepliesLost { host, ms }
        } else {
            Fault::RepliesLost { host, ms }
        }
    }

    /// Returns the start of an agent that has no state from an earlier one.
    pub fn boot(host: usize) -> Self {
        Fault::Start {
            host,
            incarnation: Incarnation::Later,
        }
    }

    /// Returns whether the fault freezes a host together with its clock.
    pub fn stops_clock(&self) -> bool {
        matches!(self, Fault::Freeze { stops_clock, .. } if *stops_clock)
    }

    /// Returns the name of the fault's kind.
    pub fn kind(&self) -> String {
        format!("{self:?}")
            .split(' ')
            .next()
            .unwrap_or_default()
            .into()
    }

    /// Returns the hosts that could each be the sole cause of the fault. The set is empty if no
    /// single host can be.
    pub fn culprits(&self, all: HostSet) -> HostSet {
        let if_alone = |hosts: HostSet| if hosts.count_ones() == 1 { hosts } else { 0 };

        match *self {
            Fault::DegradedNetwork { .. } | Fault::RouterDown { .. } | Fault::OldSecret { .. } => 0,
            Fault::ForeignCluster { .. } | Fault::ForeignOwner { .. } => all,
            Fault::Cut { from, to, .. }
            | Fault::Link { from, to, .. }
            | Fault::SizeLimit { from, to, .. } => {
                // If only some hosts receive a host's messages, the others disagree about which
                // hosts are up. Conversely, a host that receives client packets but nothing from
                // its peers cannot know that they are up and can hear it. It then serves all
                // slices, so they must not.
                if from | to == all { if_alone(from) } else { 0 }
            }
            Fault::Uplink { far, .. } => if_alone(far),
            Fault::Replay { of, .. } => 1 << of,
            Fault::Kill { host }
            | Fault::PowerCut { host }
            | Fault::Start { host, .. }
            | Fault::Leave { host }
            | Fault::Command { host, .. }
            | Fault::Unhealthy { host, .. }
            | Fault::ServerCrash { host, .. }
            | Fault::TrackedLinkDown { host, .. }
            | Fault::Pause { host, .. }
            | Fault::Freeze { host, .. }
            | Fault::Kernel { host, .. }
            | Fault::KernelStuck { host, .. }
            | Fault::Unplug { host, .. }
            | Fault::CannotReceive { host, .. }
            | Fault::CannotSend { host, .. }
            | Fault::NoDelivery { host, .. }
            | Fault::NoIpv6Delivery { host, .. }
            | Fault::NoReturnPath { host, .. }
            | Fault::ProbesLost { host, .. }
            | Fault::RepliesLost { host, .. }
            | Fault::Ipv6RepliesLost { host, .. }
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

    /// Returns whether the fault may prevent two hosts from hearing each other.
    pub fn can_partition(&self) -> bool {
        matches!(
            self,
            Fault::Cut { .. }
                | Fault::Uplink { .. }
                | Fault::Unplug {
                    gossip_too: true,
                    ..
                }
                | Fault::CannotReceive { .. }
                | Fault::CannotSend { .. }
                | Fault::Link { .. }
                | Fault::SizeLimit { .. }
                | Fault::Port { .. }
        )
    }

    /// Returns whether this is an action by an operator on a healthy cluster or by a machine
    /// outside it. Such actions must not disrupt any host.
    pub fn is_benign(&self) -> bool {
        matches!(
            self,
            Fault::Leave { .. }
                | Fault::Command { .. }
                | Fault::Unhealthy { .. }
                | Fault::ServerCrash { .. }
                | Fault::TrackedLinkDown { .. }
                | Fault::Restart { .. }
                | Fault::Stage { .. }
                | Fault::ForeignCluster { .. }
                | Fault::ForeignOwner { .. }
                | Fault::Start {
                    incarnation: Incarnation::Later,
                    ..
                }
        )
    }

    /// Returns the fault's duration in milliseconds, or 0 if it does not end by itself.
    pub fn duration_ms(&self) -> u64 {
        match *self {
            Fault::Unhealthy { ms, .. }
            | Fault::ServerCrash { ms, .. }
            | Fault::TrackedLinkDown { ms, .. }
            | Fault::Pause { ms, .. }
            | Fault::Freeze { ms, .. }
            | Fault::Cut { ms, .. }
            | Fault::Uplink { ms, .. }
            | Fault::KernelStuck { ms, .. }
            | Fault::Unplug { ms, .. }
            | Fault::CannotReceive { ms, .. }
            | Fault::CannotSend { ms, .. }
            | Fault::NoDelivery { ms, .. }
            | Fault::NoIpv6Delivery { ms, .. }
            | Fault::NoReturnPath { ms, .. }
            | Fault::ProbesLost { ms, .. }
            | Fault::RepliesLost { ms, .. }
            | Fault::Ipv6RepliesLost { ms, .. }
            | Fault::ForeignOwner { ms }
            | Fault::RouterDown { ms }
            | Fault::NoRenewals { ms, .. }
            | Fault::Link { ms, .. }
            | Fault::SizeLimit { ms, .. }
            | Fault::Port { ms, .. }
            | Fault::Replay { ms, .. }
            | Fault::NoCheckpoint { ms, .. } => ms,
            _ => 0,
        }
    }
}

/// A command that an operator issues for a host.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdminCommand {
    /// Release all slices.
    Drain,
    /// Release all slices, and stay drained after a reboot.
    PersistentDrain,
    /// Take the host's share again.
    Resume,
    /// Set the host's weight.
    Weight(u8),
}

/// Incarnation and state with which an agent starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Incarnation {
    /// A higher incarnation than any before.
    Later,
    /// A lower incarnation than before, because the clock was set back.
    Earlier,
    /// The previous agent's run directory is kept. The agent resumes from its checkpoint, or uses
    /// the next higher incarnation if the checkpoint is unusable.
    Same,
    /// A higher incarnation and a different cluster configuration.
    OtherConfig,
}

/// A fault and the time at which it is scheduled.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlannedFault {
    /// Time of the fault.
    pub at: SimTime,
    /// The fault.
    pub fault: Fault,
}

impl PlannedFault {
    /// Schedules a fault at a time in milliseconds.
    pub fn at_ms(ms: u64, fault: Fault) -> Self {
        PlannedFault { at: ms * MS, fault }
    }

    /// Returns when the fault ends, or its start if it has no duration.
    pub fn end(&self) -> SimTime {
        self.at + self.fault.duration_ms() * MS
    }
}

/// Formats the fault in the syntax used by scenario tests, so that a failing run can be turned into
/// a test.
impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at({}, Fault::{:?}),", self.at / MS, self.fault)
    }
}
