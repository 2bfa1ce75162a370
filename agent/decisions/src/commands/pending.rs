//! Tracks commands in flight to other hosts. Each command is resent until a reply arrives or it
//! times out.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

/// The retry interval for commands. `TRIES` is the number of attempts.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const TRIES: u32 = 15;
/// How long an operator waits for another host to reply.
pub const COMMAND_TIMEOUT: Duration = RETRY_INTERVAL.saturating_mul(TRIES);

/// Pending commands, keyed by ID.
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

    /// Adds a command for another host, to be sent immediately.
    pub fn add(&mut self, now: Time, id: u64, host: String, command: C) {
        self.0.insert(
            id,
            Waiting {
                host,
                command,
                tries: 0,
                due: now,
            },
        );
    }

    /// Returns when the next command must be resent or timed out.
    pub fn due(&self) -> Option<Time> {
        self.0.values().map(|waiting| waiting.due).min()
    }

    /// Returns the ID, host and command of an entry that is due. The command is `None` if it has
    /// timed out.
    pub fn next(&mut self, now: Time) -> Option<(u64, String, Option<C>)> {
        let (&id, waiting) = self.0.iter_mut().find(|(_, waiting)| waiting.due <= now)?;
        if waiting.tries >= TRIES {
            return Some((id, self.0.remove(&id)?.host, None));
        }

        waiting.tries += 1;
        waiting.due = now + RETRY_INTERVAL;
        Some((id, waiting.host.clone(), Some(waiting.command.clone())))
    }

    /// Removes a command whose reply has arrived. Returns false if it was no longer pending.
    pub fn complete(&mut self, id: u64) -> bool {
        self.0.remove(&id).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_command_until_reply_or_timeout() {
        let (mut pending, began) = (Pending::new(), Time::from_millis(1));
        pending.add(began, 1, "b".into(), "drain");
        pending.add(began, 2, "c".into(), "resume");
        let sent = [
            pending.next(began),
            pending.next(began),
            pending.next(began),
        ];
        assert_eq!(
            sent,
            [
                Some((1, "b".into(), Some("drain"))),
                Some((2, "c".into(), Some("resume"))),
                None
            ]
        );
        assert_eq!([pending.complete(1), pending.complete(1)], [true, false]);
        for tries in 1..=TRIES {
            let now = began + RETRY_INTERVAL * tries;
            assert_eq!(pending.due(), Some(now));
            assert_eq!(
                pending.next(now),
                Some((2, "c".into(), (tries < TRIES).then_some("resume")))
            );
        }
        assert_eq!(pending.due(), None);
    }
}
