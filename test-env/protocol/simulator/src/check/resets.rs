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

use super::owners::has_outdated_lease;
use crate::name::name;
use crate::world::{Severity, Violation, World};

pub(super) fn check(world: &World) -> Result<(), Violation> {
    for (holder, machine) in world.hosts.iter().enumerate() {
        let kernel = &machine.kernel;
        let alive = kernel.alive.and(&kernel.installed.connections);
        if alive.is_empty() || !machine.has_lease(world.now) {
            continue;
        }

        for (owner, peer) in world.other_hosts(holder) {
            let reset = peer.kernel.installed.resets_of(&alive, holder, kernel);
            if !reset.is_empty() && peer.has_lease(world.now) && !is_tolerated(world, owner, holder)
            {
                let text = format!(
                    "{} resets connections of {}: {reset:?}",
                    name(owner),
                    name(holder)
                );
                return Err(world.violation(Severity::Safety, "no live connection is reset", text));
            }
        }
    }
    Ok(())
}

/// Returns whether a slice's owner cannot know about the connections on `holder`.
fn is_tolerated(world: &World, owner: usize, holder: usize) -> bool {
    let kernel = &world.hosts[owner].kernel;
    let is_partitioned = world.knowledge.could_not_know(owner, holder, world.now);
    let has_old_decision = kernel.has_pending_changes()
        && world
            .knowledge
            .could_not_know(owner, holder, kernel.decided_at);

    let agent = world.hosts[owner].node.as_ref();
    let is_unlisted = agent.is_some_and(|it| it.configs().active().host(&name(holder)).is_none());
    let is_unknown = is_unlisted && world.hosts[holder].node.is_none();

    is_partitioned || has_old_decision || is_unknown || has_outdated_lease(world, [owner, holder])
}
