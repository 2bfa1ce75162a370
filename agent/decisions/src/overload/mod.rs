//! Recognises overloaded servers, and decides whether their hosts stay in service.
//!
//! Taking a busy host out of service may overload the others, so its timeouts are excused unless a
//! trial shows that they can carry its clients. That changes the health that a host reports, not
//! how owners follow from the reports.
//!
//! - `timeouts` excuses a timeout if the server is busy and still replies to clients.
//! - `comparison` brings back a host without clients if its server is quicker than those that
//!   serve.
//! - `trial` lets a host that alone is slow leave, to find out whether the others can cope.
//! - A hold-down is waived during a surge, if only timeouts or the HTTP statuses 503 and 429 have
//!   caused it. A surge means that a peer has recently been overloaded for several seconds, or that
//!   most of the serving hosts have become unhealthy. The two statuses still fail the check and the
//!   retry, and are no part of the built-in load signal.
//!
//! The rules have these known limits:
//!
//! - A peer's short pause ends a trial. A short spike can make the peers' retries slower than those
//!   of a very slow host, which then stays for at least 30 s, until its next trial.
//! - No trial begins for 30 s after a peer was overloaded or became unhealthy, so two slow hosts
//!   keep each other in service. A further slow host that is out then stays out.
//! - Only retries over TCP are compared, and `all_failed: serve` ranks timeouts and wrong answers
//!   equally.
//! - Slow servers keep losing their excuses if they have few clients, or if their clients give up.
//!   A hold-down does not make those moves rarer, because no other host is healthy or the others
//!   are slower.
//! - A host that answers slowly with errors stays in service while its peer is slow too, because
//!   its queue hides the errors.

mod comparison;
mod debounced;
mod hosts;
mod server;
mod signal;
#[cfg(test)]
mod tests;
mod timeouts;
mod trial;

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::{Check, ClusterConfig};
use onemac_core::attempt::{Attempt, Ending};
use onemac_core::node::Node;
use onemac_core::time::Time;

pub use self::comparison::RETRY_MARGIN;
use self::debounced::Debounced;
use self::hosts::Peers;
pub use self::hosts::{AFTERMATH, CRITICAL_AFTER, HostLoads, OverloadedHost};
pub use self::server::LocalServer;
pub use self::signal::{SignalError, SocketReading};
pub use self::trial::FIRST_TRIAL_WAIT;
use self::trial::Trials;
use crate::shares::Shedding;

/// Time between two readings of the sockets, and between two runs of a `load_signal` command.
pub const READING_INTERVAL: Duration = Duration::from_secs(1);

/// By how many the bad readings must outnumber the good ones to raise a warning, and the other way
/// round to clear it.
pub const WARNING_READINGS: u8 = 5;

/// How long `balance: load` may shed before the host leaves on trial. That is five steps, which
/// leave a quarter of its weight.
const SHEDDING_TIME: Duration = Duration::from_secs(20);

/// What follows from one attempt of a health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Its result counts as it is.
    Counts,
    /// It counts as passed, although it has timed out.
    Excused,
    /// The timeouts that were excused count after all, so the host leaves on trial.
    Leave,
}

/// The state of a service on this host.
#[derive(Clone, Copy)]
pub(crate) struct OwnState {
    pub is_healthy: bool,
    pub held_down_until: Option<Time>,
    pub shedding: Shedding,
}

/// What this host knows about the load of each service.
#[derive(Debug, Default)]
pub struct Overloads {
    me: String,
    services: BTreeMap<String, ServiceOverload>,
}

/// What this host knows about the load of one service.
#[derive(Debug, Default)]
pub struct ServiceOverload {
    /// The server on this host.
    pub server: LocalServer,
    /// What all hosts publish.
    pub hosts: HostLoads,
    /// Unlike the signal, this includes excused timeouts that a `load_signal` command misses.
    own_overload: Debounced,
    trials: Trials,
}

impl Overloads {
    /// Returns the state of a service.
    pub fn get(&self, service: &str) -> Option<&ServiceOverload> {
        self.services.get(service)
    }

    pub(crate) fn server_mut(&mut self, service: &str) -> Option<&mut LocalServer> {
        Some(&mut self.services.get_mut(service)?.server)
    }

    /// Records an attempt of a check, which is identified by its service and index.
    pub(crate) fn judge_attempt(
        &mut self,
        at: Time,
        (service, index): (&str, usize),
        attempt: Attempt,
        own: OwnState,
    ) -> Verdict {
        let server = self.server_mut(service);
        if !server.is_some_and(|server| server.record_attempt(at, index, attempt, own.is_healthy)) {
            return Verdict::Counts;
        }

        let may_leave = self.may_leave(at, service, own.shedding);
        let Some(state) = self.services.get_mut(service) else {
            return Verdict::Counts;
        };

        // A host that has dropped out already is not brought back while the peers cope.
        if !own.is_healthy && state.trials.is_dispensable() {
            return Verdict::Counts;
        }
        if may_leave && (!own.is_healthy || state.has_struggled_enough(index, own.shedding)) {
            state.trials.begin(at);
            return Verdict::Leave;
        }
        Verdict::Excused
    }

    /// Returns the check if this attempt, which is not recorded yet, brings the host back without
    /// waiting for `rise`. A server that stops rejecting as soon as its clients have gone was only
    /// full, and in a surge every second without it is lost capacity.
    pub(crate) fn relieved_check(
        &self,
        at: Time,
        (service, index): (&str, usize),
        attempt: Attempt,
    ) -> Option<Check> {
        let check = self.get(service)?.server.just_rejected_check(index)?;
        let returns = attempt.ending == Ending::Passed && self.waives_hold_down(at, service, check);
        returns.then(|| check.clone())
    }

    /// Takes note of what the hosts publish. Call this once for each reading.
    pub(crate) fn update_hosts(&mut self, now: Time, node: &Node, service: &str, own: OwnState) {
        let Some(state) = self.services.get_mut(service) else {
            return;
        };
        state.hosts.update(now, node, service);

        let is_busy = node.load_of(&self.me, service).is_overloaded() || state.server.is_busy();
        let is_overloaded = is_busy && state.hosts.is_serving(&self.me);
        state.own_overload.record(now, is_overloaded);

        let is_in_trouble = state.own_overload.is_set || !own.is_healthy;
        state.trials.record_own_state(now, is_in_trouble);
    }

    /// Looks for heavy clients, given the packets per second of a host and a service.
    pub(crate) fn record_traffic(&mut self, node: &Node, rate: impl Fn(&str, &str) -> Option<f64>) {
        for (service, state) in &mut self.services {
            state
                .hosts
                .find_heavy_client(node, service, |host| rate(host, service));
        }
    }

    /// Ends a service's trial if the peers need this host. Returns the checks that then count as
    /// passing again.
    pub(crate) fn end_failed_trial(&mut self, now: Time, service: &str) -> Option<Vec<Check>> {
        if !self.get(service)?.trials.is_dispensable() {
            return None;
        }

        let peers = self.peers(now, service);
        let state = self.services.get_mut(service)?;
        let has_failed = state.trials.end_if_failed(now, peers);
        has_failed.then(|| state.server.merely_slow_checks(now))
    }

    /// Returns whether a check's hold-down must end, because load may have caused it and the
    /// cluster needs every host.
    pub(crate) fn waives_hold_down(&self, now: Time, service: &str, check: &Check) -> bool {
        self.get(service)
            .is_some_and(|state| state.server.may_have_failed_from_load(check))
            && self.peers(now, service) == Peers::Strained
    }

    /// Returns whether this host gets far more than its share of the packets of a service, or of
    /// one that is linked with it.
    pub(crate) fn has_heavy_client(&self, service: &str) -> bool {
        self.linked(service)
            .any(|state| state.hosts.has_heavy_client(&self.me))
    }

    /// Follows a new configuration.
    pub(crate) fn sync(&mut self, config: &ClusterConfig, me: &str) {
        me.clone_into(&mut self.me);

        let mut before = std::mem::take(&mut self.services);
        for service in &config.services {
            if service.backends.is_none() {
                let mut state = before.remove(&service.name).unwrap_or_default();
                state.server.reconfigure(service);
                self.services.insert(service.name.clone(), state);
            }
        }
    }

    /// Returns the service that `service` follows, or else `service` itself.
    pub(crate) fn leader_of<'a>(&'a self, service: &'a str) -> &'a str {
        self.get(service)
            .map_or(service, |state| state.server.config.leader_name())
    }

    fn may_leave(&self, now: Time, service: &str, shedding: Shedding) -> bool {
        // Shedding has already shown that this client overloads another host too.
        let has_heavy_client = self.has_heavy_client(service);
        if has_heavy_client && shedding == Shedding::Stopped {
            return false;
        }

        self.peers(now, service) == Peers::Calm
            && self
                .linked(service)
                .all(|state| state.trials.is_due(now, has_heavy_client))
    }

    fn peers(&self, now: Time, service: &str) -> Peers {
        // A follower without ports, such as `default`, gets no readings and knows nothing.
        let by_service = self
            .linked(service)
            .filter(|state| state.server.sockets.is_some())
            .map(|state| state.hosts.peers(now, &self.me));
        by_service.max().unwrap_or(Peers::Uncertain)
    }

    /// Returns a service and those whose clients move together with its own.
    fn linked<'a>(&'a self, service: &'a str) -> impl Iterator<Item = &'a ServiceOverload> {
        let wanted = self.leader_of(service);
        self.services
            .values()
            .filter(move |state| state.server.config.leader_name() == wanted)
    }
}

impl ServiceOverload {
    /// Returns whether the overload has lasted long enough to justify a trial.
    fn has_struggled_enough(&self, index: usize, shedding: Shedding) -> bool {
        let has_lasted = match shedding {
            Shedding::Off => self.own_overload.is_set || self.trials.is_dispensable(),
            Shedding::Allowed | Shedding::Stopped => self.own_overload.has_lasted(SHEDDING_TIME),
        };
        has_lasted && self.server.fails_without_excuses(index)
    }
}
