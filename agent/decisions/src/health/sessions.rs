//! Decides when the UDP sessions that this host has kept follow their slice to its new owner.
//!
//! A session's own datagrams keep its conntrack entry alive, and no reset ends it. The clients of a
//! failed server would therefore stay on it until `drain_timeout`.
//!
//! If the check of the service or its leader fails and the slices move to a healthy host, the
//! sessions follow after two more check intervals, plus any `healthy_interval`. They stay if the
//! check fails on every host, and TCP connections stay in any case.
//!
//! In a slice that also has TCP connections of the same service, new sessions wait for that time
//! too. If such a slice had moved before the check failed, as in a drain, its sessions follow only
//! when those connections have ended.

use std::collections::BTreeMap;
use std::time::Duration;

use onemac_config::ClusterConfig;
use onemac_core::node::Node;
use onemac_core::report::Report;
use onemac_core::time::Time;

use super::HealthTracker;
use super::links::is_gateway;
use crate::core_config::connection_tracking;

/// The sessions in a slice whose check fails on this host and passes on the slice's owner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SessionMove {
    /// They stay for now, because the check may be about to fail on the owner too.
    Expected,
    /// This host gives them up.
    Due,
}

/// The moves by service and slice. The sessions in all other slices stay.
pub type SessionMoves = BTreeMap<(String, u32), SessionMove>;

/// A failing check of a service with sessions, or of its leader.
struct Failure<'a> {
    /// The service that has the check.
    service: &'a str,
    since: Time,
    grace: Duration,
}

impl HealthTracker {
    /// Returns the moved slices whose sessions leave this host because of a failed check.
    pub(crate) fn session_moves(
        &self,
        now: Time,
        node: &Node,
        config: &ClusterConfig,
    ) -> SessionMoves {
        let mut moves = SessionMoves::new();
        for service in connection_tracking(config).sessions {
            let failures = self.failures(config, &service);

            // A gateway gives up all of its connections instead.
            if failures.is_empty() || is_gateway(config, &service) {
                continue;
            }

            let moved = node.moving_slices().get(&service).into_iter().flatten();
            for (&slice, &moved_at) in moved {
                let owner = node.table(&service).and_then(|table| table.owner(slice));
                let Some(owner) = owner.and_then(|owner| node.live_report(owner)) else {
                    continue;
                };

                if let Some(decision) = decide(now, &failures, owner, (&service, slice), moved_at) {
                    moves.insert((service.clone(), slice), decision);
                }
            }
        }
        moves
    }

    fn failures<'a>(&'a self, config: &ClusterConfig, service: &str) -> Vec<Failure<'a>> {
        let leader = config.leader_name_of(service);
        let relevant = self
            .checked
            .iter()
            .filter(|(name, _)| *name == service || *name == leader);

        let mut failures = Vec::new();
        for (name, checks) in relevant {
            for state in checks.iter().filter(|state| state.has_failed_server()) {
                // No other host was running a check with `active_only`.
                let grace = if state.check.active_only {
                    Duration::ZERO
                } else {
                    state.grace()
                };
                failures.push(Failure {
                    service: name,
                    since: state.health.since(),
                    grace,
                });
            }
        }
        failures
    }
}

fn decide(
    now: Time,
    failures: &[Failure<'_>],
    owner: &Report,
    (service, slice): (&str, u32),
    moved_at: Time,
) -> Option<SessionMove> {
    let passes_on_owner = |service: &str| !owner.health_failures.contains_key(service);
    if !passes_on_owner(service) {
        return None;
    }

    // The move counts too, because the hosts also recover from a common failure one by one.
    let due_at = failures
        .iter()
        .filter(|failure| passes_on_owner(failure.service))
        .map(|failure| failure.since.max(moved_at) + failure.grace)
        .min()?;

    let claims = owner.claims.get(service);
    let is_acquired = claims.is_some_and(|claims| claims.contains(slice));
    if is_acquired && now >= due_at {
        Some(SessionMove::Due)
    } else {
        Some(SessionMove::Expected)
    }
}

#[cfg(test)]
mod tests {
    use super::super::role_tests::{at, config, tracker};
    use super::SessionMove::{Due, Expected};
    use super::*;

    const SERVICES: &str = "\
        { name: web, ports: [80], check: { type: tcp, fall: 1 } }, \
        { name: mail, ports: [25], follows: web, check: { type: tcp, fall: 1 } }, \
        { name: vpn, ports: [1194], follows: web, track: sessions, check: { type: tcp, fall: 1 } }";

    /// Returns the state of a host on which one service's check has failed at 10 s.
    fn failing(service: &str) -> HealthTracker {
        let mut healths = tracker(SERVICES);
        for name in ["web", "mail", "vpn"] {
            healths.record_check_result(at(9), (name, 0), Ok(()));
        }
        healths.record_check_result(at(10), (service, 0), Err("refused".into()));
        healths
    }

    /// Returns the report of the owner of slice 7.
    fn owner(unhealthy: &[&str]) -> Report {
        let mut report = Report::default();
        for &service in unhealthy {
            report
                .health_failures
                .insert(service.into(), "refused".into());
        }
        report.claims.entry("vpn".into()).or_default().insert(7);
        report
    }

    fn decision(
        healths: &HealthTracker,
        owner: &Report,
        moved: u64,
        now: u64,
    ) -> Option<SessionMove> {
        let failures = healths.failures(&config(SERVICES), "vpn");
        decide(at(now), &failures, owner, ("vpn", 7), at(moved))
    }

    #[test]
    fn sessions_follow_the_own_check_and_the_leaders() {
        for (service, expected) in [("vpn", Some(Due)), ("web", Some(Due)), ("mail", None)] {
            assert_eq!(
                decision(&failing(service), &owner(&[]), 10, 12),
                expected,
                "{service}"
            );
        }
    }

    #[test]
    fn sessions_wait_until_the_owner_could_have_failed_too() {
        let (healths, owner) = (failing("vpn"), owner(&[]));
        assert_eq!(decision(&healths, &owner, 1, 11), Some(Expected));
        assert_eq!(decision(&healths, &owner, 60, 61), Some(Expected));
        assert_eq!(decision(&healths, &owner, 60, 62), Some(Due));
    }

    #[test]
    fn sessions_wait_until_the_owner_has_the_slice() {
        let mut owner = owner(&[]);
        owner.claims.clear();
        assert_eq!(decision(&failing("vpn"), &owner, 10, 60), Some(Expected));
    }

    #[test]
    fn sessions_stay_if_the_owner_is_no_better() {
        for (here, there, expected) in [
            ("vpn", "vpn", None),
            ("web", "web", None),
            ("web", "vpn", None),
            ("vpn", "web", Some(Due)),
        ] {
            let decision = decision(&failing(here), &owner(&[there]), 10, 60);
            assert_eq!(decision, expected, "{here} here, {there} on the owner");
        }
    }

    #[test]
    fn sessions_leave_a_server_that_runs_only_on_the_active_host() {
        let services = "{ name: vpn, ports: [1194], mode: single, track: sessions, \
                        check: { type: tcp, fall: 1, active_only: true } }";
        let mut healths = tracker(services);
        healths.follow_roles(at(8), |_| true);
        healths.record_check_result(at(9), ("vpn", 0), Ok(()));
        healths.record_check_result(at(10), ("vpn", 0), Err("refused".into()));
        healths.follow_roles(at(10), |_| false);
        assert_eq!(decision(&healths, &owner(&[]), 10, 10), Some(Due));
    }

    #[test]
    fn sessions_stay_while_the_check_passes_or_has_no_result() {
        assert_eq!(decision(&tracker(SERVICES), &owner(&[]), 10, 60), None);

        let mut healths = failing("vpn");
        healths.record_check_result(at(11), ("vpn", 0), Ok(()));
        assert_eq!(decision(&healths, &owner(&[]), 10, 12), None);
    }
}
