//! Keeps clients away from a director that has been absent, until it is up to date. Otherwise it
//! would forward open connections to servers that reset them.
//!
//! This is separate from the [`Replica`](super::Replica), because the event loop must decide it
//! without waiting for another thread.
//!
//! The wait begins once the director has joined, has checked every server once, and has a quorum of
//! healthy ones. Its status meanwhile says that it is waiting for a health check. It does not wait
//! with `nat`, or if no other director serves, so a failover never waits.
//!
//! After the longest wait, the director takes its clients even if it has not found all servers yet.
//! With `direct`, it then resets the connections to those that it considers down.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

/// The longest wait. It allows for two readings by a director whose slots cannot be compared.
pub const MAX_WAIT: Duration = Duration::from_millis(2500);

/// This director's position in one service.
#[derive(Clone, Copy, Debug)]
pub struct Standing {
    /// Whether it has joined the cluster and has healthy real servers.
    pub is_ready: bool,
    /// Whether a serving peer has appeared since the last update.
    pub has_met_peer: bool,
    /// Whether it has slices.
    pub has_slices: bool,
    /// Whether a peer has slices, and can keep them.
    pub peer_serves: bool,
}

#[derive(Clone, Copy, Debug)]
enum Wait {
    UntilReady,
    Since(Time),
}

/// The services that wait.
#[derive(Debug, Default)]
pub struct Briefing {
    waits: BTreeMap<String, Wait>,
    /// The latest request that the replica has completed.
    completed: Option<Time>,
}

impl Briefing {
    /// Starts or ends a service's wait. Returns whether to
    /// [request a briefing](super::Replica::request_briefing), with `now` as its ID.
    pub fn update(&mut self, now: Time, service: &str, standing: Standing) -> bool {
        if standing.has_slices || !standing.peer_serves {
            self.waits.remove(service);
            return false;
        }
        if !standing.is_ready {
            self.waits.insert(service.to_owned(), Wait::UntilReady);
            return false;
        }

        match self.waits.get(service).copied() {
            Some(Wait::Since(start)) => {
                if self.completed >= Some(start) || now >= start + MAX_WAIT {
                    self.waits.remove(service);
                }
                false
            }
            None if !standing.has_met_peer => false,
            None | Some(Wait::UntilReady) => {
                self.waits.insert(service.to_owned(), Wait::Since(now));
                true
            }
        }
    }

    /// Records that the briefing with this ID is complete.
    pub fn record_completion(&mut self, id: Time) {
        self.completed = Some(id);
    }

    /// Returns whether this director should leave a service's clients to its peers.
    pub fn is_waiting(&self, service: &str) -> bool {
        self.waits.contains_key(service)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const READY_AT: Time = Time::from_millis(60_000);
    const READY: Standing = Standing {
        is_ready: true,
        has_met_peer: false,
        has_slices: false,
        peer_serves: true,
    };

    fn waiting() -> Briefing {
        let mut briefing = Briefing::default();
        let joining = Standing {
            is_ready: false,
            ..READY
        };
        assert!(!briefing.update(Time(1), "web", joining));
        assert!(briefing.update(READY_AT, "web", READY));
        briefing
    }

    fn still_waits(mut briefing: Briefing, after: Duration, standing: Standing) -> bool {
        briefing.update(READY_AT + after, "web", standing);
        briefing.is_waiting("web")
    }

    #[test]
    fn wait_is_bounded_even_if_peers_keep_appearing() {
        let meeting = Standing {
            has_met_peer: true,
            ..READY
        };
        assert!(still_waits(waiting(), MAX_WAIT / 2, meeting));
        assert!(!still_waits(waiting(), MAX_WAIT, meeting));
    }

    #[test]
    fn only_the_current_briefing_ends_the_wait() {
        for (id, waits) in [(Time(1), true), (READY_AT, false)] {
            let mut briefing = waiting();
            briefing.record_completion(id);
            assert_eq!(still_waits(briefing, Duration::ZERO, READY), waits);
        }
    }

    #[test]
    fn failover_and_owners_never_wait() {
        let alone = Standing {
            peer_serves: false,
            ..READY
        };
        let owner = Standing {
            has_slices: true,
            has_met_peer: true,
            ..READY
        };
        assert!(!still_waits(waiting(), Duration::ZERO, alone));
        assert!(!still_waits(waiting(), Duration::ZERO, owner));
    }
}
