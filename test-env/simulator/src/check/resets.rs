//! Checks that no live connection is reset. A host may only reset unknown connections if it is
//! certain that no other host has them.
//!
//! A successor treats every connection that is not in its kernel's lists as unknown, including one
//! that was opened after the list was created.
//!
//! A connection dies when its host's lease expires, and another host may then respond to its
//! packets. Resets are also tolerated when a host cannot know about the connection:
//! - The two hosts are partitioned (see [`crate::knowledge::Knowledge`]).
//! - The kernel still applies a decision from the time of the partition, because later ones have
//!   not reached it yet.
//! - The connection is on a host whose agent is dead and that is missing from the resetting host's
//!   config file.
//! - One of the two hosts has woken up with a stopped clock, and the lease that it had then has not
//!   ended yet.

use onemac_decisions::agent::Agent;

use crate::name::name;
use crate::world::{Severity, Violation, World};

pub(super) fn check(world: &World) -> Result<(), Violation> {
    for (i, host) in world.hosts.iter().enumerate() {
        let alive = host.kernel.alive.and(&host.kernel.holds.connections);
        if alive.is_empty() || !host.kernel.is_lease_valid(host.clock.read(world.now)) {
            continue;
        }
        for (o, other) in world.hosts.iter().enumerate().filter(|&(o, _)| o != i) {
            let both = other.kernel.holds.resets_of(&alive, i, &host.kernel);
            let knew_nothing = || {
                other.kernel.has_pending_changes()
                    && world.knowledge.could_not_know(o, i, other.kernel.decided)
            };
            let names_it = |agent: &Agent| agent.configs.active().host(&name(i)).is_some();
            let is_unheard_of =
                || host.node.is_none() && other.node.as_ref().is_some_and(|a| !names_it(a));
            if both.is_empty()
                || world.now <= other.outdated_lease_until.max(host.outdated_lease_until)
                || is_unheard_of()
                || knew_nothing()
                || !other.kernel.is_lease_valid(other.clock.read(world.now))
                || world.knowledge.could_not_know(o, i, world.now)
            {
                continue;
            }
            let slices: Vec<u32> = both.iter().collect();
            return Err(Violation {
                at: world.now,
                severity: Severity::Safety,
                property: "no living connection is reset",
                text: format!("{} resets what lives on {}: {slices:?}", name(o), name(i)),
            });
        }
    }
    Ok(())
}
