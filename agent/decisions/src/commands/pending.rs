//! Commands that are under way to other hosts: each is sent again until its reply comes, or its operator's patience ends.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

/// Interval and number of attempts to send a command.
pub const RETRY: Duration = Duration::from_millis(200);
const TRIES: u32 = 15;
/// Time for which an operator waits for another host.
pub const PATIENCE: Duration = RETRY.saturating_mul(TRIES);

/// The commands by their numbers.
#[derive(Debug)]
pub struct Pending<C>(BTreeMap<u64, Waiting<C>>);

#[derive(Debug)]
struct Waiting<C> {
    host: String,
    command: C,
    tries: u32,
    /// Time of the next attempt.
    due: Time,
}

impl<C: Clone> Pending<C> {
    pub fn new() -> Self {
        Pending(BTreeMap::new())
    }

    /// Adds a command for another host, which is due at once.
    pub fn add(&mut self, now: Time, id: u64, host: String, command: C) {
        self.0.insert(id, Waiting { host, command, tries: 0, due: now });
    }

    /// Returns the time at which a command must be sent again, or given up.
    pub fn due(&self) -> Option<Time> {
        self.0.values().map(|waiting| waiting.due).min()
    }

    /// Returns a command that is due, with its number and host; without the command if it is given up.
    pub fn next(&mut self, now: Time) -> Option<(u64, String, Option<C>)> {
        let (&id, waiting) = self.0.iter_mut().find(|(_, waiting)| waiting.due <= now)?;
        if waiting.tries >= TRIES {
            return Some((id, self.0.remove(&id)?.host, None));
        }
        (waiting.tries, waiting.due) = (waiting.tries + 1, now + RETRY);
        Some((id, waiting.host.clone(), Some(waiting.command.clone())))
    }

    /// Ends a command whose reply has come; returns false if it had ended before.
    pub fn replied(&mut self, id: u64) -> bool {
        self.0.remove(&id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_is_sent_until_it_is_answered_or_given_up() {
        let (mut pending, began) = (Pending::new(), Time::from_millis(1));
        pending.add(began, 1, "b".into(), "drain");
        pending.add(began, 2, "c".into(), "resume");
        let sent = [pending.next(began), pending.next(began), pending.next(began)];
        assert_eq!(sent, [Some((1, "b".into(), Some("drain"))), Some((2, "c".into(), Some("resume"))), None]);
        assert_eq!([pending.replied(1), pending.replied(1)], [true, false]);
        for tries in 1..=TRIES {
            let now = began + RETRY * tries;
            assert_eq!(pending.due(), Some(now));
            assert_eq!(pending.next(now), Some((2, "c".into(), (tries < TRIES).then_some("resume"))));
        }
        assert_eq!(pending.due(), None);
    }
}
