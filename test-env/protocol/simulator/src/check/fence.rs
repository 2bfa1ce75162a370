//! Checks that a kernel fences itself, accepting no traffic later than one lease after its agent's
//! last heartbeat.

use crate::name::name;
use crate::world::{Severity, Violation, World};

pub(super) fn check(world: &World, host: usize) -> Result<(), Violation> {
    let machine = &world.hosts[host];
    let bound = machine.last_sent + world.config.timing.lease;
    let kernel = &machine.kernel;
    let accepts_nothing = kernel.installed.accepted.is_empty() && kernel.early_takeovers.is_empty();
    if accepts_nothing || kernel.lease_until <= bound {
        return Ok(());
    }

    let excess_ms = kernel.lease_until.since(bound).as_millis();
    Err(Violation {
        at: world.now,
        severity: Severity::Safety,
        property: "nothing is accepted one lease after the last heartbeat",
        text: format!("the lease of {} ends {excess_ms} ms after that", name(host)),
    })
}
