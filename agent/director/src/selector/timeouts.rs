//! Keeps flap damping from shrinking an overloaded pool.
//!
//! A director cannot see the sockets of its real servers, so it excuses no timeout. But if several
//! servers time out in turn, the likely cause is load, which holding one of them down makes worse.

use std::time::Duration;

use onemac_core::attempt::Ending;
use onemac_core::time::Time;

use super::Selector;
use crate::pool::Key;

/// How long after a server has started to time out its pool may be overloaded.
const MEMORY: Duration = Duration::from_secs(30);

impl Selector {
    /// Records how the check ended that has just been passed to [`Self::record_check`].
    pub fn record_ending(&mut self, key: &Key, ending: Ending, at: Time) {
        let Some(known) = self.known.get_mut(key) else {
            return;
        };

        match ending {
            Ending::Rejected | Ending::Refused | Ending::Failed => known.timeouts_began_at = None,
            Ending::TimedOut if known.has_just_passed => known.timeouts_began_at = Some(at),
            _ => {}
        }
        known.has_just_passed = matches!(ending, Ending::Passed | Ending::Retransmitted);

        let is_held_down = known
            .health
            .as_ref()
            .is_some_and(|health| health.is_held_down(at));
        if is_held_down
            && known.timeouts_began_at.is_some()
            && self.has_other_timeouts(key, at)
            && let Some(health) = self
                .known
                .get_mut(key)
                .and_then(|known| known.health.as_mut())
        {
            health.end_hold_down(at);
        }
    }

    /// Returns whether another server of the same service has recently started to time out.
    fn has_other_timeouts(&self, key: &Key, now: Time) -> bool {
        let (service, server) = key;

        // The checks of two servers can notice the same overload that far apart.
        let pause = self.health_check(key).and_then(|it| it.healthy_interval);
        let memory = MEMORY + pause.unwrap_or_default();

        self.known
            .iter()
            .filter(|((other_service, other), _)| other_service == service && other != server)
            .filter_map(|(_, known)| known.timeouts_began_at)
            .any(|began_at| now.since(began_at) < memory)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::example;

    /// Both servers pass, end one check as given, and pass again. Returns the state of the first.
    fn is_held_down_after(endings: [Ending; 2]) -> bool {
        let service = example::web(
            "method: nat, snat: true, check: { type: tcp, fall: 1, rise: 1 }, \
             servers: [{ address: 10.0.0.1 }, { address: 10.0.0.2 }]",
        );
        let keys = [1, 2].map(|last| ("web".to_owned(), format!("10.0.0.{last}")));
        let now = Time::default();
        let mut selector = Selector::default();
        selector.reconfigure(vec![service], now);
        selector.checks(now);

        for round in [[Ending::Passed; 2], endings, [Ending::Passed; 2]] {
            for (key, ending) in keys.iter().zip(round) {
                let result = match ending {
                    Ending::Passed => Ok(()),
                    _ => Err("failed".into()),
                };
                selector.record_check(key, result, None, now);
                selector.record_ending(key, ending, now);
            }
        }
        selector.known[&keys[0]]
            .health
            .as_ref()
            .unwrap()
            .is_held_down(now)
    }

    #[test]
    fn hold_down_ends_only_if_several_servers_time_out() {
        assert!(!is_held_down_after([Ending::TimedOut, Ending::TimedOut]));
        assert!(is_held_down_after([Ending::TimedOut, Ending::Passed]));
        assert!(is_held_down_after([Ending::Refused, Ending::TimedOut]));
    }
}
