//! The health of one real server as seen by this host, and its effect on the server's weight.

use std::time::Duration;

use onemac_config::{Backends, Method, ServerAddress};
use onemac_core::health::Health;
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::client_probe;
use super::hosts::Hosts;
use super::pool::{SLOW_START_COMPLETE, Server};
use super::selector::Machines;

/// How long a server must be unhealthy before it is reported.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Number of steps in which slow start ramps a server up to its full weight.
const STEPS: u16 = 10;

/// Health state of one server. The default is a server that has not been checked yet.
#[derive(Default)]
pub struct ServerHealth {
    pub health: Option<Health>,
    /// Whether the server's replies would reach clients, if client probes are possible for it.
    pub client_probe: Option<Health>,
    /// Most recent health check error.
    pub why: Option<String>,
    /// Time at which the server last recovered.
    pub recovered_at: Option<Time>,
    /// Percentage of its weight that the server requests, if its health check provides feedback.
    pub feedback_percent: Option<u8>,
    /// When the server became unhealthy, and whether that has been reported.
    pub unhealthy_since: Option<(Time, bool)>,
}

impl ServerHealth {
    /// Returns the health change to report to operators now, if any: `true` for unhealthy and
    /// `false` for healthy. Brief failures are not reported, because it takes a moment to resolve a
    /// new server's MAC address.
    pub fn change_to_report(&mut self, now: Time, is_unhealthy: bool) -> Option<bool> {
        match (&mut self.unhealthy_since, is_unhealthy) {
            (None, true) => self.unhealthy_since = Some((now, false)),
            (Some((since, is_reported @ false)), true) if now.since(*since) >= REPORT_DELAY => {
                *is_reported = true;
                return Some(true);
            }
            (Some((_, is_reported)), false) => {
                let is_reported = *is_reported;
                self.unhealthy_since = None;
                return is_reported.then_some(false);
            }
            _ => {}
        }
        None
    }

    /// Returns why the server gets no clients, or `None` if it is healthy.
    pub fn failure_reason(
        &self,
        server: &Server,
        backends: &Backends,
        (hosts, heard): (&Hosts, Machines<'_>),
        now: Time,
    ) -> Option<Unhealthy> {
        if let ServerAddress::Ip(address) = server.address
            && backends.method == Method::Direct
            && !hosts.is_local(address)
            && !heard.responding.contains(&address)
        {
            return Some(Unhealthy::Failed(
                "the server does not respond to ARP or NDP on this segment".into(),
            ));
        }
        if let Some(health) = self.health.as_ref().filter(|health| !health.is_healthy()) {
            return Some(match &self.why {
                _ if health.is_held_down(now) => Unhealthy::Flapping,
                Some(error) => Unhealthy::Failed(error.clone()),
                None => Unhealthy::Pending,
            });
        }
        let unanswered = self
            .client_probe
            .as_ref()
            .filter(|health| !health.is_healthy());
        unanswered.map(|_| Unhealthy::Failed(client_probe::failure_reason(backends.method).into()))
    }
}

/// Returns the fraction of its weight that a server has reached during slow start. It rises in
/// discrete steps because each one requires a rule update.
pub fn slow_start_progress(rose: Option<Time>, slow_start: Option<Duration>, now: Time) -> u16 {
    let (Some(rose), Some(whole)) = (rose, slow_start) else {
        return SLOW_START_COMPLETE;
    };
    let step = now.since(rose).as_millis() * u128::from(STEPS) / whole.as_millis().max(1);
    u16::try_from(step).unwrap_or(STEPS).min(STEPS) * (SLOW_START_COMPLETE / STEPS)
}

/// Rounds a percentage to a multiple of ten, so that small fluctuations have no effect and all
/// directors usually see the same value.
pub fn round_to_tens(percentage: u8) -> u8 {
    match percentage {
        0 => 0,
        some => ((some.min(100) + 5) / 10).max(1) * 10,
    }
}
