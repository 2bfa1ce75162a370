//! Observers, which watch a simulated world and report invariant violations.

use std::fmt;

use onemac_core::node::Event as Decision;
use onemac_core::report::Report;

use super::World;
use crate::clock::{MS, SimTime};
use crate::mask::Mask;

/// The classes of violations, from the most to the least severe.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// A slice had two owners, a service had two active hosts, a live connection was reset, or a
    /// rule that prevents this was broken.
    Safety,
    /// The cluster did not recover, however long the run went on.
    PermanentOutage,
    /// A healthy host lost its lease or its connections.
    Disruption,
    /// Recovery took longer than its bound.
    TimeBound,
}

/// A violation of an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Time of the violation.
    pub at: SimTime,
    /// Class of the violation.
    pub severity: Severity,
    /// Name of the violated invariant.
    pub property: &'static str,
    /// Description of the violation.
    pub text: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "at {:.3} ms: {}: {}",
            self.at as f64 / MS as f64,
            self.property,
            self.text
        )
    }
}

/// A change that an observer may need to check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorldChange {
    /// No change.
    Nothing,
    /// A change in the kernel of this host.
    Kernel(usize),
    /// Only time has passed.
    Time,
}

/// Statistics on split brain that was tolerated because of a partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ToleratedOverlaps {
    /// Number of occurrences.
    pub times: u64,
    /// Total duration.
    pub lasted: SimTime,
}

/// An observer that is notified of events and checks the world after them.
pub trait Observer {
    /// Returns whether the observer needs to run a check even though nothing has changed.
    fn is_due(&self) -> bool {
        false
    }

    /// Checks the world after an event.
    fn check(&mut self, _world: &World, _change: WorldChange) -> Result<(), Violation> {
        Ok(())
    }

    /// Called just before a fault or operator action starts or ends.
    fn on_disturbance(&mut self, _world: &World) {}

    /// Called when all faults heal. Returns whether the impact of a single faulty host or of
    /// operator actions was being checked.
    fn on_heal(&mut self) -> bool {
        false
    }

    /// Called when a host's agent exits, or when a new agent starts without resuming its
    /// incarnation.
    fn on_agent_exit(&mut self, _host: usize) {}

    /// Called when an agent has made a decision.
    fn on_decision(&mut self, _host: usize, _decision: &Decision, _now: SimTime) {}

    /// Called when a host has become active for a service.
    fn on_activation(&mut self, _world: &World, _host: usize, _service: &str) {}

    /// Called just before a host publishes a report.
    fn on_publish(&mut self, _world: &World, _host: usize, _report: &Report) {}

    /// Called when a host has stopped accepting traffic while it still had connections in these
    /// slices.
    fn on_connections_cut(&mut self, _host: usize, _cut: &Mask, _now: SimTime) {}

    /// Like [`Self::on_connections_cut`], for those of the slices whose connections are tracked.
    fn on_connections_given_up(&mut self, _host: usize, _slices: &Mask, _now: SimTime) {}

    /// Called when another host resets the connections of a host that has no lease.
    fn on_connections_reset(&mut self, _host: usize, _reset: &Mask, _now: SimTime) {}

    /// Returns whether an outage has exceeded its time bound and has not ended yet.
    fn has_overdue_outage(&self) -> bool {
        false
    }

    /// Returns statistics on the split brain that has been tolerated so far because of a partition.
    fn tolerated_overlaps(&self) -> ToleratedOverlaps {
        ToleratedOverlaps::default()
    }
}

/// Observer that checks nothing.
pub struct NoopObserver;

impl Observer for NoopObserver {}

impl World {
    /// Returns a violation that occurs now.
    pub fn violation(&self, severity: Severity, property: &'static str, text: String) -> Violation {
        Violation {
            at: self.now,
            severity,
            property,
            text,
        }
    }

    /// Returns whether an outage has exceeded its time bound and has not ended yet.
    pub fn has_overdue_outage(&self) -> bool {
        self.observer.has_overdue_outage()
    }

    /// Calls the observer with the world.
    pub(super) fn with_observer<T>(
        &mut self,
        call: impl FnOnce(&mut dyn Observer, &World) -> T,
    ) -> T {
        let mut observer = std::mem::replace(&mut self.observer, Box::new(NoopObserver));
        let result = call(&mut *observer, self);
        self.observer = observer;
        result
    }
}
