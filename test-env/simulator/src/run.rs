//! A single simulation run, consisting of a fault phase and a recovery phase.

use onemac_core::node::{ASK_PAUSE_MAX, Partition};

use crate::check::{Checks, liveness};
use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, RunKind};
use crate::convergence::{describe_divergence, is_converged};
use crate::fault::PlannedFault;
use crate::mask::Mask;
use crate::name::name;
use crate::rng::SimRng;
use crate::world::{Counts, ToleratedOverlaps, Violation, World, max_hold_down};

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Event counters.
    pub counts: Counts,
    /// Split brain that was tolerated because of a partition.
    pub excused: ToleratedOverlaps,
    /// Time from the end of all faults until every slice had its owner.
    pub healed: Option<SimTime>,
    /// Simulated duration.
    pub lasted: SimTime,
    /// The invariant violation, if there was one.
    pub violation: Option<Violation>,
    /// Lines of the trace, if it was requested.
    pub trace: Vec<String>,
}

/// Returns the time after recovery within which clients must receive resets for connections that died with a host.
///
/// This applies from the successor's point of view, even if other hosts have connections in the slice. The successor
/// repeats its request after at most [`ASK_PAUSE_MAX`], datagrams are no longer being lost, and its kernel then has to
/// apply the change.
pub fn reset_bound(config: &Config) -> SimTime {
    nanos(ASK_PAUSE_MAX + config.timing.heartbeat * 4)
}

/// Returns the period after recovery during which no slice may move.
fn stability_period(config: &Config) -> SimTime {
    nanos(config.timing.expiry() * 2).max(reset_bound(config) + nanos(config.timing.heartbeat))
}

/// Runs a plan.
pub fn run(config: &Config, plan: &[PlannedFault], tell: bool) -> Outcome {
    let mut world = World::new(config.clone(), plan, Checks::new(config, plan));
    world.trace = tell.then(Vec::new);
    let mut healed = None;
    let violation = phases(&mut world, plan.last().map_or(0, |last| last.at), &mut healed).err();
    Outcome {
        counts: world.counts.clone(),
        excused: world.tolerated_overlaps(),
        healed,
        lasted: world.now,
        violation,
        trace: world.trace.take().unwrap_or_default(),
    }
}

fn phases(world: &mut World, last_fault: SimTime, healed: &mut Option<SimTime>) -> Result<(), Violation> {
    let config = world.config.clone();
    // At least one host must serve in whatever state an admin leaves the cluster. A command for another host may take
    // up to three seconds to arrive.
    let left_alone =
        if config.kind == RunKind::Admin { (config.recovery_bound() * 5 / 4).max(3300 * MS) } else { 0 };
    world.run(config.fault_phase_ms * MS + left_alone, |_| false)?;
    if config.kind == RunKind::Persistent {
        world.run(last_fault.max(world.now) + liveness::bound(world) * 5 / 4, |_| false)?;
    }

    let start = world.now;
    world.settle_config();
    let returns = returning_hosts(world, &mut SimRng::new(config.seed, 4));
    world.heal(|host| returns.contains(&host));
    // A host that received no VIP traffic or had a fault is held down for longer each time, and some faults only become
    // apparent after they have healed.
    let is_held = |w: &World| (0..w.hosts.len()).any(|host| w.is_held_down(host));
    let held_until = start + max_hold_down();
    let mut start = start;
    loop {
        if is_held(world) && world.now < held_until {
            world.run(held_until, |w| !is_held(w))?;
            start = world.now;
        }
        if !world.run(start + config.recovery_bound(), is_converged)? {
            if is_held(world) && world.now < held_until {
                continue;
            }
            let text = describe_divergence(world);
            return Err(Violation { at: world.now, property: "healed in time", text });
        }
        let whole_since = world.now;
        // A datagram sent before the faults healed may disturb the cluster once more, but not for longer than the
        // bound.
        let patience = reset_bound(&config);
        let unanswered =
            |w: &World| w.now >= whole_since + patience && !w.missing_resets(patience).is_empty();
        if !world.run(world.now + stability_period(&config), |w| !is_converged(w) || unanswered(w))? {
            *healed = Some(whole_since - start);
            return Ok(());
        }
        if is_converged(world) {
            let text = describe_missing_resets(world, patience);
            return Err(Violation { at: world.now, property: "clients of the dead are told", text });
        }
    }
}

/// Chooses which hosts come back. In most runs all of them do. In the others, only as many return as the survivors need
/// in order to serve.
fn returning_hosts(world: &World, rng: &mut SimRng) -> Vec<usize> {
    let all = world.config.hosts;
    if rng.chance(700) {
        return (0..all).collect();
    }
    let mut runs: Vec<bool> = world.hosts.iter().map(|h| h.node.is_some() && !h.is_leaving()).collect();
    let mut returns = Vec::new();
    for host in 0..all {
        let weight: u32 =
            (0..all).filter(|&h| runs[h]).map(|h| u32::from(world.cluster.hosts[&name(h)])).sum();
        let count = runs.iter().filter(|&&r| r).count();
        let enough = world.config.partition == Partition::Serve || count * 2 > all;
        if (weight == 0 || !enough) && !runs[host] {
            runs[host] = true;
            returns.push(host);
        }
    }
    returns
}

fn describe_missing_resets(world: &World, patience: SimTime) -> String {
    let line = |(host, slices): (usize, Mask)| {
        format!("{} is silent about {:?}", name(host), slices.iter().collect::<Vec<_>>())
    };
    world.missing_resets(patience).into_iter().map(line).collect::<Vec<_>>().join("; ")
}
