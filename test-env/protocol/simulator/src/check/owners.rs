//! Checks that no flow ever has two owners, meaning that no two kernels accept the same slice at
//! the same time.
//!
//! There is one exception with `partition: serve`. Two hosts may both accept a slice while they are
//! partitioned, meaning that both are running and neither has heard from the other, directly or
//! through other hosts (see [`crate::knowledge::Knowledge`]). The exception ends once one of them
//! has heard from the other and its kernel has had time to react.
//!
//! The other exceptions last for the rest of a host's lease: it has woken up with a stopped clock,
//! or in relay mode its agent is dead and the other host has started with a config that omits it.

use onemac_core::node::Partition;
use onemac_core::service::Mode;

use crate::clock::SimTime;
use crate::config::Config;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Severity, ToleratedOverlaps, Violation, World};

/// Checker for slices that have two owners.
#[derive(Debug, Default)]
pub struct OwnershipChecker {
    tolerates_partitions: bool,
    /// Start of the current tolerated overlap between two hosts.
    overlap_since: Option<SimTime>,
    excused: ToleratedOverlaps,
}

impl OwnershipChecker {
    /// Creates the checker. `can_partition` specifies whether the run may cut links.
    pub fn new(config: &Config, can_partition: bool) -> Self {
        OwnershipChecker {
            tolerates_partitions: can_partition && config.partition == Partition::Serve,
            overlap_since: None,
            excused: ToleratedOverlaps::default(),
        }
    }

    /// Returns the overlaps that have been tolerated so far because of a partition.
    pub fn tolerated_overlaps(&self) -> ToleratedOverlaps {
        self.excused
    }

    /// Returns whether two hosts currently accept the same slice, which requires rechecking. An
    /// overlap can only start with a kernel change, but it can stop being tolerated at any time.
    pub(super) fn has_overlap(&self) -> bool {
        self.overlap_since.is_some()
    }

    /// Checks all hosts, because a change in one kernel can make another host serve a slice by
    /// relaying packets to it.
    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        let served = world.served_slices();
        let mut has_overlap = false;

        for (a, b) in pairs(served.len()) {
            let both = served[a].and(&served[b]);
            if both.is_empty() {
                continue;
            }

            has_overlap = true;
            if !both
                .iter()
                .all(|slice| self.is_tolerated(world, (a, slice), (b, slice)))
            {
                let text = format!("{} and {} both accept {both:?}", name(a), name(b));
                return Err(world.violation(Severity::Safety, "never two owners", text));
            }
        }

        for (index, service) in world.config.services.iter().enumerate() {
            // A service that becomes active/standby begins with its slices on several hosts.
            if matches!(service.mode, Mode::Single { .. }) && !world.config.is_changing(index) {
                self.check_single(world, index, &served)?;
            }
        }

        self.count_overlap(has_overlap, world.now);
        Ok(())
    }

    fn count_overlap(&mut self, has_overlap: bool, now: SimTime) {
        if has_overlap && self.overlap_since.is_none() {
            self.overlap_since = Some(now);
            self.excused.times += 1;
        } else if !has_overlap && let Some(since) = self.overlap_since.take() {
            self.excused.lasted += now - since;
        }
    }

    /// Checks that only one host serves a service with `mode: single`, regardless of which slices
    /// it holds.
    fn check_single(
        &self,
        world: &World,
        service: usize,
        served: &[Mask],
    ) -> Result<(), Violation> {
        let config = &world.config;
        let first_slices: Vec<Option<u32>> = served
            .iter()
            .map(|mask| config.slices_of(service).find(|it| mask.contains(*it)))
            .collect();

        for (a, b) in pairs(served.len()) {
            if let Some(slice_a) = first_slices[a]
                && let Some(slice_b) = first_slices[b]
                && !self.is_tolerated(world, (a, slice_a), (b, slice_b))
            {
                let service = &config.services[service].name;
                let text = format!("{} and {} both serve {service}", name(a), name(b));
                let property = "one host serves a service of mode single";
                return Err(world.violation(Severity::Safety, property, text));
            }
        }
        Ok(())
    }

    /// Returns whether an exception lets two hosts serve conflicting slices. For a relayed slice,
    /// it is the relaying host that must be partitioned.
    fn is_tolerated(
        &self,
        world: &World,
        (a, slice_a): (usize, u32),
        (b, slice_b): (usize, u32),
    ) -> bool {
        if has_outdated_lease(world, [a, b]) || has_undetectable_lease(world, [a, b]) {
            return true;
        }

        let side_a = world.responsible_hosts(slice_a, a);
        let side_b = world.responsible_hosts(slice_b, b);
        self.tolerates_partitions && are_partitioned(world, &side_a, &side_b)
    }
}

/// Returns whether one of two hosts has woken up with a stopped clock, and the lease that it had
/// then has not ended yet.
pub(super) fn has_outdated_lease(world: &World, hosts: [usize; 2]) -> bool {
    hosts
        .iter()
        .any(|host| world.now <= world.hosts[*host].outdated_lease_until)
}

/// Returns whether one of two hosts has started without noticing the other's lease. With flooding, the
/// other's kernel would have answered its probes for the VIP, but in relay mode only an agent does.
pub(super) fn has_undetectable_lease(world: &World, [a, b]: [usize; 2]) -> bool {
    let has_overlooked = |host: usize, peer: usize| {
        world.hosts[host].omitted_at_start.contains(&peer) && world.hosts[peer].node.is_none()
    };
    world.config.relay.is_some() && (has_overlooked(a, b) || has_overlooked(b, a))
}

/// Returns whether every host in `these` is partitioned from every host in `those`.
fn are_partitioned(world: &World, these: &[usize], those: &[usize]) -> bool {
    these.iter().all(|&x| {
        those
            .iter()
            .all(|&y| world.knowledge.is_tolerated(x, y, world.now))
    })
}

/// Returns every pair of hosts once.
pub(super) fn pairs(hosts: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..hosts).flat_map(move |a| (a + 1..hosts).map(move |b| (a, b)))
}
