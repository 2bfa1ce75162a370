//! Implements `preempt_delay`: a preferred host only takes a service back after it has been able to
//! serve it for that long.
//!
//! A reload that adds `preempt` moves the service to the preferred host at once, even with a
//! `preempt_delay`. A reload that removes `preempt` can move it too, if the preferred host was
//! waiting out its delay or the same edit reorders `hosts`.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

/// Timers for this host's services that have a `preempt_delay`.
#[derive(Debug, Default)]
pub struct PreemptDelays(BTreeMap<String, Wait>);

#[derive(Debug)]
struct Wait {
    delay: Duration,
    /// When the delay ends, or `None` if the service is not waiting.
    until: Option<Time>,
}

impl PreemptDelays {
    /// Updates the services and their delays from the configuration. A newly added service starts
    /// waiting now if `begins` returns `true` for it.
    ///
    /// Returns the services that are waiting and the services that no longer need to wait.
    pub fn sync_services(
        &mut self,
        services: impl Iterator<Item = (String, Duration)>,
        begins: impl Fn(&String) -> bool,
        now: Time,
    ) -> (Vec<String>, Vec<String>) {
        let mut before = std::mem::take(&mut self.0);
        let mut waiting = Vec::new();
        for (name, delay) in services {
            let until = match before.remove(&name) {
                Some(wait) => wait.until,
                None if begins(&name) => Some(now + delay),
                None => None,
            };
            if until.is_some() {
                waiting.push(name.clone());
            }
            self.0.insert(name, Wait { delay, until });
        }

        let ended = before
            .into_iter()
            .filter(|(_, wait)| wait.until.is_some())
            .map(|(name, _)| name);
        (waiting, ended.collect())
    }

    /// Records that this host is now able to serve the service, and returns whether the service has
    /// to wait.
    pub fn record_healthy(&mut self, service: &str, now: Time) -> bool {
        let Some(wait) = self.0.get_mut(service) else {
            return false;
        };
        *wait.until.get_or_insert(now + wait.delay) > now
    }

    /// Records that this host cannot serve the service.
    pub fn record_unhealthy(&mut self, service: &str) {
        if let Some(wait) = self.0.get_mut(service) {
            wait.until = None;
        }
    }

    /// Whether no service has a delay.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Restarts the delay of every service, and returns the services that were not already waiting.
    pub fn restart_all(&mut self, now: Time) -> Vec<String> {
        let mut started = Vec::new();
        for (name, wait) in &mut self.0 {
            if wait.until.is_none() {
                started.push(name.clone());
            }
            wait.until = Some(now + wait.delay);
        }
        started
    }

    /// Returns when the service's delay ends, or `None` if it is not waiting.
    pub fn delayed_until(&self, service: &str) -> Option<Time> {
        self.0.get(service)?.until
    }

    /// Returns when [`Self::take_finished`] should next be called.
    pub fn next_deadline(&self) -> Option<Time> {
        self.0.values().filter_map(|wait| wait.until).min()
    }

    /// Ends the delays that have elapsed and those of services that this host is needed for.
    /// Returns the affected services.
    pub fn take_finished(&mut self, now: Time, is_needed: impl Fn(&str) -> bool) -> Vec<String> {
        let mut finished = Vec::new();
        for (name, wait) in &mut self.0 {
            let Some(until) = wait.until else { continue };
            if until <= now || is_needed(name) {
                wait.until = None;
                finished.push(name.clone());
            }
        }
        finished
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_applies_at_startup_and_after_each_recovery() {
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        let minute = || [("web".to_owned(), Duration::from_mins(1))].into_iter();
        let mut returning = PreemptDelays::default();
        assert_eq!(
            returning.sync_services(minute(), |_| true, at(0)),
            (vec!["web".into()], vec![])
        );
        assert!(
            returning.record_healthy("web", at(5)) && !returning.record_healthy("other", at(5))
        );
        assert_eq!(
            (
                returning.next_deadline(),
                returning.take_finished(at(59), |_| false)
            ),
            (Some(at(60)), vec![])
        );
        assert_eq!(
            (
                returning.take_finished(at(60), |_| false),
                returning.next_deadline()
            ),
            (vec!["web".into()], None)
        );
        returning.record_unhealthy("web");
        assert!(returning.record_healthy("web", at(100)));
        assert_eq!(returning.delayed_until("web"), Some(at(160)));
        // A reload has no effect unless it removes the service's `preempt_delay`.
        assert_eq!(
            returning.sync_services(minute(), |_| false, at(101)),
            (vec!["web".into()], vec![])
        );
        assert_eq!(
            returning.sync_services([].into_iter(), |_| false, at(102)),
            (vec![], vec!["web".into()])
        );
        assert_eq!(
            returning.sync_services(minute(), |_| false, at(103)),
            (vec![], vec![])
        );
    }
}
