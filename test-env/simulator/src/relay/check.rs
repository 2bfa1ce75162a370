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
        let served_with_flooding = world.slices_served_by(|_| true);
        if served_with_flooding.len() == world.config.total_slices() {
            self.flooding_serves_since.get_or_insert(world.now);
        } else {
            self.flooding_serves_since = None;
        }

        self.serves_all = true;
        for vip in 0..VIPS.len() {
            self.check_arp_replies(world, vip)?;
            for slice in 0..world.config.total_slices() {
                self.check_packet(world, vip, slice, &served_with_flooding)?;
            }
        }
        Ok(())
    }

    fn check_arp_replies(&self, world: &World, vip: usize) -> Result<(), Violation> {
        for host in world.answering_hosts(vip) {
            let machine = &world.hosts[host];
            let text = format!("ns{host} answers for {}", VIPS[vip]);

            if !machine.has_lease(world.now) && !machine.kernel.has_pending_renewal() {
                return Err(world.violation(Severity::Safety, "no answer without a lease", text));
            }
            if let Some(receivers) = &self.receivers
                && !receivers[vip].contains(&host)
            {
                return Err(world.violation(Severity::Disruption, "a restart moves no VIP", text));
            }
        }
        Ok(())
    }

    /// Checks what becomes of a SYN that the router sends now.
    fn check_packet(
        &mut self,
        world: &World,
        vip: usize,
        slice: u32,
        served_with_flooding: &Mask,
    ) -> Result<(), Violation> {
        let receiver = world.neighbours.entries[vip].map(|(host, _)| host);
        let Trace { accepted_by, loops } = receiver
            .map(|host| trace(world, host, slice))
            .unwrap_or_default();
        let is_lost = accepted_by.is_empty();
        self.serves_all &= !is_lost;

        let (severity, property) = if loops {
            (Severity::Safety, "no loop")
        } else if accepted_by.len() > 1 {
            (Severity::Safety, "no duplicate")
        } else if is_lost && self.is_planned && served_with_flooding.contains(slice) {
            (Severity::Disruption, "planned operations lose nothing")
        } else if is_lost && self.is_failover_overdue(world.now) {
            (Severity::TimeBound, "served after a failover")
        } else {
            return Ok(());
        };

        let vip = VIPS[vip];
        let text =
            format!("slice {slice} of {vip}, sent to {receiver:?}, is accepted by {accepted_by:?}");
        Err(world.violation(severity, property, text))
    }

    fn is_failover_overdue(&self, now: SimTime) -> bool {
        let since = self.flooding_serves_since;
        now > self.excused_until && since.is_some_and(|since| now > since + FAILOVER_MARGIN)
    }
}
