//! Checks that a host's reported claims cover the slices that its kernel may accept.

use onemac_core::report::{HostState, Report};

use crate::mask::Mask;
use crate::name::name;
use crate::world::{Severity, Violation, World};

/// Checks that the core's claims cover the slices that the kernel accepts, once the agent knows the
/// kernel's state.
pub(super) fn check(world: &World, host: usize) -> Result<(), Violation> {
    let machine = &world.hosts[host];
    let Some(node) = &machine.node else {
        return Ok(());
    };
    let accepted = slices_to_claim(world, host);
    if accepted.is_empty() || !machine.knows_kernel_state {
        return Ok(());
    }

    let unclaimed = accepted.minus(&world.config.mask(&node.own_claims()));
    ensure_none(world, host, "accepts, unknown to its agent,", &unclaimed)
}

/// Checks the same for a report at the moment it is published. A host that has left must not accept
/// anything.
pub(super) fn check_published_report(
    world: &World,
    host: usize,
    report: &Report,
) -> Result<(), Violation> {
    let claimed = match report.state {
        HostState::Left => Mask::default(),
        _ => world.config.mask(&report.claims),
    };

    let unclaimed = slices_to_claim(world, host).minus(&claimed);
    ensure_none(world, host, "does not say that it accepts", &unclaimed)
}

fn ensure_none(
    world: &World,
    host: usize,
    problem: &str,
    unclaimed: &Mask,
) -> Result<(), Violation> {
    if unclaimed.is_empty() {
        return Ok(());
    }

    let text = format!("{} {problem} {unclaimed:?}", name(host));
    Err(world.violation(
        Severity::Safety,
        "a host claims what its kernel accepts",
        text,
    ))
}

/// A host stops claiming the slices of a service that gains traffic as soon as it switches its
/// config. Until its kernel has followed, it keeps its peers out by withholding its vote instead.
fn slices_to_claim(world: &World, host: usize) -> Mask {
    let kernel = &world.hosts[host].kernel;
    let closing = kernel.slices_awaiting_config(&world.config);
    world.accepted_slices(host).minus(&closing)
}
