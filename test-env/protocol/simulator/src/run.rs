//! A single simulation run, consisting of a fault phase and a recovery phase.

use onemac_core::node::{MAX_REQUEST_INTERVAL, Partition};

use crate::check::{Checks, early_takeover, handovers, liveness, relay, roles};
use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, Router, RunKind, on_slowest_clock};
use crate::convergence::{describe_divergence, is_converged, is_served};
use crate::fault::PlannedFault;
use crate::name::name;
use crate::recovery::{Recovery, share_bound};
use crate::rng::{SimRng, stream};
use crate::world::{Counts, Severity, ToleratedOverlaps, Violation, World, max_hold_down};

/// The longest time that a command for another host may take to arrive, with a margin.
const REMOTE_COMMAND_TIME: SimTime = 3300 * MS;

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
pub fn run(config: &Config, plan: &[PlannedFault], with_trace: bool) -> Outcome {
    execute(config, plan, with_trace, Severity::TimeBound)
}

/// Runs a plan and returns its most severe violation. Only a safety violation or a permanent outage
/// ends the run early, so that a lesser violation cannot hide either.
pub fn run_to_end(config: &Config, plan: &[PlannedFault], with_trace: bool) -> Outcome {
    execute(config, plan, with_trace, Severity::PermanentOutage)
}

/// Runs the recovery phase on a world that a test has driven so far, and returns its duration.
pub fn recover(world: World) -> Result<SimTime, Violation> {
    Run::new(world, Severity::TimeBound).recovery_phase()
}

fn execute(
    config: &Config,
    plan: &[PlannedFault],
    with_trace: bool,
    stops_at: Severity,
) -> Outcome {
    let mut world = World::new(config.clone(), plan, Checks::new(config, plan));
    world.trace = with_trace.then(Vec::new);
    let mut run = Run::new(world, stops_at);

    let last_fault = plan.last().map_or(0, |last| last.at);
    let result = run
        .fault_phase(last_fault)
        .and_then(|()| run.recovery_phase());

    let worst_lesser = run.lesser.into_iter().min_by_key(|it| it.severity);
    Outcome {
        excused: run.world.tolerated_overlaps(),
        counts: run.world.counts,
        healed: result.as_ref().ok().copied(),
        lasted: run.world.now,
        violation: result.err().or(worst_lesser),
        trace: run.world.trace.unwrap_or_default(),
    }
}

/// A run in progress.
struct Run {
    world: World,
    /// The least severe class of violations that ends the run.
    stops_at: Severity,
    /// The violations after which it has continued.
    lesser: Vec<Violation>,
}

impl Run {
    fn new(world: World, stops_at: Severity) -> Self {
        Run {
            world,
            stops_at,
            lesser: Vec::new(),
        }
    }

    /// Records a violation, or returns it if it ends the run. No time bound applies behind
    /// [`Router::RateLimited`].
    fn record(&mut self, violation: Violation) -> Result<(), Violation> {
        if violation.severity == Severity::TimeBound
            && self.world.config.router == Router::RateLimited
        {
            return Ok(());
        }

        if violation.severity <= self.stops_at {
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

    /// Returns a violation that lists the hosts that do not have the expected slices.
    fn divergence(&self, severity: Severity, property: &'static str) -> Violation {
        let mut text = describe_divergence(&self.world);
        if let Some(misrouting) = relay::describe_misrouting(&self.world) {
            text = format!("{misrouting}; {text}");
        }
        self.world.violation(severity, property, text)
    }

    fn fault_phase(&mut self, last_fault: SimTime) -> Result<(), Violation> {
        let config = self.world.config.clone();

        // At least one host must serve in whatever state an admin leaves the cluster.
        let mut end = config.fault_phase_ms * MS;
        if config.kind == RunKind::Admin {
            end += (config.recovery_bound() * 5 / 4).max(REMOTE_COMMAND_TIME);
        }
        self.advance(end, |_| false)?;

        if config.kind == RunKind::Persistent {
            let end = last_fault.max(self.world.now) + liveness::bound(&self.world) * 5 / 4;
            self.advance(end, |_| false)?;
        }

        // Healing the faults now would hide whether the outage ever ends. No timer is longer than
        // the longest hold-down.
        if self.world.has_overdue_outage() {
            let end = self.world.now + max_hold_down();
            if !self.advance(end, |world| !world.has_overdue_outage())? {
                let property = "an outage ends while faults persist";
                return Err(self.divergence(Severity::PermanentOutage, property));
            }
        }
        Ok(())
    }

    /// Heals all faults, and returns the time until every slice had its owner.
    fn recovery_phase(&mut self) -> Result<SimTime, Violation> {
        self.world.settle_config();
        let returning = returning_hosts(&self.world);
        self.world.heal(|host| returning.contains(&host));

        if self.world.config.router == Router::RateLimited {
            return self.wait_until_served();
        }

        // A datagram sent before the faults healed may disturb the cluster once more, but not for
        // longer than the bound.
        let mut recovery = Recovery::new(&self.world);
        loop {
            self.wait_until_converged(&mut recovery)?;
            let recovery_time = self.world.now - recovery.bound_from;

            self.wait_while(
                early_takeover::describe_remainder,
                early_takeover::end_bound(&self.world.config),
                "early takeover ends",
            )?;
            if self.stays_converged()? && self.routes_all_packets()? {
                roles::check_after_recovery(&self.world)?;
                handovers::check_new_sessions(&self.world).or_else(|it| self.record(it))?;
                return Ok(recovery_time);
            }
        }
    }

    /// Waits only until every slice is served, and returns how long that took. Hosts whose probes a
    /// rate-limited router drops keep yielding to the others, so such a cluster never converges.
    fn wait_until_served(&mut self) -> Result<SimTime, Violation> {
        let healed_at = self.world.now;
        self.advance(healed_at + self.world.config.recovery_bound(), |_| false)?;

        if !self.advance(healed_at + max_hold_down() * 2, is_served)? {
            return Err(self.divergence(Severity::PermanentOutage, "the cluster recovers in time"));
        }
        Ok(self.world.now - healed_at)
    }

    /// Waits until the cluster has converged, and records a violation if that exceeds a limit.
    fn wait_until_converged(&mut self, recovery: &mut Recovery) -> Result<(), Violation> {
        loop {
            if recovery.waits_for_hold_down(&self.world) {
                self.wait_for_hold_downs(recovery)?;
            } else if recovery.waits_for_shares(&self.world) {
                self.wait_for_full_shares(recovery)?;
            } else if self.converges_in_time(recovery)? {
                return Ok(());
            }
        }
    }

    fn wait_for_hold_downs(&mut self, recovery: &mut Recovery) -> Result<(), Violation> {
        self.advance(recovery.hold_downs_end_at, |world| {
            !recovery.waits_for_hold_down(world)
        })?;
        recovery.bound_from = self.world.now;

        // A host begins a new slow start after its hold-down.
        recovery.shares_due_at = None;
        Ok(())
    }

    fn wait_for_full_shares(&mut self, recovery: &mut Recovery) -> Result<(), Violation> {
        let limit = self.world.now + share_bound(&self.world);
        let due_at = *recovery.shares_due_at.get_or_insert(limit);

        let is_in_time = self.advance(due_at, |world| {
            !recovery.waits_for_shares(world) || recovery.waits_for_hold_down(world)
        })?;
        recovery.bound_from = self.world.now;

        if !is_in_time {
            self.record(self.divergence(Severity::TimeBound, "reduced shares return in time"))?;
            recovery.is_overdue = true;
        }
        Ok(())
    }

    /// Returns whether the cluster converges before the deadline, and before another wait begins.
    fn converges_in_time(&mut self, recovery: &mut Recovery) -> Result<bool, Violation> {
        // A slow start begins only once its host has joined.
        let deadline = recovery.deadline(&self.world.config);
        if self.advance(deadline, |world| {
            is_converged(world) || recovery.waits_for_shares(world)
        })? {
            return Ok(!recovery.waits_for_shares(&self.world));
        }

        // Some faults only become apparent, and start a hold-down, after they have healed.
        if !recovery.waits_for_hold_down(&self.world) {
            let severity = if recovery.is_overdue {
                Severity::PermanentOutage
            } else {
                Severity::TimeBound
            };
            self.record(self.divergence(severity, "the cluster recovers in time"))?;
            recovery.is_overdue = true;
        }
        Ok(false)
    }

    /// In relay mode, waits until every packet reaches its owner and every path has passed the relay
    /// test. Returns whether the cluster is still converged.
    fn routes_all_packets(&mut self) -> Result<bool, Violation> {
        if self.world.config.relay.is_none() {
            return Ok(true);
        }

        let bound = relay::routing_bound(&self.world);
        self.wait_while(
            relay::describe_misrouting,
            bound,
            "one receiver for each VIP",
        )?;

        let bound = relay::test_bound(&self.world);
        self.wait_while(
            relay::describe_untested_path,
            bound,
            "the relay test passes",
        )?;
        Ok(is_converged(&self.world))
    }

    /// Waits while a converged cluster has a problem, and records a violation if that exceeds
    /// `bound`.
    fn wait_while(
        &mut self,
        problem: fn(&World) -> Option<String>,
        bound: SimTime,
        property: &'static str,
    ) -> Result<(), Violation> {
        let is_over = |world: &World| problem(world).is_none() || !is_converged(world);
        let limits = [
            (bound, Severity::TimeBound),
            (max_hold_down(), Severity::PermanentOutage),
        ];

        for (time, severity) in limits {
            if is_over(&self.world) || self.advance(self.world.now + time, is_over)? {
                break;
            }
            let text = problem(&self.world).unwrap_or_default();
            self.record(self.world.violation(severity, property, text))?;
        }
        Ok(())
    }

    /// Returns whether no slice moves during the stability period. Meanwhile, clients must get
    /// resets for the connections that were lost.
    fn stays_converged(&mut self) -> Result<bool, Violation> {
        let bound = reset_bound(&self.world.config);
        let resets_due_at = self.world.now + bound;
        let end = self.world.now + stability_period(&self.world.config);

        let has_problem = self.advance(end, |world| {
            let lacks_resets =
                world.now >= resets_due_at && !world.missing_resets(bound).is_empty();
            lacks_resets || !is_converged(world)
        })?;
        if !has_problem {
            return Ok(true);
        }
        if !is_converged(&self.world) {
            return Ok(false);
        }

        let text = describe_missing_resets(&self.world, bound);
        let property = "lost connections are reset";
        self.record(self.world.violation(Severity::TimeBound, property, text))?;
        Ok(true)
    }
}

/// Chooses which hosts come back. In most runs all of them do. In the others, only as many return
/// as the survivors need in order to serve.
fn returning_hosts(world: &World) -> Vec<usize> {
    let hosts = 0..world.config.hosts;
    let all_return = SimRng::new(world.config.seed, stream::RETURNING_HOSTS).chance(700);
    if all_return {
        return hosts.collect();
    }

    let (mut running, stopped): (Vec<usize>, Vec<usize>) =
        hosts.partition(|&host| world.hosts[host].is_staying());
    let mut returning = Vec::new();
    for host in stopped {
        if !are_enough_to_serve(world, &running) {
            running.push(host);
            returning.push(host);
        }
    }
    returning
}

fn are_enough_to_serve(world: &World, hosts: &[usize]) -> bool {
    let has_weight = hosts
        .iter()
        .any(|&host| world.cluster.hosts[&name(host)] > 0);
    let is_majority = hosts.len() * 2 > world.config.hosts;
    has_weight && (is_majority || world.config.partition == Partition::Serve)
}

fn describe_missing_resets(world: &World, bound: SimTime) -> String {
    let mut lines = Vec::new();
    for (host, slices) in world.missing_resets(bound) {
        lines.push(format!("{} sends no resets in {slices:?}", name(host)));
    }
    lines.join("; ")
}
