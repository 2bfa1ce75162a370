//! The health of one real server as seen by this host, and its effect on the server's weight.

use std::time::Duration;

use onemac_config::{Backends, Method, ServerAddress};
use onemac_core::health::Health;
use onemac_core::time::Time;

use super::as_client;
use super::forwards::Hosts;
use super::neighbours::Heard;
use super::pool::{Server, WARM};
use crate::control::messages::{HELD_OUT, UNTRIED};

/// How long a server must be unhealthy before it is reported.
const TOLD: Duration = Duration::from_secs(2);
/// Number of steps in which slow start ramps a server up to its full weight.
const STEPS: u16 = 10;

/// Health state of one server. The default is a server that has not been checked yet.
#[derive(Default)]
pub struct ServerHealth {
    pub health: Option<Health>,
    /// Whether the server's replies would reach clients, if client probes are possible for it.
    pub as_client: Option<Health>,
    /// Most recent health check error.
    pub why: Option<String>,
    /// Time at which the server last recovered.
    pub rose: Option<Time>,
    /// Percentage of its weight that the server requests, if its health check provides feedback.
    pub wants: Option<u8>,
    /// When the server became unhealthy, and whether that has been reported.
    pub ill: Option<(Time, bool)>,
}

impl ServerHealth {
    /// Returns the health change to report to operators now, if any: `true` for unhealthy and `false` for healthy.
    /// Brief failures are not reported, because it takes a moment to resolve a new server's MAC address.
    pub fn change_to_tell(&mut self, now: Time, ill: bool) -> Option<bool> {
        match (&mut self.ill, ill) {
            (None, true) => self.ill = Some((now, false)),
            (Some((since, told @ false)), true) if now.since(*since) >= TOLD => {
                *told = true;
                return Some(true);
            }
            (Some((_, told)), false) => {
                let told = *told;
                self.ill = None;
                return told.then_some(false);
            }
            _ => {}
        }
        None
    }

    pub fn why_ill(
        &self,
        server: &Server,
        backends: &Backends,
        (hosts, heard): (&Hosts, &Heard),
        now: Time,
    ) -> Option<String> {
        if let ServerAddress::Ip(address) = server.address
            && backends.method == Method::Direct
            && !hosts.is_here(address)
            && !heard.answering.contains(&address)
        {
            return Some("the server does not respond to ARP or NDP on this segment".into());
        }
        if let Some(health) = self.health.as_ref().filter(|health| !health.is_well()) {
            let why = if health.is_held(now) { HELD_OUT } else { self.why.as_deref().unwrap_or(UNTRIED) };
            return Some(why.into());
        }
        let unanswered = self.as_client.as_ref().filter(|health| !health.is_well());
        unanswered.map(|_| as_client::why_ill(backends.method).into())
    }
}

/// Returns the fraction of its weight that a server has reached during slow start. It rises in discrete steps because
/// each one requires a rule update.
pub fn warmth(rose: Option<Time>, slow_start: Option<Duration>, now: Time) -> u16 {
    let (Some(rose), Some(whole)) = (rose, slow_start) else { return WARM };
    let step = now.since(rose).as_millis() * u128::from(STEPS) / whole.as_millis().max(1);
    u16::try_from(step).unwrap_or(STEPS).min(STEPS) * (WARM / STEPS)
}

/// Rounds a percentage to a multiple of ten, so that small fluctuations have no effect and all directors usually see
/// the same value.
pub fn in_tens(percentage: u8) -> u8 {
    match percentage {
        0 => 0,
        some => ((some.min(100) + 5) / 10).max(1) * 10,
    }
}
