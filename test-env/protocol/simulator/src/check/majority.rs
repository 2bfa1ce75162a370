//! Checks that with `partition: majority`, only the side that has quorum accepts slices.
//!
//! Within the last lease, an accepting host must have heard from more hosts than any other side
//! could have.

use onemac_core::node::Partition;

use crate::clock::{MS, SimTime};
use crate::config::{Config, on_slowest_clock};
use crate::name::name;
use crate::world::{Severity, Violation, World};

#[derive(Debug, Default)]
pub(super) struct Majority {
    is_required: bool,
    lease: SimTime,
}

impl Majority {
    pub(super) fn new(config: &Config) -> Self {
        Majority {
            is_required: config.partition == Partition::Majority,
            // The lease in real time on the slowest clock, plus the delay with which kernels notice
            // that it has expired.
            lease: on_slowest_clock(config.timing.lease) + 12 * MS,
        }
    }

    pub(super) fn check(&self, world: &World, host: usize) -> Result<(), Violation> {
        if !self.is_required || world.accepted_slices(host).is_empty() {
            return Ok(());
        }

        let all = world.hosts.len();
        let since = world.now.saturating_sub(self.lease);
        let has_heard =
            |other: usize| other == host || world.knowledge.last_report_time(host, other) >= since;
        let count = (0..all).filter(|&other| has_heard(other)).count();

        // Host 0 sorts first by name, because there are at most ten hosts.
        if count * 2 > all || (count * 2 == all && has_heard(0)) {
            return Ok(());
        }

        Err(Violation {
            at: world.now,
            severity: Severity::Safety,
            property: "a minority accepts nothing",
            text: format!(
                "{} accepts, but has heard only {count} of {all} hosts",
                name(host)
            ),
        })
    }
}
