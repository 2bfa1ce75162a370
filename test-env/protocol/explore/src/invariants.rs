//! The invariants, and the checks of those that involve more than one host.

use std::fmt;

use onemac_core::node::Partition;

use crate::config::Config;
use crate::network::{HostIndex, Link, MAX_HOSTS, Network, name};
use crate::store::HostProperties;

/// Number of ticks after a two-way partition during which split brain is tolerated. This is the
/// time needed for a heartbeat to arrive and for a kernel to release the slice.
const PARTITION_GRACE_TICKS: u8 = 8;

/// All pairs of hosts, each as one of its two links.
const PAIRS: [Link; MAX_HOSTS] = [
    Link { from: 0, to: 1 },
    Link { from: 0, to: 2 },
    Link { from: 1, to: 2 },
];

/// A property that must hold in every state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Invariant {
    /// No two hosts serve the slice, unless `partition: serve` applies and they can exchange no
    /// reports in either direction.
    SingleOwner,
    /// Until the first fault, some host serves the slice.
    NoOutage,
    /// Until the first fault, no lease expires and no host is declared down.
    NoFalseAlarm,
    /// A host claims the slice whenever its kernel accepts it.
    ClaimsCoverKernel,
    /// No renewal extends further than one lease into the future.
    BoundedLease,
    /// After the last fault or command, the hosts agree on one owner within a time limit.
    Recovery,
}

impl Invariant {
    /// Returns a violation of this invariant.
    pub fn violated(self, text: impl Into<String>) -> Violation {
        Violation {
            invariant: self,
            text: text.into(),
        }
    }
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// The violated invariant.
    pub invariant: Invariant,
    /// Description of the violation.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let title = match self.invariant {
            Invariant::SingleOwner => "split brain",
            Invariant::NoOutage => "outage without a fault",
            Invariant::NoFalseAlarm => "failure detected without a fault",
            Invariant::ClaimsCoverKernel => "slice accepted without a claim",
            Invariant::BoundedLease => "lease too long",
            Invariant::Recovery => "no recovery",
        };
        write!(f, "{title}: {}", self.text)
    }
}

/// Counters used to check the invariants. They do not affect any step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counters {
    /// For each pair of hosts, the remaining ticks during which split brain is tolerated because of
    /// a partition.
    grace: [u8; PAIRS.len()],
    /// Number of ticks for which the cluster has not settled although no fault was active.
    unsettled: u8,
}

impl Counters {
    /// Returns the stricter value of each counter. The result violates an invariant whenever either
    /// input does.
    pub fn stricter(self, other: Counters) -> Counters {
        Counters {
            grace: std::array::from_fn(|pair| self.grace[pair].min(other.grace[pair])),
            unsettled: self.unsettled.max(other.unsettled),
        }
    }

    /// Restarts the time limit for recovery.
    pub fn restart_recovery(&mut self) {
        self.unsettled = 0;
    }

    /// Advances the counters by one tick.
    pub fn tick(&mut self, network: Network, hosts: &[HostProperties]) {
        for (grace, link) in self.grace.iter_mut().zip(PAIRS) {
            let partitioned = !network.is_up(link) && !network.is_up(link.reverse());
            *grace = if partitioned {
                PARTITION_GRACE_TICKS
            } else {
                grace.saturating_sub(1)
            };
        }

        let is_faulty = !network.is_healthy() || hosts.iter().any(|host| !host.is_awake);
        self.unsettled = if is_faulty || is_settled(hosts) {
            0
        } else {
            self.unsettled + 1
        };
    }

    /// Checks the invariants of a state. `undisturbed` specifies that no fault has occurred so far.
    pub fn check(
        &self,
        config: &Config,
        hosts: &[HostProperties],
        undisturbed: bool,
    ) -> Result<(), Violation> {
        for (&grace, Link { from, to }) in self.grace.iter().zip(PAIRS) {
            let tolerated = grace > 0 && config.partition == Partition::Serve;
            if serves(hosts, from) && serves(hosts, to) && !tolerated {
                let text = format!("{} and {} both serve the slice", name(from), name(to));
                return Err(Invariant::SingleOwner.violated(text));
            }
        }

        if undisturbed && owners(hosts).next().is_none() {
            return Err(Invariant::NoOutage.violated("no host serves the slice"));
        }

        if let Some(host) = hosts.iter().position(|host| host.accepts_unclaimed) {
            let text = format!(
                "the agent of {} does not know that its kernel accepts it",
                name(host as HostIndex)
            );
            return Err(Invariant::ClaimsCoverKernel.violated(text));
        }

        if self.unsettled > config.recovery_bound_ticks() {
            let text = format!(
                "not settled {} ticks after the last fault or command",
                self.unsettled
            );
            return Err(Invariant::Recovery.violated(text));
        }
        Ok(())
    }
}

/// Returns whether all hosts agree and the slice has one owner.
pub fn is_settled(hosts: &[HostProperties]) -> bool {
    hosts.iter().all(|host| host.is_settled) && owners(hosts).count() == 1
}

/// Returns the hosts that serve the slice.
pub fn owners(hosts: &[HostProperties]) -> impl Iterator<Item = HostIndex> {
    (0..hosts.len() as u8).filter(|&host| serves(hosts, host))
}

/// Returns whether a host's kernel accepts the slice, either directly or relayed from another host.
fn serves(hosts: &[HostProperties], index: HostIndex) -> bool {
    let index = usize::from(index);
    let is_relay_target = || hosts.iter().any(|other| other.relays_to[index]);
    hosts
        .get(index)
        .is_some_and(|host| host.accepts || (host.accepts_relayed && is_relay_target()))
}
