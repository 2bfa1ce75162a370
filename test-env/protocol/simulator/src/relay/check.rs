//! The stricter invariants of the series of single events. They compare relay mode with a network
//! that floods, given the same slice states. [`crate::check::relay`] has those of every run.

use std::net::IpAddr;

use super::VIPS;
use super::trace::{describe, trace};
use crate::clock::{MS, SimTime};
use crate::mask::Mask;
use crate::world::{Severity, Violation, World};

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
        for (place, vip) in VIPS.into_iter().enumerate() {
            self.check_arp_replies(world, place)?;
            for slice in 0..world.config.total_slices() {
                self.check_packet(world, vip, slice, &served_with_flooding)?;
            }
        }
        Ok(())
    }

    fn check_arp_replies(&self, world: &World, place: usize) -> Result<(), Violation> {
        for host in world.answering_hosts(VIPS[place]) {
            let machine = &world.hosts[host];
            let text = format!("ns{host} answers for {}", VIPS[place]);

            if !machine.has_lease(world.now) && !machine.kernel.has_pending_renewal() {
                return Err(world.violation(Severity::Safety, "no answer without a lease", text));
            }
            if let Some(receivers) = &self.receivers
                && !receivers[place].contains(&host)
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
        vip: IpAddr,
        slice: u32,
        served_with_flooding: &Mask,
    ) -> Result<(), Violation> {
        let trace = trace(world, vip, slice);
        let is_lost = trace.acceptances == 0;
        self.serves_all &= !is_lost;

        let is_loss_planned = self.is_planned && served_with_flooding.contains(slice);
        let (severity, property) = if trace.acceptances > 1 {
            (Severity::Safety, "no duplicate")
        } else if is_lost && is_loss_planned {
            (Severity::Disruption, "planned operations lose nothing")
        } else if is_lost && self.is_failover_overdue(world.now) {
            (Severity::TimeBound, "served after a failover")
        } else {
            return Ok(());
        };

        let text = describe(world, vip, slice);
        Err(world.violation(severity, property, text))
    }

    fn is_failover_overdue(&self, now: SimTime) -> bool {
        let since = self.flooding_serves_since;
        now > self.excused_until && since.is_some_and(|since| now > since + FAILOVER_MARGIN)
    }
}
