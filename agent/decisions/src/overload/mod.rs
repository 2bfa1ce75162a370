//! Recognises overloaded servers, from their sockets, their health checks or a command.
//!
//! Taking a busy host out of service would only overload the others more, so its timeouts are
//! excused. That changes the health that a host reports, not how owners follow from the reports,
//! so it also works beside older releases.

mod signal;
#[cfg(test)]
mod tests;
mod timeouts;

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::{AllFailed, Check, CheckKind, ClusterConfig, Mode, Service};
use onemac_core::attempt::{Attempt, Ending};
use onemac_core::load::OVERLOADED_PER_MILLE;
use onemac_core::node::Node;
use onemac_core::time::Time;

use self::signal::UNQUANTIFIED_PER_MILLE;
pub use self::signal::{SignalError, SocketReading};
use self::timeouts::CheckHistory;

/// Time between two readings of the sockets, and between two runs of a `load_signal` command.
pub const READING_INTERVAL: Duration = Duration::from_secs(1);

/// By how many the bad readings must outnumber the good ones to raise a warning, and the other way
/// round to clear it.
pub const WARNING_READINGS: u8 = 5;

/// How long after an overload timeouts cause no hold-down. This covers a host that fails just as a
/// surge ends.
const AFTERMATH: Duration = Duration::from_secs(30);

/// What this host knows about the load of each service.
#[derive(Debug, Default)]
pub struct Overloads {
    services: BTreeMap<String, ServiceOverload>,
}

impl Overloads {
    /// Returns the state of a service.
    pub fn get(&self, service: &str) -> Option<&ServiceOverload> {
        self.services.get(service)
    }

    pub(crate) fn get_mut(&mut self, service: &str) -> Option<&mut ServiceOverload> {
        self.services.get_mut(service)
    }

    /// Returns whether a check's hold-down must end, because timeouts caused it and a peer is
    /// overloaded.
    pub(crate) fn waives_hold_down(&self, now: Time, service: &str, check: &Check) -> bool {
        let Some(state) = self.get(service) else {
            return false;
        };

        let mut checks = state.config.check.iter().zip(&state.checks);
        let has_timed_out =
            checks.any(|(other, history)| other == check && !history.has_hard_failure);
        has_timed_out && now < state.needs_all_hosts_until && state.tolerates_timeouts()
    }

    /// Follows a new configuration. A service keeps its state unless it is measured differently.
    pub(crate) fn sync(&mut self, config: &ClusterConfig) {
        let mut before = std::mem::take(&mut self.services);
        for service in config
            .services
            .iter()
            .filter(|service| service.backends.is_none())
        {
            let state = match before.remove(&service.name) {
                Some(old)
                    if old.config.check == service.check
                        && old.config.load_signal == service.load_signal =>
                {
                    ServiceOverload {
                        config: service.clone(),
                        ..old
                    }
                }
                _ => ServiceOverload::new(service),
            };
            self.services.insert(service.name.clone(), state);
        }
    }
}

/// What this host knows about the load of one service.
#[derive(Debug, Default)]
pub struct ServiceOverload {
    config: Service,
    checks: Vec<CheckHistory>,
    /// The latest reading of the sockets.
    pub(crate) sockets: Option<Result<SocketReading, SignalError>>,
    /// The latest percentage from the `load_signal` command.
    pub(crate) command: Option<Result<u8, SignalError>>,
    last_error: Option<SignalError>,
    missing_signal: Debounced,
    /// Whether each host that gets clients and has a signal is overloaded.
    hosts: BTreeMap<String, Debounced>,
    needs_all_hosts_until: Time,
}

impl ServiceOverload {
    fn new(config: &Service) -> Self {
        ServiceOverload {
            config: config.clone(),
            checks: config
                .check
                .iter()
                .map(|_| CheckHistory::default())
                .collect(),
            ..ServiceOverload::default()
        }
    }

    /// Returns the hosts that have been overloaded for several seconds.
    pub fn overloaded_hosts(&self) -> Vec<String> {
        self.hosts_where(|overload| overload.is_set)
    }

    /// Returns the hosts that serve clients and keep up with them.
    pub fn hosts_with_room(&self) -> Vec<String> {
        self.hosts_where(|overload| overload.score == 0)
    }

    /// Returns why this host has had no signal for several seconds.
    pub fn signal_error(&self) -> Option<&SignalError> {
        self.last_error
            .as_ref()
            .filter(|_| self.missing_signal.is_set)
    }

    /// Records an attempt of the check with this index. Returns whether it counts as passed
    /// although it has timed out.
    pub(crate) fn record_attempt(&mut self, at: Time, index: usize, attempt: Attempt) -> bool {
        // The result may refer to a previous configuration.
        let Some(history) = self.checks.get_mut(index) else {
            return false;
        };

        let is_busy = history.record(at, &self.config.check[index], attempt);
        is_busy && self.tolerates_timeouts()
    }

    /// Returns whether the server's ports are closed, or `None` if that is not known yet.
    pub(crate) fn is_port_closed(&self) -> Option<bool> {
        if self.has_standby_check() {
            return Some(false);
        }

        let mut endings = Vec::new();
        for (check, history) in self.config.check.iter().zip(&self.checks) {
            if self.uses_service_port(check) {
                endings.push(history.last_ending?);
            }
        }

        if endings.is_empty() {
            return Some(*self.sockets.as_ref()? == Err(SignalError::NoSockets));
        }
        Some(endings.iter().all(|ending| *ending == Ending::Refused))
    }

    /// Returns the signal to publish, in thousandths. Call this once for each reading.
    pub(crate) fn update_signal(&mut self, now: Time) -> Option<u16> {
        let signal = match self.config.load_signal {
            Some(_) => self.command.clone()?.map(|percent| u16::from(percent) * 10),
            None => self.built_in_signal(now)?,
        };

        self.missing_signal.record(signal.is_err());
        if let Err(error) = &signal {
            self.last_error = Some(error.clone());
        }
        signal.ok()
    }

    /// Takes note of the signals that the hosts publish. Call this once for each reading.
    pub(crate) fn update_hosts(&mut self, now: Time, node: &Node) {
        let mut before = std::mem::take(&mut self.hosts);
        for host in node.eligible_hosts(&self.config.name) {
            let load = node.load_of(host, &self.config.name);
            if load.overload_per_mille.is_none() {
                continue;
            }

            let mut overload = before.remove(host).unwrap_or_default();
            overload.record(load.is_overloaded());
            // A hung server overflows its socket too, until it loses its clients. That must not
            // end its own hold-down.
            if overload.is_set && node.is_peer_alive(host) {
                self.needs_all_hosts_until = now + AFTERMATH;
            }
            self.hosts.insert(host.to_owned(), overload);
        }
    }

    fn built_in_signal(&mut self, now: Time) -> Option<Result<u16, SignalError>> {
        let dropped = self.sockets.clone()?.map(SocketReading::per_mille);

        // Drops explain the slow checks, which must not keep the signal up once the drops end.
        if matches!(dropped, Ok(OVERLOADED_PER_MILLE..)) {
            for history in &mut self.checks {
                history.forget_overload();
            }
        }

        // The kernel drops nothing if the server sheds load or queues requests itself.
        let is_check_slow = self
            .checks
            .iter()
            .any(|history| history.shows_overload(now));
        if is_check_slow {
            return Some(Ok(UNQUANTIFIED_PER_MILLE));
        }
        Some(dropped)
    }

    fn tolerates_timeouts(&self) -> bool {
        self.config.mode == Mode::Shared
            && self.config.all_failed == AllFailed::Serve
            && !self.has_standby_check()
    }

    fn has_standby_check(&self) -> bool {
        self.config
            .check
            .iter()
            .any(|check| check.role || check.active_only)
    }

    fn uses_service_port(&self, check: &Check) -> bool {
        let ports = &self.config.ports;
        match check.port {
            Some(port) => ports.is_empty() || ports.iter().any(|range| range.contains(port)),
            None => !matches!(check.kind, CheckKind::Exec { .. }),
        }
    }

    fn hosts_where(&self, matches: impl Fn(&Debounced) -> bool) -> Vec<String> {
        let hosts = self.hosts.iter().filter(|(_, overload)| matches(overload));
        hosts.map(|(host, _)| host.clone()).collect()
    }
}

/// A flag that changes only after [`WARNING_READINGS`].
#[derive(Debug, Default)]
struct Debounced {
    score: u8,
    is_set: bool,
}

impl Debounced {
    fn record(&mut self, is_bad: bool) {
        if is_bad {
            self.score = WARNING_READINGS.min(self.score + 1);
            self.is_set |= self.score == WARNING_READINGS;
        } else {
            self.score = self.score.saturating_sub(1);
            self.is_set &= self.score > 0;
        }
    }
}
