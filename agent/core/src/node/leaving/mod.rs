//! Graceful leave: a host hands over its slices, waits for its connections to close, and then exits
//! or rejoins.
//!
//! A host does not wait for peers that are also leaving, so it exits soon if no other host remains.
//! It keeps serving until then and lets the kernel's lease run out, as after a crash. An agent that
//! comes back in time can therefore resume.
//!
//! If all agents are stopped and started at once, one that is late can cost the other hosts their
//! connections too.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::{Action, Checkpoint, Event, Node, Phase, Recipients};
use crate::report::{HostState, ServingRole};
use crate::time::Time;
use crate::view::Member;

/// The reason for a leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Cause {
    /// The operator requested it.
    Requested,
    /// The host was removed from the config.
    Removed,
    /// More hosts are serving with a different config, so this host yields and then rejoins.
    Outvoted,
}

/// The state of a leave in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Leave {
    pub cause: Cause,
    /// When the leave started, or when `last` most recently changed.
    pub since: Time,
    /// Whether no other live host is staying in the cluster.
    pub last: bool,
    /// Whether this host accepts no more traffic, because other hosts are serving with a different
    /// config or version and agreement is impossible.
    pub yields: bool,
}

impl Leave {
    pub(super) fn new(cause: Cause, since: Time) -> Self {
        Leave {
            cause,
            since,
            last: false,
            yields: cause == Cause::Outvoted,
        }
    }

    /// Returns whether the agent keeps running and rejoins after the leave.
    pub(super) fn rejoins(self) -> bool {
        self.cause == Cause::Outvoted
    }
}

impl Node {
    /// Starts a leave.
    pub(super) fn leave(&mut self, now: Time, cause: Cause) {
        match &mut self.phase {
            Phase::Serving => {
                self.phase = Phase::Leaving(Leave::new(cause, now));
                self.emit(Event::Leaving { host: None });
                self.agreement.stale = true;
                self.handover.stale = true;
            }
            Phase::Leaving(leave) if cause == Cause::Requested || leave.rejoins() => {
                leave.cause = cause;
            }
            Phase::Starting | Phase::Joining { .. } => self.stop(),
            Phase::Leaving(_) | Phase::Left => {}
        }
    }

    /// Yields to hosts with a different config. This host stops accepting new connections but keeps
    /// its established ones.
    pub(super) fn yield_to_config(&mut self, now: Time) {
        if let Phase::Leaving(leave) = &mut self.phase {
            leave.yields = true;
            self.handover.stale = true;
        } else {
            self.leave(now, Cause::Outvoted);
        }
    }

    /// Returns whether this host has stopped accepting new traffic, regardless of what the hosts
    /// agree on.
    pub(super) fn yields(&self) -> bool {
        matches!(self.phase, Phase::Leaving(leave) if leave.yields)
    }

    /// Cancels a leave that was caused by a config, now that the current config includes this host
    /// and the other hosts are serving with it.
    pub(super) fn cancel_config_leave(&mut self) {
        if matches!(self.phase, Phase::Leaving(leave) if leave.cause != Cause::Requested) {
            self.cancel_leave();
        }
    }

    /// Cancels a leave.
    pub(super) fn cancel_leave(&mut self) {
        self.phase = Phase::Serving;
        self.joining.hold = None;
        self.agreement.stale = true;
        self.handover.stale = true;
        self.emit(Event::LeaveCancelled { host: None });

        if self.other_versions.is_serving() {
            // Hosts with a different protocol version have taken over in the meantime.
            self.rejoin(self.last_step);
        }
    }

    /// Completes the leave once this host claims no slices and other hosts claim all of them.
    pub(super) fn try_to_stop(&mut self, now: Time, leave: Leave) {
        let last = self
            .live_reports()
            .all(|report| matches!(report.state, HostState::Leaving | HostState::Left));
        if last != leave.last {
            self.phase = Phase::Leaving(Leave {
                last,
                since: now,
                ..leave
            });
            return;
        }

        if leave.rejoins() {
            self.try_to_rejoin(now, leave);
        } else if self.may_stop(now, leave) {
            self.stop();
        }
    }

    /// Ends the leave of an outvoted host once it holds nothing or is no longer outvoted.
    fn try_to_rejoin(&mut self, now: Time, leave: Leave) {
        if self.claims_nothing() && self.handover.connections_drained() {
            self.start_incarnation(now, self.stamp.incarnation + 1);
            return;
        }

        let all_have_our_config = self
            .live_reports()
            .all(|report| report.config == self.cluster.config);
        if !leave.last && all_have_our_config {
            // The hosts that outvoted this one have switched to its config.
            self.cancel_config_leave();
        }
    }

    /// Tells the peers at once, because one of them may be waiting to start its hooks.
    pub(super) fn handle_step_down(&mut self, is_pending: bool) {
        self.is_stepping_down = is_pending;
        self.outbox.queue_broadcast();
    }

    fn may_stop(&self, now: Time, leave: Leave) -> bool {
        // Only a member can tell the next host when its hooks have ended.
        if self.is_stepping_down && !leave.last {
            return false;
        }

        let has_timed_out = now.since(leave.since) >= self.leave_timeout();
        if has_timed_out {
            leave.last || self.handover.connections_drained()
        } else {
            self.handover.connections_drained() && self.claims_nothing() && self.all_claimed()
        }
    }

    /// Returns the timeout for a leave in which no host takes over.
    ///
    /// The timeout is two expiry periods, which allows for a host failing during the leave. It is
    /// three if some host may take over, because that host may have to listen for two periods
    /// first. The only host of a cluster exits immediately.
    pub(super) fn leave_timeout(&self) -> Duration {
        if self.other_hosts().next().is_none() {
            return Duration::ZERO;
        }

        let has_successor = self.live_reports().any(|report| {
            report.state != HostState::Leaving && report.serving_role() != ServingRole::None
        });
        let periods = if has_successor { 3 } else { 2 };
        self.timing.expiry() * periods
    }

    /// Stops this host. If it still holds slices, it sends no final report, so that the other hosts
    /// wait for its lease to expire.
    pub(super) fn stop(&mut self) {
        let holds_nothing = self.claims_nothing() && self.handover.connections_drained();
        let is_last = matches!(self.phase, Phase::Leaving(leave) if leave.last && !leave.yields);
        self.checkpoints.on_exit = if is_last && !holds_nothing {
            self.checkpoint_after_leave()
        } else {
            None
        };

        self.phase = Phase::Left;
        self.outbox.clear();
        if holds_nothing {
            self.publish(Recipients::All);
        }

        self.emit(Event::Left { host: None });
        self.actions.push_back(Action::Stop);
    }

    /// Returns the checkpoint for an agent that comes back before the kernel's lease expires, or
    /// `None` if this host has handed over its slices or has not left.
    pub fn exit_checkpoint(&self) -> Option<Box<Checkpoint>> {
        self.checkpoints.on_exit.clone()
    }

    /// Marks the members that serve only as a last resort: those that are leaving, drained or have
    /// weight 0.
    pub(super) fn mark_last_resort(&self, members: &mut BTreeMap<String, Member>) {
        for (host, member) in members {
            let state = if *host == self.me {
                self.state()
            } else {
                self.live_report(host)
                    .map_or(HostState::Left, |report| report.state)
            };

            let avoids_traffic = !member.drained.is_empty() || member.weight == 0;
            if state == HostState::Leaving || (state.is_serving() && avoids_traffic) {
                member.set_last_resort();
            }
        }
    }
}

#[cfg(test)]
mod tests;
