//! Carries out the departures and returns that [`crate::overload`] decides on.

use onemac_config::Check;
use onemac_core::node::Input;
use onemac_core::time::Time;

use super::HealthTracker;

impl HealthTracker {
    /// Makes a check fail at once, by recording the timeouts that were excused.
    pub(crate) fn leave_on_trial(
        &mut self,
        at: Time,
        (service, index): (&str, usize),
        error: &str,
    ) -> Option<Input> {
        let fall = self.checked.get(service)?.get(index)?.check.fall;
        let mut input = None;
        for _ in 0..fall {
            let result = Err(format!("overloaded: {error}"));
            input = self
                .record_check_result(at, (service, index), result)
                .or(input);
        }

        // Without clients, the check may pass before the peers have noticed the additional load.
        let state = self.checked.get_mut(service)?.get_mut(index)?;
        state.health.restart_hold_down(at);
        input
    }

    /// Makes these checks of a service pass at once.
    pub(crate) fn readmit(&mut self, now: Time, service: &str, checks: &[Check]) -> Vec<Input> {
        self.update_checks(now, |name, state| {
            if name == service && checks.contains(&state.check) && !state.health.is_healthy() {
                state.assume_healthy(now)
            } else {
                None
            }
        })
    }
}
