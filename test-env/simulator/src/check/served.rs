//! Checks that at least one host is serving regardless of what an admin does, and that a cluster
//! never starts serving while a foreign host owns the VIP.

use onemac_core::report::HostState;

use crate::clock::{MS, SimTime};
use crate::config::RunKind;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Host, Severity, Violation, World};

#[derive(Debug, Default)]
pub(super) struct Served {
    /// Time of the last action, or the last time at which all slices were served or no host was
    /// able to serve.
    since: SimTime,
    /// Whether the VIP has been free of foreign owners at any point.
    was_free: bool,
    /// Whether the current outage has exceeded the bound.
    pub is_overdue: bool,
}

impl Served {
    pub(super) fn on_disturbance(&mut self, now: SimTime) {
        self.since = now;
    }

    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        self.was_free |= world.foreign_owners == 0;
        if self.was_free && world.config.kind != RunKind::Admin {
            return Ok(());
        }
        let served = world
            .served_slices()
            .iter()
            .fold(Mask::default(), |all, one| all.or(one));
        if !self.was_free && !served.is_empty() {
            let text =
                "the cluster has begun to serve while another machine has its address".into();
            return Err(Violation {
                at: world.now,
                severity: Severity::Safety,
                property: "never two owners",
                text,
            });
        }
        let all = world.config.slices * world.config.services.len() as u32;
        let stays = |host: &Host| {
            host.node
                .as_ref()
                .is_some_and(|agent| agent.state() != HostState::Leaving)
        };
        match world
            .hosts
            .iter()
            .position(stays)
            .filter(|_| served.len() < all && self.was_free)
        {
            Some(host)
                if !self.is_overdue && world.now - self.since > world.config.recovery_bound() =>
            {
                self.is_overdue = true;
                let (unserved, ms) = (all - served.len(), (world.now - self.since) / MS);
                let text = format!(
                    "{unserved} slices are unserved for {ms} ms, though {} runs",
                    name(host)
                );
                return Err(Violation {
                    at: world.now,
                    severity: Severity::TimeBound,
                    property: "somebody serves",
                    text,
                });
            }
            Some(_) => {}
            None => (self.since, self.is_overdue) = (world.now, false),
        }
        Ok(())
    }
}
