//! Keeps a working host from being left out while every serving host is at least as slow.
//!
//! An ordinary excuse needs replies to clients, so a host that has lost its clients never gets
//! one. If all servers are slow, the first host to be excused would keep all clients for good. So
//! the hosts publish how long their retries take, and one that is quicker returns.
//!
//! After `fall` timeouts in a row over TCP, a host always keeps one retry running. Whenever a retry
//! passes, the host compares its duration with the longest retry time of the serving peers:
//!
//! - An unhealthy host that is quicker returns at once, without waiting for `rise` or a hold-down.
//!   It therefore stays out if the others serve all clients without a queue.
//! - A healthy host that is not slower has its timeout excused while a peer is in trouble. That
//!   bridges the time until its new clients get their first replies.
//!
//! In both cases, its earlier refusals and wrong answers no longer prevent excuses, so that a
//! restarted server does not leave again after `fall` checks. A host is not compared if it is held
//! down after repeated refusals or wrong answers, or if it would get no clients anyway.

use std::time::Duration;

use onemac_config::Check;
use onemac_core::attempt::Attempt;
use onemac_core::load::RetryTimes;
use onemac_core::node::Node;
use onemac_core::time::Time;

use super::hosts::Peers;
use super::{Overloads, OwnState};

/// A host returns if it is quicker by this much, and stays unless it is slower by this much.
/// Otherwise chance would move the clients back and forth between equal servers.
pub const RETRY_MARGIN: Duration = Duration::from_millis(500);

impl Overloads {
    /// Returns the retry times of the services that are healthy only because of excuses.
    pub(crate) fn retry_times(&self, is_healthy: impl Fn(&str) -> bool) -> RetryTimes {
        let mut times = RetryTimes::new();
        for (service, state) in &self.services {
            if let Some(time) = state.server.retry_time()
                && is_healthy(service)
            {
                let time_ms = u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
                times.insert(service.clone(), time_ms);
            }
        }
        times
    }

    /// Excuses a recorded timeout if its retry has just passed, and the peers do no better. Returns
    /// the check, which then counts as passing at once.
    pub(crate) fn excuse_by_comparison(
        &mut self,
        at: Time,
        node: &Node,
        (service, index): (&str, usize),
        attempt: Attempt,
        own: OwnState,
    ) -> Option<Check> {
        let own_time = attempt.tcp_retry.and(attempt.retry_passed_after)?;
        let peer_time = self.slowest_peer_time(node, service)?;

        let is_needed = if own.is_healthy {
            // Idle hosts must not go on excusing each other, which would hide their failing checks.
            own_time < peer_time + RETRY_MARGIN && self.peers(at, service) >= Peers::Troubled
        } else {
            own_time + RETRY_MARGIN < peer_time
        };
        if !is_needed || !node.is_eligible_if_healthy(service) {
            return None;
        }

        let is_held_down = own.held_down_until.is_some_and(|end| at < end);
        self.server_mut(service)?.accept_retry(index, is_held_down)
    }

    /// Returns the longest retry time of the serving peers, if each of them publishes one.
    ///
    /// A peer that passes its check may have room for all clients. A trial of the slow peer finds
    /// that out, and a second slow host would prevent the trial.
    fn slowest_peer_time(&self, node: &Node, service: &str) -> Option<Duration> {
        let mut slowest = None;
        for host in node.eligible_hosts(service) {
            if host != self.me {
                let time = node.retry_time_of(host, service)?;
                slowest = slowest.max(Some(time));
            }
        }
        slowest
    }
}
