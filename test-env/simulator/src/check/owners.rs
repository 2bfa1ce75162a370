//! Checks that no flow ever has two owners, meaning that no two kernels accept the same slice at
//! the same time.
//!
//! There is one exception with `partition: serve`. Two hosts may both accept a slice while they are
//! partitioned, meaning that both are running and neither has heard from the other, directly or
//! through other hosts (see [`crate::knowledge::Knowledge`]). The exception ends once one of them
//! has heard from the other and its kernel has had time to react. The only other exception is a
//! host that wakes up with a stopped clock, for the rest of its lease.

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
    excuses: bool,
    /// Start of the current tolerated overlap between two hosts.
    overlap: Option<SimTime>,
    excused: ToleratedOverlaps,
}

impl OwnershipChecker {
    /// Creates the checker. `partitions` specifies whether the run may cut links.
    pub fn new(config: &Config, partitions: bool) -> Self {
        OwnershipChecker {
            excuses: partitions && config.partition == Partition::Serve,
            overlap: None,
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
        self.overlap.is_some()
    }

    /// Checks all hosts, because a change in one kernel can make another host serve a slice by
    /// relaying packets to it.
    pub(super) fn check(&mut self, world: &World) -> Result<(), Violation> {
        let all = world.hosts.len();
        let accepts: Vec<Mask> = world.served_slices();
        let mut overlap = false;
        for a in (0..all).filter(|&a| !accepts[a].is_empty()) {
            for b in (0..all).filter(|&b| b != a) {
                let both = accepts[a].and(&accepts[b]);
                if both.is_empty() {
                    continue;
                }
                overlap = true;
                let is_partitioned =
                    || both.iter().all(|slice| self.is_excused(world, slice, a, b));
                if has_outdated_lease(world, [a, b]) || self.excuses && is_partitioned() {
                    continue;
                }
                let slices: Vec<u32> = both.iter().collect();
                return Err(Violation {
                    at: world.now,
                    severity: Severity::Safety,
                    property: "never two owners",
                    text: format!(
                        "{} and {} both accept {slices:?}",
                        name(a.min(b)),
                        name(a.max(b))
                    ),
                });
            }
        }
        self.check_single(world, &accepts)?;
        match (overlap, self.overlap) {
            (true, None) => {
                self.overlap = Some(world.now);
                self.excused.times += 1;
            }
            (false, Some(since)) => {
                self.excused.lasted += world.now - since;
                self.overlap = None;
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks that only one host serves a service with `mode: single`, regardless of which slices
    /// it holds.
    fn check_single(&self, world: &World, serves: &[Mask]) -> Result<(), Violation> {
        for (i, service) in world.config.services.iter().enumerate() {
            if !matches!(service.mode, Mode::Single { .. }) {
                continue;
            }
            let of_service = i as u32 * world.config.slices..(i as u32 + 1) * world.config.slices;
            let one = |mask: &Mask| of_service.clone().find(|slice| mask.contains(*slice));
            let serving: Vec<(usize, u32)> = serves
                .iter()
                .enumerate()
                .filter_map(|(host, mask)| Some((host, one(mask)?)))
                .collect();
            for (j, &(a, of_a)) in serving.iter().enumerate() {
                for &(b, of_b) in &serving[j + 1..] {
                    if has_outdated_lease(world, [a, b])
                        || self.excuses
                            && are_partitioned(
                                world,
                                &world.responsible_hosts(of_a, a),
                                &world.responsible_hosts(of_b, b),
                            )
                    {
                        continue;
                    }
                    return Err(Violation {
                        at: world.now,
                        severity: Severity::Safety,
                        property: "one host serves a service of mode single",
                        text: format!("{} and {} both serve {}", name(a), name(b), service.name),
                    });
                }
            }
        }
        Ok(())
    }

    /// Returns whether the hosts responsible for `a` and `b` serving a slice were partitioned from
    /// each other. The responsible host is the serving host itself if it accepts the slice, and
    /// otherwise the host that relays it.
    fn is_excused(&self, world: &World, slice: u32, a: usize, b: usize) -> bool {
        let (for_a, for_b) = (
            world.responsible_hosts(slice, a),
            world.responsible_hosts(slice, b),
        );
        are_partitioned(world, &for_a, &for_b)
    }
}

/// Returns whether one of two hosts has woken up with a stopped clock, and the lease that it had
/// then has not ended yet.
fn has_outdated_lease(world: &World, hosts: [usize; 2]) -> bool {
    hosts
        .iter()
        .any(|host| world.now <= world.hosts[*host].outdated_lease_until)
}

/// Returns whether every host in `these` is partitioned from every host in `those`.
fn are_partitioned(world: &World, these: &[usize], those: &[usize]) -> bool {
    these.iter().all(|&x| {
        those
            .iter()
            .all(|&y| world.knowledge.is_tolerated(x, y, world.now))
    })
}
