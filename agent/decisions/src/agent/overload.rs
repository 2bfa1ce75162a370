//! Feeds health checks and load measurements to [`crate::overload`], and applies its conclusions.

use onemac_core::attempt::Attempt;
use onemac_core::load::RetryTimes;
use onemac_core::time::Time;

use super::Agent;
use crate::overload::{OwnState, SignalError, SocketReading, Verdict};

impl Agent {
    /// Records the result of a health check that finished at `at`. The check is identified by its
    /// service and index.
    pub fn record_check(
        &mut self,
        now: Time,
        at: Time,
        check: (&str, usize),
        result: Result<(), String>,
        attempt: Attempt,
    ) {
        if result.is_ok() {
            let config = self.configs.active();
            self.early_takeover.record_pass(at, config, check);
        }

        self.healths.record_run(check, result.is_ok());
        self.count_attempt(now, at, check, result, attempt);
    }

    /// Records that a check was due, but that its command was refused. It counts as passed if it was
    /// [passing](crate::health::HealthTracker::is_check_passing), and otherwise has this result,
    /// unless it has never run and no other host could serve.
    pub fn record_refused_check(
        &mut self,
        now: Time,
        at: Time,
        check: (&str, usize),
        result: Result<(), String>,
        attempt: Attempt,
    ) {
        let (service, index) = check;
        if self.healths.is_check_passing(service, index) {
            self.count_attempt(now, at, check, Ok(()), Attempt::default());
            return;
        }

        let service = self.configs.active().service(service);
        let is_waivable = service.is_some_and(|service| self.healths.is_waivable(service, index));
        match result {
            Err(error) if is_waivable => {
                if let Some(input) = self.healths.record_refusal(at, check, error) {
                    self.handle(now, input);
                }
            }
            result => self.count_attempt(now, at, check, result, attempt),
        }
    }

    /// Records that a check has failed because its command's files could not be examined in time.
    /// That is not a run, so a later refusal finds the check's last result unchanged.
    pub fn record_unexamined_check(
        &mut self,
        now: Time,
        at: Time,
        check: (&str, usize),
        result: Result<(), String>,
        attempt: Attempt,
    ) {
        self.count_attempt(now, at, check, result, attempt);
        self.healths.forget_refusal_if_failing(check);
    }

    /// Like [`Self::set_forwarding_failure`], if the only cause is that the real servers' checks
    /// are refused and have never run. This host then serves if no other one could.
    pub fn record_refused_servers(&mut self, now: Time, service: String, why: String) {
        if let Some(input) = self.healths.record_refused_servers(service, why.into()) {
            self.handle(now, input);
        }
    }

    fn count_attempt(
        &mut self,
        now: Time,
        at: Time,
        check: (&str, usize),
        result: Result<(), String>,
        attempt: Attempt,
    ) {
        let (service, _) = check;
        if let Some(relieved) = self.overloads.relieved_check(at, check, attempt) {
            let inputs = self.healths.readmit(at, service, &[relieved]);
            self.handle_all(now, inputs);
        }

        let own = self.own_state(service);
        let mut verdict = self.overloads.judge_attempt(at, check, attempt, own);

        if let Some(state) = self.overloads.get(service)
            && let Some(is_closed) = state.server.is_port_closed()
        {
            self.set_port_closed(now, service, is_closed);
        }

        if verdict != Verdict::Leave
            && let Some(excused) = self
                .overloads
                .excuse_by_comparison(at, &self.node, check, attempt, own)
        {
            verdict = Verdict::Excused;
            let inputs = self.healths.readmit(at, service, &[excused]);
            self.handle_all(now, inputs);
        }

        let input = match (verdict, result) {
            (Verdict::Excused, _) => self.healths.record_check_result(at, check, Ok(())),
            (Verdict::Leave, Err(error)) => self.healths.leave_on_trial(at, check, &error),
            (_, result) => self.healths.record_check_result(at, check, result),
        };
        if let Some(input) = input {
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
        if reading.as_ref().is_ok_and(|reading| reading.dropped > 0) {
            self.early_takeover.record_drops(now, service);
        }

        let Some(server) = self.overloads.server_mut(service) else {
            return;
        };
        server.sockets = Some(reading);
        let signal = server.update_signal(now);
        self.record_overload(now, service, signal);

        let own = self.own_state(service);
        self.overloads.update_hosts(now, &self.node, service, own);
        self.return_if_needed(now, service);
    }

    /// Records the percentage that a service's `load_signal` command has printed.
    pub fn record_load_command(&mut self, service: &str, percent: Result<u8, SignalError>) {
        if let Some(server) = self.overloads.server_mut(service) {
            server.command = Some(percent);
        }
    }

    /// Records the packets per second that `rate` returns for a host and a service. Call this with
    /// each reading. `rate` is only called during an overload.
    pub fn record_traffic(&mut self, rate: impl Fn(&str, &str) -> Option<f64>) {
        self.overloads.record_traffic(&self.node, rate);
    }

    pub(super) fn retry_times(&self) -> RetryTimes {
        self.overloads
            .retry_times(|service| self.healths.unhealthy_reason(service).is_none())
    }

    fn return_if_needed(&mut self, now: Time, service: &str) {
        let Some(checks) = self.overloads.end_failed_trial(now, service) else {
            return;
        };
        let inputs = self.healths.readmit(now, service, &checks);
        self.handle_all(now, inputs);

        if self.overloads.has_heavy_client(service) {
            self.shares.stop_shedding(self.overloads.leader_of(service));
        }
    }

    fn own_state(&self, service: &str) -> OwnState {
        let leader = self.overloads.leader_of(service);
        OwnState {
            is_healthy: self.healths.unhealthy_reason(service).is_none(),
            held_down_until: self.healths.held_down_until(service),
            shedding: self.shares.shedding(self.configs.active(), leader),
        }
    }
}
