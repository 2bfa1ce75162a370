//! Feeds health checks and load measurements to [`crate::overload`], and applies its conclusions.

use onemac_core::attempt::Attempt;
use onemac_core::time::Time;

use super::Agent;
use crate::overload::{SignalError, SocketReading};

impl Agent {
    /// Records the result of a health check that finished at `at`. The check is identified by its
    /// service and index.
    pub fn record_check(
        &mut self,
        now: Time,
        at: Time,
        (service, index): (&str, usize),
        mut result: Result<(), String>,
        attempt: Attempt,
    ) {
        if let Some(state) = self.overloads.get_mut(service) {
            if state.record_attempt(at, index, attempt) {
                result = Ok(());
            }
            if let Some(is_closed) = state.is_port_closed() {
                self.set_port_closed(now, service, is_closed);
            }
        }

        if let Some(input) = self
            .healths
            .record_check_result(at, (service, index), result)
        {
            self.handle(now, input);
        }
    }

    /// Records a reading of a service's sockets, and publishes its load signal. Call this once per
    /// [`crate::overload::READING_INTERVAL`].
    pub fn record_sockets(
        &mut self,
        now: Time,
        service: &str,
        reading: Result<SocketReading, SignalError>,
    ) {
        let Some(state) = self.overloads.get_mut(service) else {
            return;
        };
        state.sockets = Some(reading);
        state.update_hosts(now, &self.node);

        let signal = state.update_signal(now);
        self.record_overload(now, service, signal);
    }

    /// Records the percentage that a service's `load_signal` command has printed.
    pub fn record_load_command(&mut self, service: &str, percent: Result<u8, SignalError>) {
        if let Some(state) = self.overloads.get_mut(service) {
            state.command = Some(percent);
        }
    }
}
