//! Invariant checkers that together observe a simulated world. Each file contains one checker.

mod claims;
mod fence;
pub mod liveness;
mod majority;
mod owners;
mod resets;
mod served;
mod share;

use onemac_core::node::Event as Decision;
use onemac_core::report::Report;

use self::owners::Owners;
use crate::clock::At;
use crate::config::Config;
use crate::fault::Planned;
use crate::mask::Mask;
use crate::world::{Excused, Moved, Observer, Violation, World};

/// The checkers for the first phase of a run.
#[derive(Debug, Default)]
pub struct Checks {
    owners: Owners,
    majority: majority::Majority,
    share: share::Share,
    served: served::Served,
    liveness: liveness::Liveness,
    found: Option<Violation>,
}

impl Checks {
    /// Creates the checkers for a run with this plan.
    pub fn new(config: &Config, plan: &[Planned]) -> Self {
        Checks {
            owners: Owners::new(config, plan.iter().any(|p| p.fault.can_part())),
            majority: majority::Majority::new(config),
            share: share::Share::new(config, plan),
            ..Checks::default()
        }
    }
}

impl Observer for Checks {
    fn is_due(&self) -> bool {
        self.found.is_some() || self.owners.excuses_now()
    }

    fn check(&mut self, world: &World, moved: Moved) -> Result<(), Violation> {
        if let Some(found) = self.found.take() {
            return Err(found);
        }
        self.owners.check(world)?;
        if moved != Moved::Nothing {
            resets::check(world)?;
        }
        self.share.check(world, moved)?;
        let hosts = match moved {
            Moved::Nothing => return Ok(()),
            Moved::Kernel(host) => host..host + 1,
            Moved::Time => {
                self.served.check(world)?;
                self.liveness.check(world)?;
                0..world.hosts.len()
            }
        };
        for host in hosts {
            fence::check(world, host)?;
            claims::check(world, host)?;
            self.majority.check(world, host)?;
        }
        Ok(())
    }

    fn stirs(&mut self, world: &World) {
        self.share.stirs(world);
        self.served.stirs(world.now);
        self.liveness.stirs(world.now);
    }

    fn heals(&mut self) -> bool {
        self.share.disarm()
    }

    fn ends(&mut self, host: usize) {
        self.share.ends(host);
    }

    fn decided(&mut self, host: usize, decision: &Decision, now: At) {
        self.share.decided(host, decision, now);
    }

    fn published(&mut self, world: &World, host: usize, report: &Report) {
        self.found = self.found.take().or(claims::published(world, host, report));
    }

    fn closed(&mut self, host: usize, cut: &Mask, now: At) {
        self.share.closed(host, cut, now);
    }

    fn excused(&self) -> Excused {
        self.owners.excused()
    }
}
