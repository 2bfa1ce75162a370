//! Decides which core events become operator events ([`Events`]), and suppresses duplicates. The
//! protocol's own steps are logged only at the debug level. Their messages are defined in
//! [`crate::observe::conditions::event`].

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::{Event, HoldReason};
use onemac_core::time::Time;
use onemac_decisions::configs::changed_keys;

use super::shares::Shares;
use crate::observe::conditions::codes::cluster::HOST_DOWN;
use crate::observe::conditions::event::{admin_change, describe, describe_update_stall, hold_text};
use crate::observe::events::{Events, Kind, Level, NewEvent};

/// Idle time after which a handover is reported even if it has not finished. All of its steps are
/// reported as one event.
const QUIET: Duration = Duration::from_secs(1);
/// Quiet period after which another machine using this host's name is reported again.
const DUPLICATE_NAME_QUIET_PERIOD: Duration = Duration::from_secs(10);

/// Tracks the events reported so far, to avoid duplicates.
#[derive(Default)]
pub struct EventLog {
    events: Events,
    started: bool,
    /// Process ID of the previous agent, if it has crashed.
    crashed_pid: Option<u32>,
    /// Whether the previous event was the kernel rejecting a change.
    refused: bool,
    /// Time of the last message from another machine using this host's name.
    duplicate_name_at: Option<Time>,
    is_held_down: bool,
    /// Hosts reported as down.
    down: BTreeSet<String>,
    /// Hosts reported as alive.
    alive: BTreeSet<String>,
    /// Services reported as unhealthy, as (host, service) pairs. A host of `None` is the local
    /// host.
    unhealthy: BTreeSet<(Option<String>, String)>,
    /// Time of the latest step of a handover that has not been reported yet.
    last_move_at: Option<Time>,
    /// The shares that were last reported.
    shares: Shares,
    /// Number of services in the active configuration.
    pub service_count: usize,
}

impl EventLog {
    pub fn new(events: Events) -> Self {
        EventLog {
            events,
            ..EventLog::default()
        }
    }

    /// Sets the shares that this agent has taken over from the previous one.
    pub fn with_shares(self, shares: Shares) -> Self {
        EventLog { shares, ..self }
    }

    /// Sets the process ID of a previous agent that has crashed, which the start event reports.
    pub fn with_crash(self, crashed_pid: Option<u32>) -> Self {
        EventLog {
            crashed_pid,
            ..self
        }
    }

    /// Reports that a configuration has become active, unless only its ID is new.
    pub fn report_config(&self, old: &ClusterConfig, new: &ClusterConfig) {
        let keys = changed_keys(old, new);
        if !keys.is_empty() {
            let text = format!(
                "the new configuration is active; changed: {}",
                keys.join(", ")
            );
            self.events
                .emit(NewEvent::new(Kind::Config, Level::Info, text));
        }
    }

    /// Logs an event from the core.
    pub fn record(&mut self, now: Time, event: &Event) {
        if self.check_repeat(now, event) {
            return;
        }

        let (level, text) = match event {
            Event::AdminChange {
                host,
                weight,
                drained,
            } => {
                let is_fully_drained = drained.len() == self.service_count;
                let text = admin_change(host.as_deref(), *weight, drained, is_fully_drained);
                (Level::Info, text)
            }
            Event::Started { .. } | Event::Resumed { .. } => self.describe_start(event),
            _ => describe(event),
        };
        self.report(now, event, level, text);
    }

    /// Logs a stall that the agent's own nftables update has caused.
    pub fn record_update_stall(&mut self, now: Time, event: &Event) {
        let (level, text) = describe_update_stall(event);
        self.report(now, event, level, text);
    }

    fn report(&mut self, now: Time, event: &Event, level: Level, text: String) {
        let ends_outage = match event {
            Event::HostAlive { host, .. } => self.down.remove(host),
            _ => false,
        };

        match self.track_and_classify(now, event) {
            Some(kind) => self.events.emit(NewEvent {
                kind,
                level,
                host: host(event).cloned(),
                service: service(event).cloned(),
                servers: Vec::new(),
                code: ends_outage.then(|| HOST_DOWN.id.into()),
                subject: None,
                text,
            }),
            None => log_only(event, level, &text),
        }
    }

    fn describe_start(&mut self, event: &Event) -> (Level, String) {
        let (level, text) = describe(event);
        let Some(pid) = self.crashed_pid.take() else {
            return (level, text);
        };

        let crash = format!("started after a crash (process {pid} failed or was killed)");
        (Level::Warning, format!("{crash}; {text}"))
    }

    /// Remembers the events that come in bursts, and returns whether this one continues a burst.
    fn check_repeat(&mut self, now: Time, event: &Event) -> bool {
        let was_refused = self.refused;
        self.refused = *event == Event::KernelRefused;

        match event {
            // The core retries a rejected change ten times per second.
            Event::KernelRefused => was_refused,
            // Every heartbeat from a machine using this host's name triggers this event.
            Event::DuplicateName { .. } => {
                let previous = self.duplicate_name_at.replace(now);
                previous.is_some_and(|at| now.since(at) < DUPLICATE_NAME_QUIET_PERIOD)
            }
            _ => false,
        }
    }

    /// Logs the start and the end of this host's hold-down.
    pub fn report_hold_down(&mut self, is_held_down: bool) {
        if is_held_down && !self.is_held_down {
            tracing::info!(
                "this host is held down after repeated pauses or network faults: it gets new \
                 clients only if no other host can serve them, and returns automatically after 10 \
                 s to 5 min without a fault"
            );
        } else if !is_held_down && self.is_held_down {
            tracing::info!("this host is no longer held down");
        }
        self.is_held_down = is_held_down;
    }

    /// Reports a handover once it has finished or has come to a halt.
    pub fn report_shares(
        &mut self,
        now: Time,
        is_settled: impl FnOnce() -> bool,
        current: impl FnOnce() -> Shares,
    ) {
        let Some(last_step) = self.last_move_at else {
            return;
        };
        if now.since(last_step) < QUIET && !is_settled() {
            return;
        }
        self.last_move_at = None;

        let before = std::mem::replace(&mut self.shares, current());
        if let Some(text) = self.shares.describe_change(&before) {
            self.events
                .emit(NewEvent::new(Kind::SlicesMoved, Level::Info, text));
        }
    }

    /// Updates what is known about hosts, health and moving slices. Returns the operator event
    /// kind, or `None` if the event is only logged or has already been reported.
    fn track_and_classify(&mut self, now: Time, event: &Event) -> Option<Kind> {
        let kind = match event {
            // Report only the first start. Later incarnations are caused by events that have
            // already been reported.
            Event::Started { .. } => {
                // The clients of the previous incarnation were lost along with it.
                self.last_move_at = None;
                self.shares = Shares::default();

                if self.started {
                    return None;
                }
                self.started = true;
                Kind::Started
            }
            Event::Resumed { .. } => {
                self.started = true;
                Kind::Restarted
            }
            Event::ViewChanged { .. }
            | Event::Agreed { .. }
            | Event::ConfigChanged
            | Event::DuplicateName { .. }
            | Event::Holding { .. } => return None,
            Event::HostAlive { host, .. } => {
                return self.alive.insert(host.clone()).then_some(Kind::HostAlive);
            }
            Event::HostDown { host, .. } | Event::HostIsolated { host } => {
                self.forget(host);
                self.down.insert(host.clone());
                Kind::HostDown
            }
            Event::Left { host } => {
                if let Some(host) = host {
                    self.forget(host);
                }
                Kind::HostLeft
            }
            Event::SlicesMoved { .. } => {
                self.last_move_at = Some(now);
                return None;
            }
            Event::Health { health_failure, .. } => {
                let key = (
                    host(event).cloned(),
                    service(event).cloned().unwrap_or_default(),
                );
                return match health_failure {
                    None => self.unhealthy.remove(&key).then_some(Kind::ServiceHealthy),
                    Some(why) if why.is_standby() => {
                        self.unhealthy.remove(&key).then_some(Kind::ServiceHealthy)
                    }
                    Some(why) if !why.is_fault() => None,
                    Some(_) => self.unhealthy.insert(key).then_some(Kind::ServiceUnhealthy),
                };
            }
            Event::DeliveryChanged { no_delivery: true } | Event::PacketLoss => {
                Kind::DeliveryFailed
            }
            Event::DeliveryChanged { no_delivery: false } => Kind::DeliveryRestored,
            Event::KernelRefused => Kind::KernelRefused,
            // The core reports every long stall as `Paused`, and also as `Stalled` if the lease has
            // expired.
            Event::Paused { .. } => Kind::Stalled,
            Event::Stalled { .. }
            | Event::PeerStalled { .. }
            | Event::LeaseExpired
            | Event::RenewalFailed => Kind::LeaseExpired,
            Event::Isolated
            | Event::Unreachable
            | Event::Outvoted { .. }
            | Event::NewerVersion { .. } => Kind::Rejoining,
            Event::AdminChange { .. } => Kind::Operator,
            Event::LeaveCancelled { .. } => Kind::ShutdownCancelled,
            Event::Leaving { .. } => Kind::HostLeaving,
        };
        Some(kind)
    }

    /// Clears the liveness and health state of a host that is down or has left.
    fn forget(&mut self, host: &str) {
        self.alive.remove(host);
        self.unhealthy.retain(|(on, _)| on.as_deref() != Some(host));
    }
}

/// Logs a core event that does not become an operator event.
fn log_only(event: &Event, level: Level, text: &str) {
    match event {
        Event::ViewChanged { .. } | Event::Agreed { .. } | Event::SlicesMoved { .. } => {
            tracing::debug!("{text}");
        }
        // The core compares IDs, which may differ for a moment although the configurations are the
        // same. `report_config` and the problem tracker report the real differences.
        Event::ConfigChanged
        | Event::Holding {
            why: HoldReason::Config { .. },
        } => tracing::debug!("{text}"),
        // Brief waits occur on every start. If one persists, the problem tracker reports it with
        // advice.
        Event::Holding {
            why: HoldReason::Isolated,
        } => {
            tracing::info!(
                "this host is waiting for traffic from another machine before it serves"
            );
        }
        Event::Holding { why } => tracing::info!("{}", hold_text(why).what),
        _ if level == Level::Info => tracing::info!("{text}"),
        _ => tracing::warn!("{text}"),
    }
}

/// Returns the remote host that an event refers to, or `None` if it refers to the local host.
fn host(event: &Event) -> Option<&String> {
    match event {
        Event::HostAlive { host, .. }
        | Event::HostDown { host, .. }
        | Event::HostIsolated { host } => Some(host),
        Event::Leaving { host }
        | Event::LeaveCancelled { host }
        | Event::Left { host }
        | Event::Health { host, .. }
        | Event::AdminChange { host, .. } => host.as_ref(),
        _ => None,
    }
}

fn service(event: &Event) -> Option<&String> {
    match event {
        Event::Health { service, .. } => Some(service),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::conditions::Unhealthy;

    fn reported(log: &EventLog) -> Vec<(Kind, String, String)> {
        log.events
            .after(0)
            .into_iter()
            .map(|event| (event.kind, event.host, event.text))
            .collect()
    }

    #[test]
    fn health_changes_are_reported_once() {
        let mut log = EventLog::new(Events::new("c", "me"));
        let health = |host: Option<&str>, why: Option<&str>| Event::Health {
            host: host.map(Into::into),
            service: "dns".into(),
            health_failure: why.map(Into::into),
        };
        let (here, there) = (|why| health(None, why), |why| health(Some("b"), why));
        // Every agent emits these events at startup, both locally and on other hosts.
        let pending = &*Unhealthy::Pending.encode();
        for event in [
            here(Some(pending)),
            here(None),
            there(Some(pending)),
            there(None),
        ] {
            log.record(Time(0), &event);
        }
        assert_eq!(reported(&log), []);
        for event in [
            here(Some("refused")),
            here(Some("timeout")),
            there(Some("SERVFAIL")),
            here(None),
        ] {
            log.record(Time(0), &event);
        }
        let events: Vec<_> = reported(&log)
            .into_iter()
            .map(|(kind, host, _)| (kind, host))
            .collect();
        let at = |kind, host: &str| (kind, host.to_owned());
        assert_eq!(
            events,
            [
                at(Kind::ServiceUnhealthy, "me"),
                at(Kind::ServiceUnhealthy, "b"),
                at(Kind::ServiceHealthy, "me")
            ]
        );
    }

    #[test]
    fn handover_is_reported_once_when_it_has_settled_or_halted() {
        for (settles_ms, expected_ms) in [(1000, 1000), (9000, 1900)] {
            let mut log =
                EventLog::new(Events::new("c", "me")).with_shares(Shares::example(50, 50));
            for ms in (0..3000).step_by(100) {
                if [0, 500, 900].contains(&ms) {
                    log.record(
                        Time::from_millis(ms),
                        &Event::SlicesMoved {
                            acquired: 9,
                            released: 0,
                            owned: 9,
                        },
                    );
                }
                log.report_shares(
                    Time::from_millis(ms),
                    || ms >= settles_ms,
                    || Shares::example(100, 100),
                );
                assert_eq!(
                    reported(&log).len(),
                    usize::from(ms >= expected_ms),
                    "after {ms} ms"
                );
            }
            let text = "this host now serves 100 % of the clients of web (was 50 %)";
            assert_eq!(
                reported(&log),
                [(Kind::SlicesMoved, "me".into(), text.into())]
            );
        }
    }

    #[test]
    fn host_up_is_reported_once_per_outage() {
        let mut log = EventLog::new(Events::new("c", "me"));
        let alive = |incarnation| Event::HostAlive {
            host: "b".into(),
            incarnation,
        };
        let down = Event::HostDown {
            host: "b".into(),
            silent_ms: 900,
        };
        for event in [alive(1), alive(2), down, alive(3)] {
            log.record(Time(0), &event);
        }
        let kinds: Vec<Kind> = reported(&log).into_iter().map(|(kind, ..)| kind).collect();
        assert_eq!(kinds, [Kind::HostAlive, Kind::HostDown, Kind::HostAlive]);

        let events = log.events.after(0);
        let codes = Vec::from_iter(events.iter().map(|event| event.code.as_deref()));
        assert_eq!(codes, [None, Some("host-down"), Some("host-down")]);
    }
}
