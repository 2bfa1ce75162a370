//! The state of one health check on this host.
//!
//! A check with `active_only` tests a server that does not run on a standby, so it counts as
//! passing there. It moves through these phases:
//!
//! 1. Standby: no results arrive. A host that lost the role with a failing check is held down, and
//!    then healthy again. This ends when the host becomes active.
//! 2. Starting: failures are ignored, until the first success or the end of `start_period`.
//! 3. Running: results count, as those of every other check do. The check returns to standby when
//!    the host stops being active.
//!
//! With `preempt`, the end of the hold-down takes the service from a working host. If the server
//! never came up, each retry would cost the clients a whole `start_period`, so that hold-down only
//! ends when no other host can serve.

use std::time::Duration;

use onemac_config::Check;
use onemac_core::health::{Change, Health, Rules};
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::last_runs::digest;

/// Number of check intervals for which a host keeps its sessions after its check has failed. If the
/// fault is common to all hosts, the others fail within this time too, and no session is moved.
const GRACE_INTERVALS: u32 = 2;

/// A change that the core must be informed of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Update {
    State(Change),
    /// The check is still unhealthy, but for another reason.
    Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Standby,
    Starting { until: Time },
    Running,
}

#[derive(Clone)]
pub(super) struct CheckState {
    pub(super) check: Check,
    pub(super) health: Health,
    /// Whether the service has `preempt`.
    pub(super) preempts: bool,
    phase: Phase,
    /// Whether the check has passed since this host last became active.
    has_passed: bool,
    /// Whether the check passed when it last ran, which may have been under the previous agent.
    pub(super) last_run: Option<bool>,
    /// How many runs in a row have failed under this agent. A refusal is not a run.
    pub(super) failed_runs: u8,
    /// Whether the check has been refused while it could be [waived](super::waivers).
    pub(super) has_been_refused: bool,
    /// With `active_only`, whether the server has been stopped since this state was created. An
    /// earlier run then says nothing about its next start.
    has_been_standby: bool,
    /// The [digest] of `check`.
    pub(super) digest: u64,
    /// Last error of the check.
    error: Unhealthy,
    /// Whether the reason last reported to the core is the hold-down rather than the last error.
    held_down: bool,
    /// Whether the core may still have an error from a previous check or a previous agent.
    outdated: bool,
    /// Whether the check belongs to a [new service](super::new_services), and has no result yet.
    is_awaited: bool,
}

impl CheckState {
    /// Starts tracking a check. `was_healthy` is the service's health so far, or `None` if that is
    /// not known.
    pub(super) fn new(check: &Check, was_healthy: Option<bool>, now: Time) -> Self {
        let starts_healthy = if check.active_only {
            Some(true)
        } else {
            was_healthy
        };
        let health = match starts_healthy {
            // No check has found the service healthy yet, so its first failure does not indicate
            // flapping.
            Some(is_healthy) => Health::with_state(rules(check), is_healthy, Time::default())
                .resume_with(rules(check), now),
            None => Health::new(rules(check), now),
        };

        CheckState {
            check: check.clone(),
            phase: if check.active_only {
                Phase::Standby
            } else {
                Phase::Running
            },
            preempts: false,
            has_passed: false,
            last_run: None,
            failed_runs: 0,
            has_been_refused: false,
            has_been_standby: false,
            digest: digest(check),
            error: Unhealthy::Pending,
            held_down: false,
            outdated: !health.is_healthy(),
            is_awaited: false,
            health,
        }
    }

    /// Starts tracking a check of a new service. One with `active_only` cannot have a result before
    /// the host is active, so it is not awaited.
    pub(super) fn awaited(check: &Check, now: Time) -> Self {
        CheckState {
            is_awaited: !check.active_only,
            ..CheckState::new(check, Some(true), now)
        }
    }

    /// Whether the check has run, as opposed to being assumed to pass.
    pub(super) fn has_result(&self) -> bool {
        self.has_passed || !self.health.is_healthy()
    }

    /// Whether the check has run and passes, even if flap damping keeps the service unhealthy.
    pub(super) fn passes(&self) -> bool {
        self.has_passed && (self.health.is_healthy() || self.held_down)
    }

    /// Whether the check counts as passing only because its service is new, or its server is still
    /// to start.
    pub(super) fn is_assumed_to_pass(&self) -> bool {
        self.is_awaited || (self.check.active_only && !self.has_passed)
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Continues with the settings from a new configuration, which must not change `active_only`.
    pub(super) fn reconfigure(self, check: &Check, now: Time) -> Self {
        let health = self.health.resume_with(rules(check), now);
        CheckState {
            check: check.clone(),
            digest: digest(check),
            outdated: !health.is_healthy(),
            health,
            ..self
        }
    }

    /// Returns why the check keeps the service unhealthy, if it does.
    pub(super) fn failure(&self) -> Option<Unhealthy> {
        if self.health.is_healthy() {
            None
        } else if self.awaits_operator() {
            let why = format!("did not start (restart the agent to retry): {}", self.error);
            Some(Unhealthy::Failed(why))
        } else if self.held_down {
            Some(Unhealthy::Flapping)
        } else {
            Some(self.error.clone())
        }
    }

    /// Whether the check found the server at fault when it last ran, as opposed to having no result
    /// or being held down.
    pub(super) fn has_failed_server(&self) -> bool {
        !self.health.is_healthy() && (self.health.is_failing() || self.check.active_only)
    }

    /// Returns the time within which the other hosts notice a failure that affects them too.
    pub(super) fn grace(&self) -> Duration {
        // A peer may have passed its check just before the failure.
        let pause = self.check.healthy_interval.unwrap_or_default();
        self.check.interval * GRACE_INTERVALS + pause + pause / 10
    }

    /// Whether the server failed to start, and a retry would take the service from another host.
    fn awaits_operator(&self) -> bool {
        let has_lost_role = self.phase == Phase::Standby && !self.health.is_healthy();
        self.preempts && has_lost_role && !self.has_passed
    }

    /// Returns when the hold-down ends by itself.
    pub(super) fn held_down_until(&self) -> Option<Time> {
        if self.awaits_operator() {
            return None;
        }
        self.health.held_down_until()
    }

    /// Whether the check has to be run.
    pub(super) fn is_scheduled(&self) -> bool {
        self.phase != Phase::Standby
    }

    pub(super) fn record(&mut self, at: Time, result: Result<(), String>) -> Option<Update> {
        match self.phase {
            Phase::Standby => return None,
            Phase::Starting { until } if result.is_err() && at < until => return None,
            Phase::Starting { .. } => self.finish_starting(at),
            Phase::Running => {}
        }

        self.has_passed |= result.is_ok();
        let fails_at_first = std::mem::take(&mut self.is_awaited) && result.is_err();
        if fails_at_first {
            // As after a start, the service is unhealthy until the first success.
            self.health = Health::new(rules(&self.check), at);
        }

        let change = self.health.record_check(at, result.is_ok());
        let change = change.or(fails_at_first.then_some(Change::BecameUnhealthy));
        if let Err(error) = result {
            self.error = if self.check.role.is_some() {
                Unhealthy::Standby(error)
            } else {
                Unhealthy::Failed(error)
            };
        }

        if change.is_some() {
            self.record_change(change)
        } else {
            self.refresh_reason(at)
        }
    }

    /// Records the refusal of a check that has no result. If it counts as passing, as after a
    /// restart, it is [waived](super::waivers) from now on. Otherwise it fails without `fall`,
    /// because the peers are waiting for its first result.
    pub(super) fn record_refusal(&mut self, at: Time, error: String) -> Option<Update> {
        let error = Unhealthy::Failed(error);
        let is_new_reason = self.error != error || self.outdated;
        self.error = error;
        self.has_been_refused = true;

        if self.health.is_healthy() && !self.is_awaited {
            return self.assume_healthy(at);
        }

        self.outdated = false;
        let update = self.assume_unhealthy(at);
        update.or(is_new_reason.then_some(Update::Reason))
    }

    /// Updates the reason, or the other hosts would keep showing the old error or claim that the
    /// service responds.
    fn refresh_reason(&mut self, at: Time) -> Option<Update> {
        let is_held_down = self.health.is_held_down(at);
        let fails = !self.health.is_healthy() && self.health.is_failing();
        let has_new_reason = if self.held_down {
            fails
        } else {
            is_held_down || (fails && self.outdated)
        };
        if !has_new_reason {
            return None;
        }

        self.held_down = is_held_down;
        self.outdated = false;
        Some(Update::Reason)
    }

    /// Returns the time at which [`Self::tick`] is due.
    pub(super) fn next_deadline(&self) -> Option<Time> {
        match self.phase {
            Phase::Standby => self.held_down_until(),
            Phase::Starting { until } => Some(until),
            Phase::Running => self.health.next_deadline(),
        }
    }

    pub(super) fn tick(&mut self, now: Time) -> Option<Update> {
        if now < self.next_deadline()? {
            return None;
        }

        match self.phase {
            Phase::Standby => return self.assume_healthy(now),
            Phase::Starting { .. } => self.finish_starting(now),
            Phase::Running if self.health.is_healthy() => {
                self.error =
                    Unhealthy::Failed("the health check has stopped reporting results".into());
            }
            Phase::Running => {}
        }

        let change = self.health.tick(now);
        self.record_change(change)
    }

    /// Records whether this host is active for the service.
    pub(super) fn set_active(&mut self, now: Time, is_active: bool) -> Option<Update> {
        self.has_been_standby |= !is_active;
        if !self.check.active_only || is_active == self.is_scheduled() {
            return None;
        }

        if is_active {
            self.has_passed = false;
            if self.has_been_standby {
                self.last_run = None;
            }
            self.phase = Phase::Starting {
                until: now + self.check.start_period,
            };
            return self.assume_healthy(now);
        }

        self.phase = Phase::Standby;
        if !self.health.is_healthy() {
            self.health.restart_hold_down(now);
        }
        self.awaits_operator().then_some(Update::Reason)
    }

    /// Whether only flap damping keeps the service unhealthy.
    pub(super) fn is_held_down(&self, now: Time) -> bool {
        self.health.is_held_down(now) || (self.phase == Phase::Standby && !self.health.is_healthy())
    }

    pub(super) fn end_hold_down(&mut self, now: Time) -> Option<Update> {
        if self.phase == Phase::Standby {
            return self.assume_healthy(now);
        }
        self.health.end_hold_down(now);
        self.tick(now)
    }

    /// The time since the start does not count as healthy, so a server that never comes up is
    /// damped more each time.
    fn finish_starting(&mut self, now: Time) {
        self.phase = Phase::Running;
        self.health.assume_healthy(now);
    }

    pub(super) fn assume_healthy(&mut self, now: Time) -> Option<Update> {
        let change = (!self.health.is_healthy()).then_some(Change::BecameHealthy);
        self.health.assume_healthy(now);
        self.record_change(change)
    }

    pub(super) fn assume_unhealthy(&mut self, now: Time) -> Option<Update> {
        let change = self.health.is_healthy().then_some(Change::BecameUnhealthy);
        self.health = Health::with_state(rules(&self.check), false, now);
        self.record_change(change)
    }

    fn record_change(&mut self, change: Option<Change>) -> Option<Update> {
        let change = change?;
        self.is_awaited = false;
        self.held_down = false;
        self.outdated = false;
        Some(Update::State(change))
    }
}

fn rules(check: &Check) -> Rules {
    Rules {
        interval: check.interval,
        healthy_interval: check.healthy_interval,
        timeout: check.timeout,
        fall: check.fall,
        rise: check.rise,
    }
}
