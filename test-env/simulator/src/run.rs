//! A single simulation run, consisting of a fault phase and a recovery phase.

use onemac_core::node::{MAX_REQUEST_INTERVAL, Partition};

use crate::check::{Checks, liveness};
use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, Router, RunKind, on_slowest_clock};
use crate::convergence::{describe_divergence, is_converged, is_served};
use crate::fault::PlannedFault;
use crate::mask::Mask;
use crate::name::name;
use crate::rng::SimRng;
use crate::world::{Counts, Severity, ToleratedOverlaps, Violation, World, max_hold_down};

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

/// Returns the time after recovery within which clients must receive resets for connections that
/// died with a host.
///
/// This applies from the successor's point of view, even if other hosts have connections in the
/// slice. The successor waits for `reset_after` and repeats its request after at most
/// [`MAX_REQUEST_INTERVAL`], datagrams are no longer being lost, and its kernel then has to apply
/// the change.
pub fn reset_bound(config: &Config) -> SimTime {
    nanos(MAX_REQUEST_INTERVAL + config.timing.heartbeat * 4)
        + on_slowest_clock(config.reset_after().saturating_sub(config.timing.expiry()))
}

/// Returns the period after recovery during which no slice may move.
fn stability_period(config: &Config) -> SimTime {
    nanos(config.timing.expiry() * 2).max(reset_bound(config) + nanos(config.timing.heartbeat))
}

/// Runs a plan until the first violation.
pub fn run(config: &Config, plan: &[PlannedFault], tell: bool) -> Outcome {
    execute(config, plan, tell, false)
}

/// Runs a plan and returns its most severe violation. Only a safety violation or a permanent outage
/// ends the run early, so that a lesser violation cannot hide either.
pub fn run_to_end(config: &Config, plan: &[PlannedFault], tell: bool) -> Outcome {
    execute(config, plan, tell, true)
}

fn execute(config: &Config, plan: &[PlannedFault], tell: bool, goes_on: bool) -> Outcome {
    let mut run = Run {
        world: World::new(config.clone(), plan, Checks::new(config, plan)),
        goes_on,
        lesser: Vec::new(),
    };
    run.world.trace = tell.then(Vec::new);
    let result = run
        .fault_phase(plan.last().map_or(0, |last| last.at))
        .and_then(|()| run.recovery_phase());
    let Run {
        mut world, lesser, ..
    } = run;
    Outcome {
        counts: world.counts.clone(),
        excused: world.tolerated_overlaps(),
        healed: result.as_ref().ok().copied(),
        lasted: world.now,
        violation: result.err().or_else(|| {
            lesser
                .into_iter()
                .min_by_key(|violation| violation.severity)
        }),
        trace: world.trace.take().unwrap_or_default(),
    }
}

/// A run in progress.
struct Run {
    world: World,
    /// Whether the run continues after a violation that is less severe than a permanent outage.
    goes_on: bool,
    /// The violations after which it has continued.
    lesser: Vec<Violation>,
}

impl Run {
    /// Records a violation, or returns it if it ends the run. No time bound applies behind
    /// [`Router::RateLimited`].
    fn record(&mut self, violation: Violation) -> Result<(), Violation> {
        if violation.severity == Severity::TimeBound
            && self.world.config.router == Router::RateLimited
        {
            return Ok(());
        }
        if !self.goes_on || violation.severity <= Severity::PermanentOutage {
            return Err(violation);
        }
        self.lesser.push(violation);
        Ok(())
    }

    /// Runs until `end` or until `done` returns `true`, and returns whether it did.
    fn advance(&mut self, end: SimTime, done: impl Fn(&World) -> bool) -> Result<bool, Violation> {
        loop {
            match self.world.run(end, &done) {
                Ok(is_done) => return Ok(is_done),
                Err(violation) => self.record(violation)?,
            }
        }
    }

    fn violation(&self, severity: Severity, property: &'static str, text: String) -> Violation {
        Violation {
            at: self.world.now,
            severity,
            property,
            text,
        }
    }

    fn fault_phase(&mut self, last_fault: SimTime) -> Result<(), Violation> {
        let config = self.world.config.clone();
        // At least one host must serve in whatever state an admin leaves the cluster. A command for
        // another host may take up to three seconds to arrive.
        let left_alone = if config.kind == RunKind::Admin {
            (config.recovery_bound() * 5 / 4).max(3300 * MS)
        } else {
            0
        };
        self.advance(config.fault_phase_ms * MS + left_alone, |_| false)?;
        if config.kind == RunKind::Persistent {
            self.advance(
                last_fault.max(self.world.now) + liveness::bound(&self.world) * 5 / 4,
                |_| false,
            )?;
        }
        // Healing the faults now would hide whether the outage ever ends. No timer is longer than
        // the longest hold-down.
        let end = self.world.now + max_hold_down();
        if self.world.has_overdue_outage() && !self.advance(end, |w| !w.has_overdue_outage())? {
            let text = describe_divergence(&self.world);
            return Err(self.violation(
                Severity::PermanentOutage,
                "an outage ends while faults persist",
                text,
            ));
        }
        Ok(())
    }

    /// Heals all faults, and returns the time until every slice had its owner.
    fn recovery_phase(&mut self) -> Result<SimTime, Violation> {
        let config = self.world.config.clone();
        let mut start = self.world.now;
        self.world.settle_config();
        let returns = returning_hosts(&self.world, &mut SimRng::new(config.seed, 4));
        self.world.heal(|host| returns.contains(&host));
        if config.router == Router::RateLimited {
            // Hosts whose probes this router drops keep yielding to the others, so the shares never
            // settle.
            self.advance(start + config.recovery_bound(), |_| false)?;
            if !self.advance(start + max_hold_down() * 2, is_served)? {
                let text = describe_divergence(&self.world);
                return Err(self.violation(Severity::PermanentOutage, "healed in time", text));
            }
            return Ok(self.world.now - start);
        }
        // A host that received no VIP traffic or had a fault is held down for longer each time, and
        // some faults only become apparent after they have healed. A reduced share returns in steps.
        let is_held = |w: &World| {
            (0..w.hosts.len()).any(|host| w.is_held_down(host) || w.has_reduced_share(host))
        };
        let held_until = start + max_hold_down();
        let may_wait = |w: &World| is_held(w) && w.now < held_until;
        // A slow start begins only once its host has joined, and the bound applies from its end.
        let is_ramping = |w: &World| {
            w.now < held_until && (0..w.hosts.len()).any(|host| w.has_reduced_share(host))
        };
        let mut is_late = false;
        loop {
            if may_wait(&self.world) {
                self.advance(held_until, |w| !is_held(w))?;
                start = self.world.now;
            }
            let end = if is_late {
                held_until + max_hold_down()
            } else {
                start + config.recovery_bound()
            };
            let is_in_time = self.advance(end, |w| is_converged(w) || is_ramping(w))?;
            if is_ramping(&self.world) {
                continue;
            }
            if !is_in_time {
                if may_wait(&self.world) {
                    continue;
                }
                let severity = if is_late {
                    Severity::PermanentOutage
                } else {
                    Severity::TimeBound
                };
                self.record(self.violation(
                    severity,
                    "healed in time",
                    describe_divergence(&self.world),
                ))?;
                is_late = true;
                continue;
            }
            let whole_since = self.world.now;
            // A datagram sent before the faults healed may disturb the cluster once more, but not
            // for longer than the bound.
            let patience = reset_bound(&config);
            let unanswered = |w: &World| {
                w.now >= whole_since + patience && !w.missing_resets(patience).is_empty()
            };
            if !self.advance(whole_since + stability_period(&config), |w| {
                !is_converged(w) || unanswered(w)
            })? {
                return Ok(whole_since - start);
            }
            if is_converged(&self.world) {
                let text = describe_missing_resets(&self.world, patience);
                self.record(self.violation(
                    Severity::TimeBound,
                    "clients of the dead are told",
                    text,
                ))?;
                return Ok(whole_since - start);
            }
        }
    }
}

/// Chooses which hosts come back. In most runs all of them do. In the others, only as many return
/// as the survivors need in order to serve.
fn returning_hosts(world: &World, rng: &mut SimRng) -> Vec<usize> {
    let all = world.config.hosts;
    if rng.chance(700) {
        return (0..all).collect();
    }
    let mut runs: Vec<bool> = world
        .hosts
        .iter()
        .map(|h| h.node.is_some() && !h.is_leaving())
        .collect();
    let mut returns = Vec::new();
    for host in 0..all {
        let weight: u32 = (0..all)
            .filter(|&h| runs[h])
            .map(|h| u32::from(world.cluster.hosts[&name(h)]))
            .sum();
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
        format!(
            "{} is silent about {:?}",
            name(host),
            slices.iter().collect::<Vec<_>>()
        )
    };
    world
        .missing_resets(patience)
        .into_iter()
        .map(line)
        .collect::<Vec<_>>()
        .join("; ")
}
