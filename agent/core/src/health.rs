//! One service's health on this host, from the results of its checks.
//!
//! `rise` successes in a row make a service healthy, `fall` failures in a row unhealthy; at the start the first success makes
//! it healthy, so that a cluster that starts does not divide its slices twice. Every change moves slices, so a service
//! that fails again soon after it recovered is held out for a pause. The pause doubles with each such failure, and shrinks
//! again after the service has stayed healthy. A service whose checks stop reporting counts as unhealthy.

use core::time::Duration;

use serde::{Deserialize, Serialize};

use crate::time::Time;

/// The longest pause: an operator who has repaired a flapping service waits no longer than this.
pub const MAX_PAUSE: Duration = Duration::from_secs(300);

/// A fall within this time after the rise counts as flapping, where no longer time follows from the pause. A cluster can
/// bear one move a minute for ever.
const SOON: Duration = Duration::from_secs(60);

/// Delay of a check beyond its interval before its silence counts. A machine that starves the checks for this long starves
/// the services too.
const LATE: Duration = Duration::from_secs(30);

/// Thresholds of a service's health, from the definition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rules {
    /// Time between two checks.
    pub interval: Duration,
    /// Failures in a row until unhealthy; 0 counts as 1.
    pub fall: u8,
    /// Successes in a row until healthy; 0 counts as 1.
    pub rise: u8,
}

/// State of a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// No success and fewer than `fall` failures have been seen yet. Counts as unhealthy.
    #[default]
    Unknown,
    /// Healthy: this host may serve it.
    Well,
    /// Unhealthy.
    Ill,
}

/// Change of a service's state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// The service has become healthy.
    Rose,
    /// The service has become unhealthy.
    Fell,
}

/// The health of one service. It can be saved and continued by the next agent on the same clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Health {
    rules: Rules,
    state: State,
    /// When the state began.
    since: Time,
    /// Time of the last result, or of the start.
    last: Time,
    /// The last result,
    last_ok: bool,
    /// and how many equal ones came in a row.
    run: u8,
    /// Number of falls soon after a rise, less one for each long healthy time.
    strikes: u8,
    /// End of the pause: the service does not rise before.
    held_until: Option<Time>,
}

impl Health {
    /// A service without results.
    #[must_use]
    pub fn new(rules: Rules, now: Time) -> Self {
        Health { rules, since: now, last: now, ..Health::default() }
    }

    /// A service whose health the last agent knew.
    #[must_use]
    pub fn known(rules: Rules, well: bool, now: Time) -> Self {
        Health { state: if well { State::Well } else { State::Ill }, ..Health::new(rules, now) }
    }

    /// Continues with new rules after a restart of the agent or a reload. Earlier results do not count towards the next
    /// change, since the check may have changed.
    #[must_use]
    pub fn continued(self, rules: Rules, now: Time) -> Self {
        Health { rules, last: now, run: 0, ..self }
    }

    /// The present state.
    #[must_use]
    pub fn state(&self) -> State {
        self.state
    }

    /// Whether the service may be served here, as far as its health goes.
    #[must_use]
    pub fn is_well(&self) -> bool {
        self.state == State::Well
    }

    /// When the present state began.
    #[must_use]
    pub fn since(&self) -> Time {
        self.since
    }

    /// The end of the pause for which a flapping service is held out; `None` if it is not held.
    #[must_use]
    pub fn held_until(&self) -> Option<Time> {
        self.held_until
    }

    /// Whether only the pause keeps the service unhealthy.
    #[must_use]
    pub fn is_held(&self, now: Time) -> bool {
        self.state == State::Ill && self.has_enough(true) && self.held_until.is_some_and(|end| now < end)
    }

    /// Ends the pause if nothing else keeps the service unhealthy. Earlier failures still count towards the next pause.
    pub fn end_pause(&mut self, now: Time) {
        if self.is_held(now) {
            self.held_until = Some(now);
        }
    }

    /// Whether enough checks in a row have failed for unhealthy.
    #[must_use]
    pub fn fails(&self) -> bool {
        self.has_enough(false)
    }

    /// When [`Self::tick`] is due if no result comes before.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Time> {
        match self.state {
            State::Well => Some(self.last + self.silence()),
            // Due only if the checks still report by then.
            State::Unknown | State::Ill if self.has_enough(true) => {
                self.held_until.filter(|end| *end < self.last + self.silence())
            }
            State::Unknown | State::Ill => None,
        }
    }

    /// Takes the result of a check. Results come in the order of their times.
    pub fn checked(&mut self, now: Time, ok: bool) -> Option<Change> {
        let silent = self.note_silence(now);
        self.run = if self.last_ok == ok { self.run.saturating_add(1) } else { 1 };
        (self.last, self.last_ok) = (now, ok);
        if self.state != State::Ill && self.has_enough(false) {
            return Some(self.fall(now));
        }
        // One change at a time: where the silence has made the service unhealthy, a later result makes it healthy.
        silent.or_else(|| self.rise_if_due(now))
    }

    /// Updates the state by the time; due at [`Self::next_deadline`].
    pub fn tick(&mut self, now: Time) -> Option<Change> {
        self.note_silence(now).or_else(|| self.rise_if_due(now))
    }

    /// After a silence, earlier results do not count.
    fn note_silence(&mut self, now: Time) -> Option<Change> {
        if now < self.last + self.silence() {
            return None;
        }
        self.run = 0;
        self.is_well().then(|| self.fall(now))
    }

    fn rise_if_due(&mut self, now: Time) -> Option<Change> {
        let held = self.held_until.is_some_and(|end| now < end);
        if self.state == State::Well || held || !self.has_enough(true) {
            return None;
        }
        (self.state, self.since, self.held_until) = (State::Well, now, None);
        Some(Change::Rose)
    }

    fn fall(&mut self, now: Time) -> Change {
        if self.state == State::Well {
            self.count_strike(now.since(self.since));
            let pause = self.pause();
            self.held_until = (!pause.is_zero()).then(|| now + pause);
        }
        (self.state, self.since) = (State::Ill, now);
        Change::Fell
    }

    /// Adds a strike after a short healthy time; a longer one removes strikes.
    fn count_strike(&mut self, well_for: Duration) {
        if well_for < self.soon() {
            if self.pause() < MAX_PAUSE {
                self.strikes += 1;
            }
            return;
        }
        let mut left = well_for;
        while self.strikes > 0 && left >= self.soon() {
            left -= self.soon();
            self.strikes -= 1;
        }
    }

    /// The pause after this many strikes: none, then twice the time that the service needs to rise, then double each time.
    fn pause(&self) -> Duration {
        let Some(doublings) = self.strikes.checked_sub(1) else { return Duration::ZERO };
        let first = self.rules.interval.saturating_mul(2 * u32::from(self.rules.rise.max(1)));
        first.saturating_mul(1_u32.checked_shl(doublings.into()).unwrap_or(u32::MAX)).min(MAX_PAUSE)
    }

    /// A fall within this time after the rise is a strike. `fall` checks pass before a fall is seen at all; and a service that
    /// was held out for long has to prove itself for longer.
    fn soon(&self) -> Duration {
        let seen = self.rules.interval.saturating_mul(self.rules.fall.max(1).into());
        SOON.max(self.pause() * 2).saturating_add(seen)
    }

    /// Time without results after which the checks count as broken.
    fn silence(&self) -> Duration {
        self.rules.interval.saturating_mul(u32::from(self.rules.fall.max(1)) + 1).saturating_add(LATE)
    }

    fn has_enough(&self, ok: bool) -> bool {
        let enough = match ok {
            true if self.state == State::Unknown => 1,
            true => self.rules.rise,
            false => self.rules.fall,
        };
        self.last_ok == ok && self.run >= enough.max(1)
    }
}

#[cfg(test)]
mod tests;
