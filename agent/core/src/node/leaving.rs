//! Leaving: a host hands its slices over, waits for its connections, and ends, or begins anew.
//!
//! A host does not wait for others that leave as well: if no other host stays, it ends soon. It serves until then, and leaves its
//! kernel to the lease, as a crash does: an agent that is back in time goes on.

use alloc::boxed::Box;
use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::{Action, Checkpoint, Event, Node, Phase, Recipients};
use crate::report::{HostState, Part};
use crate::time::Time;
use crate::view::Member;

/// The first protocol whose hosts know [`Member::serves_last`].
const SERVES_LAST: u8 = 8;

/// Reason of a leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) enum Cause {
    /// The operator's command.
    Told,
    /// The definition no longer names the host.
    TakenOut,
    /// More hosts serve by another definition: this one gives way, and comes back.
    Outvoted,
}

/// A leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(super) struct Leave {
    pub cause: Cause,
    /// Start of the leave, or the time when `last` changed.
    pub since: Time,
    /// Whether no other living host stays.
    pub last: bool,
    /// Others serve by another definition or version, so no agreement is possible: this host accepts nothing from now on.
    pub yields: bool,
}

impl Leave {
    pub(super) fn new(cause: Cause, since: Time) -> Self {
        Leave { cause, since, last: false, yields: cause == Cause::Outvoted }
    }

    /// Whether the agent goes on after the leave.
    pub(super) fn returns(self) -> bool {
        self.cause == Cause::Outvoted
    }
}

impl Node {
    /// Begins a leave.
    pub(super) fn leave(&mut self, now: Time, cause: Cause) {
        match &mut self.phase {
            Phase::Serving => {
                self.phase = Phase::Leaving(Leave::new(cause, now));
                self.note(Event::Leaving { host: None });
                self.view_stale = true;
                self.moves_stale = true;
            }
            Phase::Leaving(leave) if cause == Cause::Told || leave.returns() => leave.cause = cause,
            Phase::Starting | Phase::Joining { .. } => self.stop(),
            Phase::Leaving(_) | Phase::Left => {}
        }
    }

    /// Gives way to hosts of another definition: accepts nothing new from now on, and keeps the connections.
    pub(super) fn yield_to_definition(&mut self, now: Time) {
        if let Phase::Leaving(leave) = &mut self.phase {
            leave.yields = true;
            self.moves_stale = true;
        } else {
            self.leave(now, Cause::Outvoted);
        }
    }

    /// Whether this host accepts nothing more, whatever the hosts agree on.
    pub(super) fn yields(&self) -> bool {
        matches!(self.phase, Phase::Leaving(leave) if leave.yields)
    }

    /// Ends a leave that a definition had caused, since the present one names this host and the others serve by it.
    pub(super) fn stay(&mut self) {
        if matches!(self.phase, Phase::Leaving(leave) if leave.cause != Cause::Told) {
            self.serve_again();
        }
    }

    /// Takes a leave back.
    pub(super) fn serve_again(&mut self) {
        (self.phase, self.hold) = (Phase::Serving, None);
        (self.view_stale, self.moves_stale) = (true, true);
        self.note(Event::Stays { host: None });
        if self.is_foreign_served() {
            // Hosts of another version have taken over meanwhile.
            self.start_over(self.last_step);
        }
    }

    /// Ends the leave once this host claims no slices, and others claim all.
    pub(super) fn try_to_stop(&mut self, now: Time, leave: Leave) {
        let stays = |state: HostState| !matches!(state, HostState::Leaving | HostState::Left);
        let last = !self.all_living().any(|report| stays(report.state));
        if last != leave.last {
            return self.phase = Phase::Leaving(Leave { last, since: now, ..leave });
        }
        let waited = now.since(leave.since) >= self.leave_limit();
        if leave.returns() {
            if self.claims_nothing() && self.lived_out() {
                self.begin(now, self.stamp.incarnation + 1);
            } else if !last && self.all_living().all(|report| report.definition == self.cluster.definition) {
                // The hosts that had outvoted this one have changed to its definition.
                self.stay();
            }
            return;
        }
        let taken_over = || self.claims_nothing() && self.all_claimed();
        if last && waited || self.lived_out() && (waited || taken_over()) {
            self.stop();
        }
    }

    /// Time limit of a leave in which no host takes over: two expiries, long enough for a death in its midst; three if a
    /// host may take over, which may have to listen for two first. A host without others ends at once.
    pub(super) fn leave_limit(&self) -> Duration {
        let has_others = self.cluster.hosts.keys().any(|host| *host != self.me);
        let comes = self.all_living().any(|r| r.state != HostState::Leaving && r.part() != Part::None);
        if has_others { self.timing.expiry() * (2 + u32::from(comes)) } else { Duration::ZERO }
    }

    /// Ends this host. If it still holds slices it sends no last report: the others must wait for its lease.
    pub(super) fn stop(&mut self) {
        let in_order = self.claims_nothing() && self.lived_out();
        let is_last = matches!(self.phase, Phase::Leaving(leave) if leave.last && !leave.yields);
        self.left_behind = if is_last && !in_order { self.checkpoint_of_leave() } else { None };
        self.phase = Phase::Left;
        self.outbox.clear();
        if in_order {
            self.publish(Recipients::All);
        }
        self.note(Event::Left { host: None });
        self.actions.push_back(Action::Stop);
    }

    /// Checkpoint for an agent that comes back before the kernel's lease has run out; `None` if this host has handed over, or has
    /// not left.
    pub fn left_behind(&self) -> Option<Box<Checkpoint>> {
        self.left_behind.clone()
    }

    /// Marks the members that serve as long as no other host does: those that leave, are drained, or have no weight. Marks none
    /// if a host does not know that rule.
    pub(super) fn mark_last(&self, members: &mut BTreeMap<String, Member>) {
        if members.keys().any(|host| *host != self.me && self.speaks(host) < SERVES_LAST) {
            return;
        }
        for (host, member) in members {
            let state = match *host == self.me {
                true => self.state(),
                false => self.living(host).map_or(HostState::Left, |report| report.state),
            };
            let spared = !member.drained.is_empty() || member.weight == 0;
            if state == HostState::Leaving || state.serves() && spared {
                member.serve_last();
            }
        }
    }
}

#[cfg(test)]
mod tests;
