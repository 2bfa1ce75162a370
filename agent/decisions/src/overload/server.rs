//! What the checks, the sockets and the `load_signal` command say about the server on this host.

use std::time::Duration;

use onemac_config::{AllFailed, Check, CheckKind, Mode, Service};
use onemac_core::attempt::{Attempt, Ending};
use onemac_core::load::OVERLOADED_PER_MILLE;
use onemac_core::time::Time;

use super::debounced::Debounced;
use super::signal::{SignalError, SocketReading, UNQUANTIFIED_PER_MILLE, measured};
use super::timeouts::CheckHistory;

/// The server of one service on this host.
#[derive(Debug, Default)]
pub struct LocalServer {
    pub(super) config: Service,
    checks: Vec<CheckHistory>,
    /// The latest reading of the sockets.
    pub(crate) sockets: Option<Result<SocketReading, SignalError>>,
    /// The latest percentage from the `load_signal` command.
    pub(crate) command: Option<Result<u8, SignalError>>,
    last_error: Option<SignalError>,
    missing_signal: Debounced,
}

impl LocalServer {
    /// Returns why this host has had no signal for several seconds.
    pub fn signal_error(&self) -> Option<&SignalError> {
        self.last_error
            .as_ref()
            .filter(|_| self.missing_signal.is_set)
    }

    /// Follows a new configuration, and starts afresh if the server is measured differently.
    pub(super) fn reconfigure(&mut self, config: &Service) {
        if self.config.check != config.check || self.config.load_signal != config.load_signal {
            *self = LocalServer::default();
            self.checks
                .resize_with(config.check.len(), CheckHistory::default);
        }
        self.config = config.clone();
    }

    /// Records an attempt of the check with this index. Returns whether it is a timeout that may be
    /// excused.
    pub(super) fn record_attempt(
        &mut self,
        at: Time,
        index: usize,
        attempt: Attempt,
        is_healthy: bool,
    ) -> bool {
        // The result may refer to a previous configuration.
        let Some(history) = self.checks.get_mut(index) else {
            return false;
        };

        history.record(at, &self.config.check[index], attempt, is_healthy);
        history.is_excusable && self.tolerates_timeouts()
    }

    /// Returns whether the server was too busy for the latest attempt of any check.
    pub(super) fn is_busy(&self) -> bool {
        self.checks.iter().any(|history| history.is_excusable)
    }

    /// Returns whether the check with this index has timed out `fall` times in a row.
    pub(super) fn fails_without_excuses(&self, index: usize) -> bool {
        self.checks[index].failures_in_a_row >= self.config.check[index].fall
    }

    /// Returns the longest retry time of the checks that fail without excuses.
    pub(super) fn retry_time(&self) -> Option<Duration> {
        let failing = (0..self.checks.len()).filter(|index| self.fails_without_excuses(*index));
        failing
            .filter_map(|index| self.checks[index].retry_time)
            .max()
    }

    /// Lets a passed retry make up for the failures of the check with this index, and returns the
    /// check. Returns `None` if those failures must count.
    pub(super) fn accept_retry(&mut self, index: usize, is_held_down: bool) -> Option<Check> {
        let history = self.checks.get(index)?;
        let has_timed_out = history.last_ending == Some(Ending::TimedOut);
        // A single restart must not enforce a long hold-down that earlier timeouts have built up.
        let is_held_down_for_errors = is_held_down && history.has_repeated_hard_failures();
        if !has_timed_out || is_held_down_for_errors || !self.tolerates_timeouts() {
            return None;
        }

        self.checks[index].forget_errors();
        Some(self.config.check[index].clone())
    }

    /// Returns the checks for which the server was too busy, unless it has broken down since.
    pub(super) fn merely_slow_checks(&self, now: Time) -> Vec<Check> {
        let checks = self.config.check.iter().zip(&self.checks);
        checks
            .filter(|(_, history)| history.is_merely_slow(now) && self.tolerates_timeouts())
            .map(|(check, _)| check.clone())
            .collect()
    }

    /// Returns the check with this index, if rejections have only just made it fail.
    pub(super) fn just_rejected_check(&self, index: usize) -> Option<&Check> {
        let check = self.config.check.get(index)?;
        self.checks[index]
            .has_just_failed_by_rejections(check)
            .then_some(check)
    }

    /// Returns whether a check's latest failures were all timeouts or rejections.
    pub(super) fn may_have_failed_from_load(&self, check: &Check) -> bool {
        let mut checks = self.config.check.iter().zip(&self.checks);
        self.tolerates_timeouts()
            && checks.any(|(other, history)| other == check && !history.has_hard_failure())
    }

    /// Returns whether the server's ports are closed, or `None` if that is not known yet.
    ///
    /// They are if all checks on the service's own ports are refused. Without such a check, they
    /// are closed if nothing listens on them. They never count as closed if a check has `role` or
    /// `active_only`.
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
            Some(_) => self
                .command
                .clone()?
                .map(|percent| measured(u16::from(percent) * 10)),
            None => self.built_in_signal(now)?,
        };

        self.missing_signal.record(now, signal.is_err());
        if let Err(error) = &signal {
            self.last_error = Some(error.clone());
        }
        signal.ok()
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
            .any(|check| check.role.is_some() || check.active_only)
    }

    fn uses_service_port(&self, check: &Check) -> bool {
        let ports = &self.config.ports;
        match check.port {
            Some(port) => ports.is_empty() || ports.iter().any(|range| range.contains(port)),
            None => !matches!(check.kind, CheckKind::Exec { .. }),
        }
    }
}
