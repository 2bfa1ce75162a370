//! State of one real server as this host knows it, and its effect on the weight.

use std::time::Duration;

use onemac_config::{Backends, Method, ServerAddress};
use onemac_core::health::Health;
use onemac_core::time::Time;

use super::as_client;
use super::forwards::Hosts;
use super::neighbours::Heard;
use super::pool::{Server, WARM};
use crate::control::messages::{HELD_OUT, UNTRIED};

/// Time for which a server must be unhealthy before that is reported.
const TOLD: Duration = Duration::from_secs(2);
/// Number of steps in which a server that warms up reaches its weight.
const STEPS: u16 = 10;

/// State of one server; by default of one that has not been tried yet.
#[derive(Default)]
pub struct ServerHealth {
    pub health: Option<Health>,
    /// Whether clients would get its answers, if it can be tested in the name of one.
    pub as_client: Option<Health>,
    /// Last error of its check.
    pub why: Option<String>,
    /// Time at which it became healthy again.
    pub rose: Option<Time>,
    /// Part of its weight that it asks for, in per cent, if its check tells one.
    pub wants: Option<u8>,
    /// Time since which it has been unhealthy, and whether that was reported.
    pub ill: Option<(Time, bool)>,
}

impl ServerHealth {
    /// Whether an operator is to be told now that it has become unhealthy (true) or healthy (false). Short failures are
    /// not reported: the MAC address of a new server is not known at once.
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

/// Part of its weight that a server has reached, in steps, since each is a change of the rules.
pub fn warmth(rose: Option<Time>, slow_start: Option<Duration>, now: Time) -> u16 {
    let (Some(rose), Some(whole)) = (rose, slow_start) else { return WARM };
    let step = now.since(rose).as_millis() * u128::from(STEPS) / whole.as_millis().max(1);
    u16::try_from(step).unwrap_or(STEPS).min(STEPS) * (WARM / STEPS)
}

/// Rounds a percentage to tens, so that small changes have no effect, and all directors mostly see the same.
pub fn in_tens(percentage: u8) -> u8 {
    match percentage {
        0 => 0,
        some => ((some.min(100) + 5) / 10).max(1) * 10,
    }
}
