//! Checks that a kernel fences itself, accepting no traffic later than one lease after its agent's
//! last heartbeat.

use crate::name::name;
use crate::world::{Severity, Violation, World};

pub(super) fn check(world: &World, i: usize) -> Result<(), Violation> {
    let host = &world.hosts[i];
    let bound = host.last_sent + world.config.timing.lease;
    if host.kernel.holds.accepted.is_empty() || host.kernel.lease_until <= bound {
        return Ok(());
    }
    let over = host.kernel.lease_until.since(bound).as_millis();
    Err(Violation {
        at: world.now,
        severity: Severity::Safety,
        property: "a lease after the last heartbeat the kernel is silent",
        text: format!("the lease of {} ends {over} ms after that", name(i)),
    })
}
