//! Tells the operator what a leaving agent is waiting for, for how long, and how to end the wait.

use std::fmt;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;

use crate::config::instance::names;
use crate::config::setup;
use crate::util::names::{format_age, pluralize};

/// Minimum interval between log lines about the same wait. It grows during a long wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Longest time that the core waits for a successor, in multiples of the expiry time.
const HANDOVER_EXPIRIES: u32 = 3;

/// The reason why a leaving agent has not exited yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StopWait {
    reason: Reason,
    /// Longest time that the wait can still take.
    limit: Duration,
    remedy: Remedy,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reason {
    Handover,
    Connections(u32),
    Relaying,
}

/// How the operator can end the wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    SystemctlKill,
    SecondSignal,
    /// The host is leaving because of its configuration, so this stop timeout does not apply yet.
    Stop(Duration),
}

impl StopWait {
    /// Returns what the agent is waiting for, or `None` if it is not leaving. `connections` is the number that are
    /// still open.
    pub fn current(
        now: Time,
        agent: &Agent,
        connections: u32,
        is_relaying: bool,
        has_systemd: bool,
    ) -> Option<Self> {
        if agent.state() != HostState::Leaving && !is_relaying {
            return None;
        }
        let config = agent.configs.active();
        let moved_at = agent.moving_slices().values().flat_map(|slices| slices.values()).max();
        let drained_by = *moved_at.unwrap_or(&now) + config.timing.drain_timeout;
        let limit = agent.stop_deadline().map_or(drained_by, |deadline| deadline.min(drained_by)).since(now);
        let (reason, limit) = match connections {
            _ if is_relaying => (Reason::Relaying, limit),
            0 => (Reason::Handover, setup::timing(config).expiry() * HANDOVER_EXPIRIES),
            count => (Reason::Connections(count), limit),
        };
        let remedy = match agent.stop_deadline() {
            None => Remedy::Stop(config.timing.stop_timeout()),
            Some(_) if has_systemd => Remedy::SystemctlKill,
            Some(_) => Remedy::SecondSignal,
        };
        Some(StopWait { reason, limit, remedy })
    }
}

impl fmt::Display for StopWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "waiting up to {} for ", format_age((self.limit.as_millis() as u64).div_ceil(1000)))?;
        match self.reason {
            Reason::Handover => f.write_str("another host to take over this host's clients"),
            Reason::Connections(count) => write!(f, "{} to close", pluralize(count, "open connection")),
            Reason::Relaying => f.write_str("the router to stop sending VIP traffic to this host"),
        }?;
        match self.remedy {
            Remedy::SystemctlKill => write!(f, "; to stop now, run `systemctl kill {}`", names().unit),
            Remedy::SecondSignal => write!(f, "; to stop now, run `kill {}`", std::process::id()),
            Remedy::Stop(timeout) => {
                write!(f, "; to wait at most {}, stop or restart the agent", format_age(timeout.as_secs()))
            }
        }
    }
}

/// Decides when a wait is written to the log.
#[derive(Default)]
pub struct WaitLog {
    /// When the agent started to wait, when it last logged that, and the wait as of the last call.
    last: Option<(Time, Time, StopWait)>,
}

impl WaitLog {
    /// Logs the wait if it is new or has not been mentioned for a while. Call this about once per second.
    pub fn update(&mut self, now: Time, wait: Option<StopWait>) {
        if let Some(wait) = self.due(now, wait) {
            tracing::info!("{wait}");
        }
    }

    /// Logs the connections that the agent has stopped waiting for. Call this when it exits.
    pub fn finish(&mut self, now: Time, agent: &Agent) {
        let is_cut_short = agent.stop_deadline().is_some_and(|deadline| now >= deadline);
        if let Some((began, _, StopWait { reason: Reason::Connections(count), .. })) = self.last.take()
            && is_cut_short
        {
            tracing::info!(
                "gave up {} after {}; `timing.stop_timeout` sets this limit",
                pluralize(count, "open connection"),
                format_age(now.since(began).as_secs() + 1)
            );
        }
    }

    fn due(&mut self, now: Time, wait: Option<StopWait>) -> Option<StopWait> {
        let (before, wait) = (self.last.take(), wait?);
        let (began, logged, previous) = before.unwrap_or((now, now, wait));
        let is_new = before.is_none()
            || std::mem::discriminant(&previous.reason) != std::mem::discriminant(&wait.reason);
        let is_due = is_new || now.since(logged) >= LOG_INTERVAL.max(logged.since(began) / 2);
        self.last = Some((began, if is_due { now } else { logged }, wait));
        is_due.then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wait(reason: Reason) -> StopWait {
        StopWait { reason, limit: Duration::from_millis(28_100), remedy: Remedy::SystemctlKill }
    }

    #[test]
    fn names_the_reason_the_limit_and_the_way_out() {
        assert_eq!(
            wait(Reason::Connections(1)).to_string(),
            "waiting up to 29 s for 1 open connection to close; to stop now, run `systemctl kill onemac`"
        );
    }

    #[test]
    fn long_wait_is_logged_at_growing_intervals() {
        let mut log = WaitLog::default();
        let mut is_logged =
            |seconds: u64, reason| log.due(Time::from_millis(seconds * 1000), Some(wait(reason))).is_some();
        let logged: Vec<u64> =
            (0..100).filter(|s| is_logged(*s, Reason::Connections(100 - *s as u32))).collect();
        assert_eq!(logged, [0, 10, 20, 30, 45, 68]);
        assert!(is_logged(100, Reason::Relaying), "a new reason is logged at once");
    }
}
