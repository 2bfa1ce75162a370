//! One run: faults, then healing.

use onemac_core::node::{ASK_PAUSE_MAX, Partition};

use crate::check::{Checks, liveness};
use crate::clock::{At, MS, nanos};
use crate::config::{Config, Kind};
use crate::dice::Dice;
use crate::fault::Planned;
use crate::mask::Mask;
use crate::name::name;
use crate::whole::{is_whole, what_is_not_whole};
use crate::world::{Counts, Excused, Violation, World, held_out_max};

/// Result of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// Counts of events.
    pub counts: Counts,
    /// Double ownership that a partition excused.
    pub excused: Excused,
    /// Time from the end of all faults until every slice had its owner.
    pub healed: Option<At>,
    /// Simulated duration.
    pub lasted: At,
    /// Broken promise, if there was one.
    pub violation: Option<Violation>,
    /// Lines of the story, if it was requested.
    pub story: Vec<String>,
}

/// Returns the time after that within which clients must get resets for connections that died with a host, as seen by its heir,
/// even if other hosts have connections of the slice: the heir asks again after [`ASK_PAUSE_MAX`] at last, no datagram is lost
/// any more, and then its kernel has to change.
pub fn answering_bound(config: &Config) -> At {
    nanos(ASK_PAUSE_MAX + config.timing.heartbeat * 4)
}

/// Returns the time after the healing in which nothing may move.
fn calm(config: &Config) -> At {
    nanos(config.timing.expiry() * 2).max(answering_bound(config) + nanos(config.timing.heartbeat))
}

/// Runs a plan.
pub fn run(config: &Config, plan: &[Planned], tell: bool) -> Outcome {
    let mut world = World::new(config.clone(), plan, Checks::new(config, plan));
    world.story = tell.then(Vec::new);
    let mut healed = None;
    let violation = phases(&mut world, plan.last().map_or(0, |last| last.at), &mut healed).err();
    Outcome {
        counts: world.counts.clone(),
        excused: world.excused(),
        healed,
        lasted: world.now,
        violation,
        story: world.story.take().unwrap_or_default(),
    }
}

fn phases(world: &mut World, last_fault: At, healed: &mut Option<At>) -> Result<(), Violation> {
    let config = world.config.clone();
    // Somebody must serve in whatever state an admin leaves the cluster. A command for another host may arrive for three seconds.
    let left_alone =
        if config.kind == Kind::Admin { (config.healing_bound() * 5 / 4).max(3300 * MS) } else { 0 };
    world.run(config.trouble_ms * MS + left_alone, |_| false)?;
    if config.kind == Kind::Lasting {
        world.run(last_fault.max(world.now) + liveness::bound(world) * 5 / 4, |_| false)?;
    }

    let start = world.now;
    world.settle_definition();
    let returns = who_returns(world, &mut Dice::new(config.seed, 4));
    world.heal(|host| returns.contains(&host));
    // A host that was blind or in trouble is held out for longer each time, and some trouble shows only after the healing.
    let is_held = |w: &World| (0..w.hosts.len()).any(|host| w.is_held_out(host));
    let held_until = start + held_out_max();
    let mut start = start;
    loop {
        if is_held(world) && world.now < held_until {
            world.run(held_until, |w| !is_held(w))?;
            start = world.now;
        }
        if !world.run(start + config.healing_bound(), is_whole)? {
            if is_held(world) && world.now < held_until {
                continue;
            }
            let text = what_is_not_whole(world);
            return Err(Violation { at: world.now, property: "healed in time", text });
        }
        let whole_since = world.now;
        // A datagram sent before the healing may disturb the cluster once more, but not for longer than the bound.
        let patience = answering_bound(&config);
        let unanswered = |w: &World| w.now >= whole_since + patience && !w.unanswered(patience).is_empty();
        if !world.run(world.now + calm(&config), |w| !is_whole(w) || unanswered(w))? {
            *healed = Some(whole_since - start);
            return Ok(());
        }
        if is_whole(world) {
            let text = what_is_unanswered(world, patience);
            return Err(Violation { at: world.now, property: "clients of the dead are told", text });
        }
    }
}

/// Chooses the hosts that return: in most runs all; in others the survivors must do, if they suffice.
fn who_returns(world: &World, dice: &mut Dice) -> Vec<usize> {
    let all = world.config.hosts;
    if dice.chance(700) {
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

fn what_is_unanswered(world: &World, patience: At) -> String {
    let line = |(host, slices): (usize, Mask)| {
        format!("{} is silent about {:?}", name(host), slices.iter().collect::<Vec<_>>())
    };
    world.unanswered(patience).into_iter().map(line).collect::<Vec<_>>().join("; ")
}
