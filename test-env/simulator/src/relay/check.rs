//! The invariants of relay mode. They compare it with a network that floods, given the same slice
//! states.

use super::trace::{Trace, trace};
use crate::clock::{MS, SimTime};
use crate::mask::Mask;
use crate::world::{Severity, VIPS, Violation, World};

/// How much longer a failover may take than on a network that floods.
const FAILOVER_MARGIN: SimTime = 100 * MS;

#[derive(Debug, Default)]
pub(super) struct RelayChecker {
    /// Whether only planned operations are under way, which must lose nothing.
    pub is_planned: bool,
    /// Time until which an outage is excused, because the router ignores announcements.
    pub excused_until: SimTime,
    /// The only host that may answer for each VIP, if the receivers must not change.
    pub receivers: Option<[Vec<usize>; 2]>,
    /// Whether every client was served at the last check.
    pub serves_all: bool,
    /// Time since which a network that floods would have served every client.
    flooding_serves_since: Option<SimTime>,
}

impl RelayChecker {
    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        let fail = |severity, property, text| {
            Err(Violation {
                at: world.now,
                severity,
                property,
                text,
            })
        };
        let all = world.config.slices * world.config.services.len() as u32;
        let flooded = world
            .served_slices()
            .iter()
            .fold(Mask::default(), |all, one| all.or(one));
        self.flooding_serves_since =
            (flooded.len() == all).then(|| self.flooding_serves_since.unwrap_or(world.now));
        let is_overdue = world.now > self.excused_until
            && self
                .flooding_serves_since
                .is_some_and(|since| world.now > since + FAILOVER_MARGIN);
        self.serves_all = true;
        for (vip, address) in VIPS.iter().enumerate() {
            for host in world.answering_hosts(vip) {
                let (h, text) = (
                    &world.hosts[host],
                    format!("ns{host} answers for {address}"),
                );
                let is_requested = h.kernel.has_pending_renewal();
                if !h.kernel.is_lease_valid(h.clock.read(world.now)) && !is_requested {
                    return fail(Severity::Safety, "no answer without a lease", text);
                }
                if self
                    .receivers
                    .as_ref()
                    .is_some_and(|receivers| !receivers[vip].contains(&host))
                {
                    return fail(Severity::Disruption, "a restart moves no VIP", text);
                }
            }
            let cached = world.neighbours.entries[vip].map(|(host, _)| host);
            for slice in 0..all {
                let Trace { accepted_by, loops } = cached
                    .map(|host| trace(world, host, slice))
                    .unwrap_or_default();
                let text = || {
                    format!(
                        "slice {slice} of {address}, sent to {cached:?}, is accepted by \
                         {accepted_by:?}"
                    )
                };
                let is_lost = accepted_by.is_empty();
                self.serves_all &= !is_lost;
                if loops {
                    return fail(Severity::Safety, "no loop", text());
                } else if accepted_by.len() > 1 {
                    return fail(Severity::Safety, "no duplicate", text());
                } else if is_lost && self.is_planned && flooded.contains(slice) {
                    return fail(
                        Severity::Disruption,
                        "planned operations lose nothing",
                        text(),
                    );
                } else if is_lost && is_overdue {
                    return fail(Severity::TimeBound, "served after a failover", text());
                }
            }
        }
        Ok(())
    }
}
