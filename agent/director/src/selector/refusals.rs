//! Tells servers that have failed from those whose check could never be run.
//!
//! Both are unhealthy. But if a refused command is all that keeps a director from having servers,
//! it may serve when no other director can, and then sends clients to all of them.

use onemac_core::time::Time;

use super::{Evaluation, Selector, resume_health};
use crate::pool::{self, Key, Server};
use crate::server_health::{CheckHistory, is_unreachable};

impl Selector {
    /// Records that an unhealthy server's check was refused. Returns `false`, and records nothing,
    /// if the check has run before.
    pub fn record_refusal(&mut self, key: &Key, error: &str, at: Time) -> bool {
        let check = self.health_check(key);
        let untested = check.map(|check| resume_health(None, check, None, at));

        let known = self.known.get_mut(key);
        let Some(known) = known.filter(|known| known.history != CheckHistory::HasRun) else {
            return false;
        };

        // The first success must suffice, because the first run ends the director's waiver.
        known.health = untested;
        known.history = CheckHistory::Refused;
        known.why = Some(error.into());
        if let Some(probe) = &mut known.client_probe {
            probe.follow_health_check(at, false);
        }
        true
    }

    /// Records that a check has failed because its command's files could not be examined in time.
    /// That is not a run. After `fall` such failures, the check no longer counts as refused.
    pub fn record_unexamined(&mut self, key: &Key, error: &str, at: Time) {
        let before = self.known.get(key).map(|known| known.history);
        self.record_check(key, Err(error.into()), None, at);

        let Some((known, before)) = self.known.get_mut(key).zip(before) else {
            return;
        };
        let is_failing = known.health.as_ref().is_some_and(|it| it.is_failing());
        known.history = match before {
            CheckHistory::Refused if is_failing => CheckHistory::NeverRan,
            unchanged => unchanged,
        };
    }
}

impl Evaluation<'_> {
    /// Whether the check of every server that is not drained is refused and has never run, and the
    /// service would have its quorum if they passed.
    pub(super) fn lacks_only_refused_checks(&self) -> bool {
        let mut undrained = self.servers.iter().filter(|server| server.weight > 0);
        if self.is_starting() || !undrained.all(|server| self.is_only_refused(server)) {
            return false;
        }

        let as_healthy = self.servers.iter().map(|server| Server {
            healthy: true,
            ..server.clone()
        });
        pool::has_quorum(self.backends, &Vec::from_iter(as_healthy))
    }

    fn is_only_refused(&self, server: &Server) -> bool {
        let known = self.selector.known.get(&server.key(self.service));
        !server.healthy
            && known.is_some_and(|known| known.history == CheckHistory::Refused)
            && !is_unreachable(server, self.backends, &self.selector.hosts, self.machines)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::example;
    use crate::selector::{Machines, PreviousRun, Selection};

    const NAT: &str = "method: nat, snat: true";

    /// Returns a selector for three servers, of which the third is drained.
    fn start(keys: &str, previous: PreviousRun) -> Selector {
        let service = example::web(&format!(
            "{keys}, check: {{ type: exec, command: [/check], fall: 2, rise: 3 }}, servers: [
             {{ address: 10.0.0.1 }}, {{ address: 10.0.0.2 }}, {{ address: 10.0.0.3, weight: 0 }}]"
        ));
        let mut selector = Selector::new(previous, Time::default());
        selector.reconfigure(vec![service], Time::default());
        selector.checks(Time::default());
        selector
    }

    fn key(server: u8) -> Key {
        ("web".into(), format!("10.0.0.{server}"))
    }

    fn refuse(selector: &mut Selector) {
        for server in [1, 2] {
            selector.record_refusal(&key(server), "not run", Time::default());
        }
    }

    /// Evaluates the servers until their failures have been reported.
    fn evaluate(selector: &mut Selector) -> Selection {
        let none = &BTreeSet::new();
        let machines = Machines {
            responding: none,
            silent: none,
        };
        selector.evaluate(machines, Time::default());
        selector.evaluate(machines, Time::from_millis(5000))
    }

    fn is_refused(selector: &mut Selector) -> bool {
        evaluate(selector).refused.contains("web")
    }

    #[test]
    fn refused_pool_needs_reachable_servers_and_a_quorum() {
        let too_few = format!("{NAT}, quorum: {{ weight: 3 }}");
        for (keys, expected) in [(NAT, true), ("method: direct", false), (&too_few, false)] {
            let mut selector = start(keys, PreviousRun::default());
            refuse(&mut selector);
            assert_eq!(is_refused(&mut selector), expected, "{keys}");
        }
    }

    #[test]
    fn first_success_makes_a_refused_server_healthy() {
        let mut selector = start(NAT, PreviousRun::default());
        (0..5).for_each(|_| refuse(&mut selector));
        assert!(evaluate(&mut selector).unhealthy["web"].is_some());

        selector.record_check(&key(1), Ok(()), None, Time::default());
        assert_eq!(evaluate(&mut selector).unhealthy["web"], None);
        assert!(!is_refused(&mut selector));
    }

    #[test]
    fn failed_server_never_counts_as_refused_even_after_a_restart() {
        for has_failed in [false, true] {
            let mut selector = start(NAT, PreviousRun::default());
            if has_failed {
                selector.record_check(&key(1), Err("down".into()), None, Time::default());
            }
            refuse(&mut selector);
            assert_eq!(is_refused(&mut selector), !has_failed);

            let selection = evaluate(&mut selector);
            let previous = PreviousRun {
                unhealthy: selection.unhealthy_servers,
                unchecked: selection.unchecked_servers,
                continued: true,
                ..PreviousRun::default()
            };
            let mut resumed = start(NAT, previous);
            refuse(&mut resumed);
            assert_eq!(is_refused(&mut resumed), !has_failed);
        }
    }

    #[test]
    fn examination_timeouts_count_only_until_the_next_refusal() {
        let mut selector = start(NAT, PreviousRun::default());
        refuse(&mut selector);

        for expected in [true, false] {
            selector.record_unexamined(&key(1), "timed out", Time::default());
            assert_eq!(is_refused(&mut selector), expected);
        }

        refuse(&mut selector);
        assert!(is_refused(&mut selector));
    }
}
