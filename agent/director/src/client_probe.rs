//! Decides which real servers are probed through the forwarding path, as a client would reach them,
//! how often, and how the results count.
//!
//! A server whose health check has a `healthy_interval` may limit the rate of connections, so it
//! gets fewer probes. A probe that passes is repeated once a minute, and after a reload that
//! changes the service. One that fails is repeated once a second for `fall` times, and then less
//! and less often, down to once a minute. The probes pause while the health check fails, and resume
//! within 10 s of its next success.

use std::time::Duration;

use onemac_config::{Backends, Check, Method, Protocol, Service};
use onemac_core::health::{Health, Pace, Rules};
use onemac_core::time::Time;

/// Interval between probes.
pub const INTERVAL: Duration = Duration::from_secs(1);
/// Interval between passing probes of a server whose health check has a `healthy_interval`.
const HEALTHY_INTERVAL: Duration = Duration::from_mins(1);
/// The longest wait for such a server's first probe after it has recovered, or the agent has
/// restarted. A rate limit that has only just admitted the health check would reject the probe.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// Number of failures before a server is unhealthy, and of successes before it is healthy again,
/// for services without a health check.
const FALL: u8 = 3;
const RISE: u8 = 2;

/// Returns whether a service's servers get client probes. They do if the service uses TCP, unless
/// replies are guaranteed to return to the director anyway.
pub fn is_probed(service: &Service, backends: &Backends) -> bool {
    let tcp = !service.ports.is_empty() && service.protocols.contains(&Protocol::Tcp);
    tcp && !(backends.method == Method::Nat && backends.snat)
}

/// Returns the thresholds for deciding that a server is not responding to clients.
pub fn rules(check: Option<&Check>) -> Rules {
    let (fall, rise) = check.map_or((FALL, RISE), |check| (check.fall, check.rise));
    Rules {
        interval: INTERVAL,
        healthy_interval: healthy_interval(check).map(|_| HEALTHY_INTERVAL),
        timeout: INTERVAL,
        fall,
        rise,
    }
}

fn healthy_interval(check: Option<&Check>) -> Option<Duration> {
    check?.healthy_interval
}

/// The results and the schedule of one server's probes.
pub(crate) struct ClientProbe {
    pub(crate) health: Health,
    rules: Rules,
    pace: Pace,
    /// `None` unless the health check has a `healthy_interval`.
    settling_time: Option<Duration>,
    next: NextProbe,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum NextProbe {
    At(Time),
    /// The health check fails, so a probe would only add a connection.
    AfterRecovery,
}

impl ClientProbe {
    /// Starts probing a server. Most servers are configured correctly, so it counts as healthy
    /// until probes fail, unless it is known to have been unhealthy.
    pub(crate) fn new(check: Option<&Check>, was_healthy: Option<bool>, now: Time) -> Self {
        let rules = rules(check);
        let settling_time = healthy_interval(check).map(|interval| interval.min(SETTLING_TIME));
        let first_at = match (was_healthy, settling_time) {
            (Some(true), Some(time)) => now + time,
            _ => now,
        };

        ClientProbe {
            health: Health::with_state(rules, was_healthy.unwrap_or(true), now),
            rules,
            pace: Pace::remote(rules),
            settling_time,
            next: NextProbe::At(first_at),
        }
    }

    /// Continues after the configuration or the set of servers has changed.
    pub(crate) fn resume_with(self, check: Option<&Check>, now: Time) -> Self {
        let fresh = ClientProbe::new(check, None, now);
        if (fresh.rules, fresh.settling_time) == (self.rules, self.settling_time) {
            return self;
        }

        ClientProbe {
            health: self.health.resume_with(fresh.rules, now),
            ..fresh
        }
    }

    pub(crate) fn is_due(&self, now: Time) -> bool {
        matches!(self.next, NextProbe::At(at) if at <= now)
    }

    /// Sets the time of the next probe, unless that waits for the health check.
    pub(crate) fn reschedule(&mut self, at: Time) {
        if self.next != NextProbe::AfterRecovery {
            self.next = NextProbe::At(at);
        }
    }

    pub(crate) fn record(&mut self, now: Time, has_replied: bool) {
        self.health.record_check(now, has_replied);
        let next = now + self.pace.record(has_replied);

        // Only a result ends a hold-down.
        match self.health.held_down_until() {
            Some(end) if self.health.is_held_down(now) => self.reschedule(next.min(end)),
            _ => self.reschedule(next),
        }
    }

    /// Suspends the probes while a health check with a `healthy_interval` fails. They resume soon
    /// after it passes, because a server that has rebooted may have lost the VIP.
    pub(crate) fn follow_health_check(&mut self, at: Time, has_passed: bool) {
        let Some(settling_time) = self.settling_time else {
            return;
        };

        if !has_passed {
            self.next = NextProbe::AfterRecovery;
        } else if self.next == NextProbe::AfterRecovery {
            // The gap in the results must not count as a failure.
            self.health = self.health.clone().resume_with(self.rules, at);
            self.pace = Pace::remote(self.rules);
            self.next = NextProbe::At(at + settling_time);
        }
    }
}

/// Returns the reason to display for a server that does not respond.
pub fn failure_reason(method: Method) -> &'static str {
    match method {
        Method::Direct => {
            "the server does not accept connections to the VIP; add the VIP to its loopback \
             interface (see `onemac realserver`)"
        }
        Method::Tunnel => {
            "the server does not accept tunnelled connections to the VIP; it needs a tunnel \
             interface and the VIP (see `onemac realserver`)"
        }
        Method::Nat => {
            "the server's replies do not return through this director; set its default gateway to \
             the configured `gateway` or to this host, or set `snat: true`"
        }
    }
}
