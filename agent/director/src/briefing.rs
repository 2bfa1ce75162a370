//! Brings a joining director up to date before it gets clients. Without the runtime changes and the
//! pinned connections, it would forward open connections to servers that reset them.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;

/// How long a joining director waits. Its peers report at once, and again after their next count of
/// connections, two seconds later.
const WAIT: Duration = Duration::from_millis(2500);

/// A peer's incarnation and state.
pub type Presence = (u64, HostState);

/// Which peers this director has briefed, and whether it waits for them to do the same.
#[derive(Debug, Default)]
pub struct Briefing {
    briefed: BTreeMap<String, Presence>,
    /// `None` until this director has met a peer, or has begun to serve without one.
    waits_until: Option<Time>,
}

impl Briefing {
    /// Records a peer, or its absence. Returns whether to brief it, because it has appeared or has
    /// changed its state.
    pub fn record_peer(&mut self, now: Time, name: &str, presence: Option<Presence>) -> bool {
        let Some(presence @ (_, state)) = presence else {
            self.briefed.remove(name);
            return false;
        };
        if self.briefed.get(name) == Some(&presence) {
            return false;
        }

        // Directors that start together have nothing to tell each other.
        let wait = if state.is_serving() {
            WAIT
        } else {
            Duration::ZERO
        };
        self.waits_until.get_or_insert(now + wait);

        self.briefed.insert(name.to_owned(), presence);
        true
    }

    /// Records that this host may have clients, after which no wait begins.
    pub fn record_serving(&mut self) {
        self.waits_until.get_or_insert_default();
    }

    /// Returns whether this director should still leave the clients to its peers.
    pub fn is_waiting(&self, now: Time) -> bool {
        self.waits_until.is_some_and(|end| now < end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(1);
    const JOINING: Option<Presence> = Some((1, HostState::Joining));
    const SERVING: Option<Presence> = Some((1, HostState::Serving));

    #[test]
    fn peer_is_briefed_whenever_it_appears_or_changes() {
        let mut briefing = Briefing::default();
        let restarted = Some((2, HostState::Serving));

        let briefed = [JOINING, JOINING, SERVING, None, SERVING, restarted]
            .map(|presence| briefing.record_peer(NOW, "b", presence));
        assert_eq!(briefed, [true, false, true, false, true, true]);
    }

    #[test]
    fn only_a_director_that_joins_a_serving_peer_waits() {
        let mut returning = Briefing::default();
        returning.record_peer(NOW, "b", SERVING);
        returning.record_serving();
        assert!(returning.is_waiting(NOW));
        assert!(!returning.is_waiting(NOW + WAIT));

        let mut together = Briefing::default();
        together.record_peer(NOW, "b", JOINING);
        together.record_peer(NOW, "b", SERVING);
        assert!(!together.is_waiting(NOW));

        let mut partitioned = Briefing::default();
        partitioned.record_serving();
        partitioned.record_peer(NOW, "b", SERVING);
        assert!(!partitioned.is_waiting(NOW));
    }
}
