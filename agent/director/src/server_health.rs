//! The health of one real server as seen by this host, and its effect on the server's weight.

use std::time::Duration;

use onemac_config::{Backends, Method, ServerAddress};
use onemac_core::health::Health;
use onemac_core::time::Time;
use onemac_core::unhealthy::Unhealthy;

use super::client_probe::{self, ClientProbe};
use super::hosts::Hosts;
use super::pool::{SLOW_START_COMPLETE, Server};
use super::selector::Machines;

/// How long a server must be unhealthy before it is reported.
const REPORT_DELAY: Duration = Duration::from_secs(2);
/// Number of steps in which slow start ramps a server up to its full weight.
pub const STEPS: u16 = 10;

/// Health state of one server. The default is a server that has not been checked yet.
#[derive(Default)]
pub struct ServerHealth {
    pub health: Option<Health>,
    /// Whether the server's replies would reach clients, if client probes are possible for it.
    pub(crate) client_probe: Option<ClientProbe>,
    pub(crate) history: CheckHistory,
    /// Most recent health check error.
    pub why: Option<String>,
    /// Time at which the server last recovered, or otherwise began its slow start.
    pub recovered_at: Option<Time>,
    /// Whether the server is new or out of service, so that it starts slowly once it is available.
    pub is_cold: bool,
    /// Percentage of its weight that the server requests, if its health check provides feedback.
    pub feedback_percent: Option<u8>,
    pub outage: Option<Outage>,
    /// Whether the latest health check passed.
    pub has_just_passed: bool,
    /// When the latest series of failed checks began, if all of them were timeouts.
    pub timeouts_began_at: Option<Time>,
}

/// Whether a server's check has ever said anything about the server.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CheckHistory {
    #[default]
    NeverRan,
    /// It has never run, because its command is refused.
    Refused,
    /// It has run, or may have run under the previous agent.
    HasRun,
}

/// The current period in which a server is unhealthy.
#[derive(Clone, Copy)]
pub struct Outage {
    since: Time,
    pub is_reported: bool,
}

impl ServerHealth {
    /// Records whether the server is in service, and returns whether it has just entered it.
    pub fn record_availability(&mut self, server: &Server) -> bool {
        self.is_cold |= server.weight == 0 || self.outage.is_some_and(|outage| outage.is_reported);
        server.is_available() && std::mem::take(&mut self.is_cold)
    }

    /// Records that the server is unhealthy, and returns whether to report that to operators now.
    /// Brief failures are not reported, because it takes a moment to resolve a new server's MAC
    /// address.
    pub fn record_failure(&mut self, now: Time) -> bool {
        let outage = self.outage.get_or_insert(Outage {
            since: now,
            is_reported: false,
        });
        if outage.is_reported || now.since(outage.since) < REPORT_DELAY {
            return false;
        }

        outage.is_reported = true;
        true
    }

    /// Ends any outage, and returns whether to report that to operators.
    pub fn record_recovery(&mut self) -> bool {
        self.outage.take().is_some_and(|outage| outage.is_reported)
    }

    /// Returns why the server gets no clients, or `None` if it is healthy.
    pub fn failure_reason(
        &self,
        server: &Server,
        backends: &Backends,
        hosts: &Hosts,
        machines: Machines<'_>,
        now: Time,
    ) -> Option<Unhealthy> {
        if is_unreachable(server, backends, hosts, machines) {
            return Some(Unhealthy::Failed(
                "the server does not respond to ARP or NDP on this segment".into(),
            ));
        }

        if let Some(health) = self.health.as_ref().filter(|health| !health.is_healthy()) {
            if health.is_held_down(now) {
                return Some(Unhealthy::Flapping);
            }
            return Some(match &self.why {
                Some(error) => Unhealthy::Failed(error.clone()),
                None => Unhealthy::Pending,
            });
        }

        if let Some(probe) = &self.client_probe
            && !probe.health.is_healthy()
        {
            let reason = client_probe::failure_reason(backends.method);
            return Some(Unhealthy::Failed(reason.into()));
        }
        None
    }
}

/// Returns whether a server is reached by its MAC address, and does not respond to ARP or NDP.
pub(crate) fn is_unreachable(
    server: &Server,
    backends: &Backends,
    hosts: &Hosts,
    machines: Machines<'_>,
) -> bool {
    let ServerAddress::Ip(address) = server.address else {
        return false;
    };
    backends.method == Method::Direct
        && !hosts.is_local(address)
        && !machines.responding.contains(&address)
}

/// Returns the fraction of its weight that a server has reached during slow start. It rises in
/// discrete steps because each one requires a rule update.
pub fn slow_start_progress(
    recovered_at: Option<Time>,
    slow_start: Option<Duration>,
    now: Time,
) -> u16 {
    let Some((recovered_at, duration)) = recovered_at.zip(slow_start) else {
        return SLOW_START_COMPLETE;
    };

    let elapsed_ms = now.since(recovered_at).as_millis();
    let step = elapsed_ms * u128::from(STEPS) / duration.as_millis().max(1);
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
