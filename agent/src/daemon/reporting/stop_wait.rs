//! Tells the operator what a leaving agent is waiting for, for how long, and how to end the wait.

use std::fmt;
use std::mem::discriminant;
use std::time::Duration;

use onemac_core::report::HostState;
use onemac_core::time::Time;
use onemac_decisions::agent::Agent;

use crate::config::instance::names;
use crate::config::setup;
use crate::daemon::connections::conntrack_scan::LiveConnections;
use crate::util::container::is_application_container;
use crate::util::names::{format_age, format_clients, pluralize};

/// Minimum interval between log lines about the same wait. It grows during a long wait.
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// Longest time that the core waits for a successor, in multiples of the expiry time.
const HANDOVER_EXPIRIES: u32 = 3;

fn describe(open: &LiveConnections) -> String {
    pluralize(open.count, "open connection") + &format_clients(&open.clients(), open.count)
}

/// Describes the wait for role hooks, which a second signal does not end.
pub fn hook_wait_text(limit: Duration) -> String {
    format!(
        "waiting for role hooks to finish, for at most {} s; `systemctl kill --signal=KILL {}` \
         ends the wait and the hooks",
        limit.as_secs_f64().ceil(),
        names().unit
    )
}

/// Returns when the last of the running drain timeouts began.
fn last_timeout_start(agent: &Agent) -> Option<Time> {
    let starts = agent.moving_slices().iter().flat_map(|(service, slices)| {
        let slices = slices.keys();
        slices.filter_map(|&slice| agent.drain_timeout_start(service, slice))
    });
    starts.max()
}

/// The reason why a leaving agent has not exited yet.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StopWait {
    reason: Reason,
    /// Longest time that the wait can still take.
    limit: Duration,
    remedy: Remedy,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Reason {
    Handover,
    Connections(LiveConnections),
    Relaying,
    Hooks,
}

/// How the operator can end the wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Remedy {
    SystemctlKill,
    /// A plain `systemctl kill` would end the role hooks too.
    SystemctlKillMain,
    SecondSignal,
    /// On the container's host, the agent's process ID means another process.
    SignalInContainer,
    /// The host is leaving because of its configuration, so this stop timeout does not apply yet.
    Stop(Duration),
}

impl StopWait {
    /// Returns what the agent is waiting for, or `None` if it is not leaving.
    /// `is_relaying` is true if it stays only to relay the VIP traffic that still arrives here.
    pub fn current(
        now: Time,
        agent: &Agent,
        connections: LiveConnections,
        is_relaying: bool,
        has_systemd: bool,
    ) -> Option<Self> {
        if agent.state() != HostState::Leaving && !is_relaying {
            return None;
        }

        let config = agent.configs().active();
        let drained_by = last_timeout_start(agent).unwrap_or(now) + config.timing.drain_timeout;
        let limit = agent
            .stop_deadline()
            .map_or(drained_by, |deadline| deadline.min(drained_by))
            .since(now);

        let (reason, limit) = match connections.count {
            _ if is_relaying => (Reason::Relaying, limit),
            0 => match agent.step_down_limit() {
                Some(limit) => (Reason::Hooks, limit),
                None => (
                    Reason::Handover,
                    setup::timing(config).expiry() * HANDOVER_EXPIRIES,
                ),
            },
            _ => (Reason::Connections(connections), limit),
        };

        let has_hooks = config.services.iter().any(|it| !it.role_hooks.is_empty());
        let remedy = match agent.stop_deadline() {
            // The host is leaving because of its configuration, and has not been told to stop.
            None => Remedy::Stop(config.timing.stop_timeout()),
            Some(_) if has_systemd && has_hooks => Remedy::SystemctlKillMain,
            Some(_) if has_systemd => Remedy::SystemctlKill,
            Some(_) if is_application_container() => Remedy::SignalInContainer,
            Some(_) => Remedy::SecondSignal,
        };

        Some(StopWait {
            reason,
            limit,
            remedy,
        })
    }
}

impl fmt::Display for StopWait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let limit_s = (self.limit.as_millis() as u64).div_ceil(1000);
        let awaited = match &self.reason {
            Reason::Handover => "another host to take over this host's clients".into(),
            Reason::Connections(open) => format!("{} to close", describe(open)),
            Reason::Relaying => "the router to stop sending VIP traffic to this host".into(),
            Reason::Hooks => return f.write_str(&hook_wait_text(self.limit)),
        };
        write!(f, "waiting up to {} for {awaited}", format_age(limit_s))?;

        match self.remedy {
            Remedy::SystemctlKill => {
                write!(f, "; to stop now, run `systemctl kill {}`", names().unit)
            }
            Remedy::SystemctlKillMain => write!(
                f,
                "; to stop once the role hooks have ended, run `systemctl kill --kill-who=main {}`",
                names().unit
            ),
            Remedy::SecondSignal => write!(f, "; to stop now, run `kill {}`", std::process::id()),
            Remedy::SignalInContainer => write!(
                f,
                "; to stop now, run `kill {}` inside the agent's container, not on its host",
                std::process::id()
            ),
            Remedy::Stop(timeout) => {
                write!(
                    f,
                    "; to wait at most {}, stop or restart the agent",
                    format_age(timeout.as_secs())
                )
            }
        }
    }
}

/// Decides when a wait is written to the log.
#[derive(Default)]
pub struct WaitLog {
    last: Option<LoggedWait>,
}

struct LoggedWait {
    began_at: Time,
    logged_at: Time,
    /// The reason as of the last update.
    reason: Reason,
}

impl WaitLog {
    /// Logs the wait if it is new or has not been mentioned for a while. Call this about once per
    /// second.
    pub fn update(&mut self, now: Time, wait: Option<StopWait>) {
        if let Some(wait) = self.due(now, wait) {
            tracing::info!("{wait}");
        }
    }

    /// Logs the connections that the agent was waiting for when the stop timeout expired.
    pub fn give_up(&mut self, now: Time) {
        if let Some(last) = self.last.take()
            && let Reason::Connections(open) = last.reason
        {
            let waited = format_age(now.since(last.began_at).as_secs() + 1);
            tracing::info!(
                "gave up {} after {waited}; `timing.stop_timeout` sets this limit",
                describe(&open)
            );
        }
    }

    fn due(&mut self, now: Time, wait: Option<StopWait>) -> Option<StopWait> {
        let Some(wait) = wait else {
            self.last = None;
            return None;
        };
        let Some(last) = &mut self.last else {
            self.last = Some(LoggedWait {
                began_at: now,
                logged_at: now,
                reason: wait.reason.clone(),
            });
            return Some(wait);
        };

        let has_new_reason = discriminant(&last.reason) != discriminant(&wait.reason);
        let interval = LOG_INTERVAL.max(last.logged_at.since(last.began_at) / 2);
        let is_due = has_new_reason || now.since(last.logged_at) >= interval;

        last.reason = wait.reason.clone();
        if is_due {
            last.logged_at = now;
        }
        is_due.then_some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn connections(count: u16) -> Reason {
        let mut open = LiveConnections::default();
        for port in 4000..4000 + count {
            open.add(
                Some(Duration::from_secs((5000 - port).into())),
                ([198, 51, 100, 7], port).into(),
            );
        }
        Reason::Connections(open)
    }

    fn wait(reason: Reason) -> StopWait {
        StopWait {
            reason,
            limit: Duration::from_millis(28_100),
            remedy: Remedy::SystemctlKill,
        }
    }

    #[test]
    fn names_the_reason_the_limit_and_the_way_out() {
        assert_eq!(
            wait(connections(1)).to_string(),
            "waiting up to 29 s for 1 open connection (from 198.51.100.7:4000) to close; to stop \
             now, run `systemctl kill onemac`"
        );
        let many = wait(connections(5)).to_string();
        assert!(
            many.contains(
                "(from 198.51.100.7:4000, 198.51.100.7:4001, 198.51.100.7:4002 and 2 more)"
            ),
            "{many}"
        );
    }

    #[test]
    fn way_out_spares_the_role_hooks() {
        let wait = StopWait {
            remedy: Remedy::SystemctlKillMain,
            ..wait(Reason::Handover)
        };
        let text = wait.to_string();
        assert!(text.ends_with("kill --kill-who=main onemac`"), "{text}");
    }

    #[test]
    fn long_wait_is_logged_at_growing_intervals() {
        let mut log = WaitLog::default();
        let mut is_logged = |seconds: u64, reason| {
            log.due(Time::from_millis(seconds * 1000), Some(wait(reason)))
                .is_some()
        };
        let logged: Vec<u64> = (0..100)
            .filter(|s| is_logged(*s, connections(100 - *s as u16)))
            .collect();
        assert_eq!(logged, [0, 10, 20, 30, 45, 68]);
        assert!(
            is_logged(100, Reason::Relaying),
            "a new reason is logged at once"
        );
    }
}
