//! Invariant checkers that together observe a simulated world. Each file states its invariant.

mod blast_radius;
mod claims;
pub mod cutting;
pub mod early_takeover;
mod fence;
pub mod handovers;
mod lasting;
pub mod liveness;
mod majority;
mod owners;
mod pauses;
pub mod relay;
mod resets;
pub mod roles;
mod run_class;
mod served;

use onemac_core::node::Event as Decision;
use onemac_core::report::Report;

use self::owners::OwnershipChecker;
use crate::clock::SimTime;
use crate::config::Config;
use crate::fault::PlannedFault;
use crate::mask::Mask;
use crate::world::{Observer, ToleratedOverlaps, Violation, World, WorldChange};

/// The checkers for the first phase of a run.
#[derive(Debug, Default)]
pub struct Checks {
    owners: OwnershipChecker,
    roles: roles::ActiveHosts,
    majority: majority::Majority,
    blast_radius: blast_radius::BlastRadiusChecker,
    pauses: pauses::Pauses,
    draining: handovers::Draining,
    served: served::Served,
    liveness: liveness::Liveness,
    found: Option<Violation>,
}

impl Checks {
    /// Creates the checkers for a run with this plan.
    pub fn new(config: &Config, plan: &[PlannedFault]) -> Self {
        let can_partition = plan.iter().any(|it| it.fault.can_partition());
        Checks {
            owners: OwnershipChecker::new(config, can_partition),
            roles: roles::ActiveHosts::new(config, can_partition),
            majority: majority::Majority::new(config),
            blast_radius: blast_radius::BlastRadiusChecker::new(config, plan),
            pauses: pauses::Pauses::new(config, plan),
            ..Checks::default()
        }
    }

    /// Keeps a violation for the next check to return, unless there is an earlier one.
    fn keep_first(&mut self, violation: Option<Violation>) {
        self.found = self.found.take().or(violation);
    }
}

impl Observer for Checks {
    fn is_due(&self) -> bool {
        self.found.is_some() || self.owners.has_overlap() || self.roles.is_due
    }

    fn check(&mut self, world: &World, change: WorldChange) -> Result<(), Violation> {
        if let Some(found) = self.found.take() {
            return Err(found);
        }

        self.owners.check(world)?;
        if self.roles.is_due || change == WorldChange::Time {
            self.roles.check(world)?;
        }
        if change != WorldChange::Nothing {
            resets::check(world)?;
            relay::check(world)?;
            early_takeover::check(world)?;
        }

        let hosts = match change {
            WorldChange::Nothing => return Ok(()),
            WorldChange::Kernel(host) => host..host + 1,
            WorldChange::Time => 0..world.hosts.len(),
        };
        for host in hosts {
            fence::check(world, host)?;
            claims::check(world, host)?;
            self.majority.check(world, host)?;
        }

        // These checks come last and report each finding once, so that a run can go on without
        // missing anything else.
        if let Err(violation) = self.blast_radius.check(world, change) {
            self.blast_radius.disarm();
            return Err(violation);
        }
        if change == WorldChange::Time {
            self.draining.check(world)?;
            self.served.check(world)?;
            self.liveness.check(world)?;
        }
        Ok(())
    }

    fn has_overdue_outage(&self) -> bool {
        self.served.is_overdue || self.liveness.is_overdue
    }

    fn on_disturbance(&mut self, world: &World) {
        self.blast_radius.on_disturbance(world);
        self.served.on_disturbance(world.now);
        self.liveness.on_disturbance(world.now);
    }

    fn on_heal(&mut self) -> bool {
        self.pauses.disarm();
        self.blast_radius.disarm()
    }

    fn on_agent_exit(&mut self, host: usize) {
        self.blast_radius.on_agent_exit(host);
    }

    fn on_decision(&mut self, host: usize, decision: &Decision, now: SimTime) {
        self.blast_radius.on_decision(host, decision, now);
        let violation = self.pauses.on_decision(host, decision, now);
        self.keep_first(violation);
    }

    fn on_activation(&mut self, world: &World, host: usize, service: &str) {
        self.keep_first(roles::check_activation(world, host, service).err());
        self.roles.is_due = true;
    }

    fn on_publish(&mut self, world: &World, host: usize, report: &Report) {
        self.keep_first(claims::check_published_report(world, host, report).err());
    }

    fn on_connections_cut(&mut self, host: usize, cut: &Mask, now: SimTime) {
        self.blast_radius.on_connections_cut(host, cut, now);
        self.on_connections_reset(host, cut, now);
    }

    fn on_connections_given_up(&mut self, host: usize, slices: &Mask, now: SimTime) {
        self.keep_first(lasting::check(host, slices, now));
    }

    fn on_connections_reset(&mut self, host: usize, reset: &Mask, now: SimTime) {
        self.keep_first(self.pauses.on_connections_lost(host, reset, now));
    }

    fn tolerated_overlaps(&self) -> ToleratedOverlaps {
        self.owners.tolerated_overlaps()
    }
}
