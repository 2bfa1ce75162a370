//! Checks that a host's reported claims cover the slices that its kernel may accept.

use onemac_core::report::{HostState, Report};

use crate::clock::SimTime;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Severity, Violation, World};

/// Checks that the core's claims cover the slices that the kernel accepts, once the agent knows the
/// kernel's state.
pub(super) fn check(world: &World, i: usize) -> Result<(), Violation> {
    let host = &world.hosts[i];
    let Some(node) = host.node.as_ref().filter(|_| host.emptied) else {
        return Ok(());
    };
    let accepts = world.accepted_slices(i);
    if accepts.is_empty() {
        return Ok(());
    }
    let claims = Mask::from_claims(
        &node.own_claims(),
        &world.config.services,
        world.config.slices,
    );
    let unknown = accepts.minus(&claims);
    match unknown.is_empty() {
        true => Ok(()),
        false => Err(violation(
            world.now,
            i,
            "accepts, unknown to its agent,",
            &unknown,
        )),
    }
}

/// Checks the same for a report at the moment it is published. A host that has left must not accept
/// anything.
pub(super) fn check_published_report(
    world: &World,
    number: usize,
    report: &Report,
) -> Option<Violation> {
    let accepts = world.accepted_slices(number);
    if accepts.is_empty() {
        return None;
    }
    let said = match report.state {
        HostState::Left => Mask::default(),
        _ => Mask::from_claims(&report.claims, &world.config.services, world.config.slices),
    };
    let unsaid = accepts.minus(&said);
    (!unsaid.is_empty())
        .then(|| violation(world.now, number, "does not say that it accepts", &unsaid))
}

fn violation(at: SimTime, host: usize, what: &str, slices: &Mask) -> Violation {
    let slices: Vec<u32> = slices.iter().collect();
    Violation {
        at,
        severity: Severity::Safety,
        property: "words cover deeds",
        text: format!("{} {what} {slices:?}", name(host)),
    }
}
