//! Services with `preempt_delay`: a preferred host takes one back only after it could have served it for so long.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_core::time::Time;

/// The services of this host that have such a delay.
#[derive(Debug, Default)]
pub struct Returning(BTreeMap<String, Wait>);

#[derive(Debug)]
struct Wait {
    delay: Duration,
    /// End of the wait; none: the service does not wait.
    until: Option<Time>,
}

impl Returning {
    /// Follows a definition's services and their delays. Those that this one does not know yet wait from now on where `begins` says so.
    /// Returns those that wait, and those that need not wait any more.
    pub fn follow(
        &mut self,
        services: impl Iterator<Item = (String, Duration)>,
        begins: impl Fn(&String) -> bool,
        now: Time,
    ) -> (Vec<String>, Vec<String>) {
        let mut before = std::mem::take(&mut self.0);
        let mut begin = Vec::new();
        for (name, delay) in services {
            let known = before.remove(&name);
            let until = known.map_or_else(|| begins(&name).then(|| now + delay), |wait| wait.until);
            begin.extend(until.map(|_| name.clone()));
            self.0.insert(name, Wait { delay, until });
        }
        let ended = before.into_iter().filter(|(_, wait)| wait.until.is_some()).map(|(name, _)| name);
        (begin, ended.collect())
    }

    /// Notes that this host could serve the service from now on, and returns whether the service has to wait.
    pub fn waits(&mut self, service: &str, now: Time) -> bool {
        let Some(wait) = self.0.get_mut(service) else { return false };
        *wait.until.get_or_insert(now + wait.delay) > now
    }

    /// Notes that this host cannot serve the service.
    pub fn fell(&mut self, service: &str) {
        if let Some(wait) = self.0.get_mut(service) {
            wait.until = None;
        }
    }

    /// Whether no service has a delay.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Lets every service wait from now on; returns those that did not wait.
    pub fn begin_anew(&mut self, now: Time) -> Vec<String> {
        let begins = |(name, wait): (&String, &mut Wait)| {
            wait.until.replace(now + wait.delay).is_none().then(|| name.clone())
        };
        self.0.iter_mut().filter_map(begins).collect()
    }

    /// Returns the end of the wait of a service that waits.
    pub fn until(&self, service: &str) -> Option<Time> {
        self.0.get(service)?.until
    }

    /// When [`Self::ended`] is due.
    pub fn due(&self) -> Option<Time> {
        self.0.values().filter_map(|wait| wait.until).min()
    }

    /// Ends the waits that have lasted long enough, and those of services that are needed here; returns these services.
    pub fn ended(&mut self, now: Time, is_needed: impl Fn(&str) -> bool) -> Vec<String> {
        let is_over = |(name, wait): &(&String, &mut Wait)| {
            wait.until.is_some_and(|until| until <= now || is_needed(name))
        };
        let ended = self.0.iter_mut().filter(is_over).map(|(name, wait)| {
            wait.until = None;
            name.clone()
        });
        ended.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_service_waits_at_the_start_and_after_each_recovery() {
        let at = |seconds: u64| Time::from_millis(seconds * 1000);
        let minute = || [("web".to_owned(), Duration::from_secs(60))].into_iter();
        let mut returning = Returning::default();
        assert_eq!(returning.follow(minute(), |_| true, at(0)), (vec!["web".into()], vec![]));
        assert!(returning.waits("web", at(5)) && !returning.waits("other", at(5)));
        assert_eq!((returning.due(), returning.ended(at(59), |_| false)), (Some(at(60)), vec![]));
        assert_eq!((returning.ended(at(60), |_| false), returning.due()), (vec!["web".into()], None));
        returning.fell("web");
        assert!(returning.waits("web", at(100)));
        assert_eq!(returning.until("web"), Some(at(160)));
        // A reload changes nothing, but for a service without the key.
        assert_eq!(returning.follow(minute(), |_| false, at(101)), (vec!["web".into()], vec![]));
        assert_eq!(returning.follow([].into_iter(), |_| false, at(102)), (vec![], vec!["web".into()]));
        assert_eq!(returning.follow(minute(), |_| false, at(103)), (vec![], vec![]));
    }
}
