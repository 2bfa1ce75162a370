//! Checks the early takeover of DNS queries. It is outside the claims, so "never two owners" neither
//! counts it nor makes an exception for it.
//!
//! - A host answers early only while it has a lease. The kernel tests the lease too, but what an
//!   agent fails to withdraw would take effect again with its next lease.
//! - In an agreed view, at most one host answers a slice early. In relay mode, each receiver answers
//!   the queries of its own VIPs, which no other host sees.
//! - No host answers early unless there has been a fault or a restart.
//! - Every early takeover ends after the last fault.

use onemac_core::view::ViewId;
use onemac_decisions::early_takeover::HOLD;

use super::owners::pairs;
use crate::clock::{SimTime, nanos};
use crate::config::{Config, on_slowest_clock};
use crate::files::HEALTH_CHECK_INTERVAL;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Host, Severity, Violation, World};

pub(super) fn check(world: &World) -> Result<(), Violation> {
    if !world.config.local.has_nameservers {
        return Ok(());
    }

    let hosts = world.hosts.iter();
    let early: Vec<Mask> = hosts.map(|host| early_slices(world, host)).collect();
    for (host, slices) in early.iter().enumerate() {
        if !slices.is_empty() {
            check_host(world, host, slices)?;
        }
    }

    if world.config.relay.is_none() {
        check_overlap(world, &early)?;
    }
    Ok(())
}

/// Returns the slices that a running agent has last told its kernel to answer early.
fn early_slices(world: &World, host: &Host) -> Mask {
    if !host.is_running(world.now) {
        return Mask::default();
    }

    let takeovers = host.early_takeovers.iter();
    let by_service = takeovers.map(|(service, it)| (service.clone(), it.slices.clone()));
    world.config.mask(&by_service.collect())
}

fn check_host(world: &World, host: usize, slices: &Mask) -> Result<(), Violation> {
    let (severity, property) = if has_lost_lease(world, &world.hosts[host]) {
        (Severity::Safety, "no early answer without a lease")
    } else if !world.has_cause_for_doubt {
        (Severity::Disruption, "no early answer without a fault")
    } else {
        return Ok(());
    };

    let text = format!("{} answers {slices:?} early", name(host));
    Err(world.violation(severity, property, text))
}

/// Returns whether a host's lease has ended, and its agent has had a timer since then.
fn has_lost_lease(world: &World, host: &Host) -> bool {
    let noticed_by = host.kernel.lease_until + world.config.timing.heartbeat;
    host.clock.read(world.now) > noticed_by && !host.kernel.has_pending_renewal()
}

fn check_overlap(world: &World, early: &[Mask]) -> Result<(), Violation> {
    for (a, b) in pairs(early.len()) {
        let both = early[a].and(&early[b]);
        if both.is_empty() {
            continue;
        }

        let [view_a, view_b] = [a, b].map(|host| agreed_view(&world.hosts[host]));
        if view_a.is_some() && view_a == view_b {
            let text = format!("{} and {} both answer {both:?} early", name(a), name(b));
            return Err(world.violation(Severity::Safety, "one early answer for a slice", text));
        }
    }
    Ok(())
}

fn agreed_view(host: &Host) -> Option<ViewId> {
    let agent = host.node.as_ref().filter(|agent| agent.agreed())?;
    Some(agent.view()?.id)
}

/// Returns how long an early takeover may last once the cluster has converged.
///
/// A passed check ends the report of a closed port, and the hold begins with the next
/// acknowledgement. That takes a heartbeat in each direction, and the timer and the kernel another.
pub fn end_bound(config: &Config) -> SimTime {
    nanos(HEALTH_CHECK_INTERVAL) + on_slowest_clock(HOLD + config.timing.heartbeat * 3)
}

/// Describes the first running host whose kernel still treats queries specially.
pub fn describe_remainder(world: &World) -> Option<String> {
    let mut hosts = world.hosts.iter();
    let host = hosts.position(|it| it.node.is_some() && !it.kernel.early_takeovers.is_empty())?;

    let takeovers = &world.hosts[host].kernel.early_takeovers;
    Some(format!("{} still has {takeovers:?}", name(host)))
}
