//! Checks that handovers finish. A slice can have the right owner and still turn clients away,
//! because that owner waits for a previous one.

use std::collections::BTreeMap;

use onemac_core::report::Claims;
use onemac_decisions::core_config::connection_tracking;

use super::liveness::is_healthy;
use crate::clock::SimTime;
use crate::config::on_slowest_clock;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Host, Severity, Violation, World};

/// Checks that an agent is draining every slice that its kernel keeps open only for established
/// connections. Otherwise it never lists those connections, and never closes the slice.
#[derive(Debug, Default)]
pub(super) struct Draining {
    /// Since when each host has had slices that its agent is not draining.
    overlooked_since: BTreeMap<usize, SimTime>,
}

impl Draining {
    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        for (host, machine) in world.hosts.iter().enumerate() {
            let overlooked = overlooked_slices(world, machine);
            if overlooked.is_empty()
                || !is_healthy(world, machine)
                || machine.kernel.has_pending_changes()
            {
                self.overlooked_since.remove(&host);
                continue;
            }

            let since = *self.overlooked_since.entry(host).or_insert(world.now);
            if world.now - since > on_slowest_clock(world.config.timing.lease) {
                let text = format!("{} is not draining {overlooked:?}", name(host));
                return Err(world.violation(Severity::PermanentOutage, "handovers finish", text));
            }
        }
        Ok(())
    }
}

fn overlooked_slices(world: &World, host: &Host) -> Mask {
    let installed = &host.kernel.installed;
    let moved = installed.connections.minus(&installed.incoming);
    let agent = match &host.node {
        Some(agent) if !moved.is_empty() => agent,
        _ => return Mask::default(),
    };

    let mut draining = Claims::new();
    for (service, slices) in agent.moving_slices() {
        draining.insert(service.clone(), slices.keys().copied().collect());
    }
    moved.minus(&world.config.mask(&draining))
}

/// Checks that a cluster that has recovered accepts new sessions in every slice. With
/// `track: sessions`, an owner does so only once the other hosts have listed theirs.
pub fn check_new_sessions(world: &World) -> Result<(), Violation> {
    for (host, machine) in world.hosts.iter().enumerate() {
        let Some(agent) = &machine.node else { continue };
        let sessions = connection_tracking(agent.configs().active()).sessions;
        let session_slices = world.config.slices_where(|it| sessions.contains(it));

        let blocked = machine.kernel.installed.silent.and(&session_slices);
        if !blocked.is_empty() {
            let text = format!("{} drops them in {blocked:?}", name(host));
            return Err(world.violation(Severity::TimeBound, "new sessions are accepted", text));
        }
    }
    Ok(())
}
