//! Decides when the connections of a slice that has left this host are given up.
//!
//! Every such slice gets its turn, even if its handover has ended early, because an idle socket
//! may have no conntrack entry. A slice has not left while the core keeps its connections without a
//! time limit.
//!
//! A connection that has been idle since a restart that handed over has no conntrack entry. A drain
//! does not wait for it, but still closes it at `drain_timeout`. Such a socket cannot be reached in
//! another host's slice, so even a host that keeps its connections closes it, `drain_timeout` after
//! the slice has stopped moving.

use std::collections::BTreeSet;
use std::time::Duration;

use onemac_core::report::Claims;
use onemac_core::slices::SliceSet;
use onemac_core::time::Time;

/// Returns when the core's drain timeout began for a slice of a service, if it is running.
type TimeoutStart<'a> = &'a dyn Fn(&str, u32) -> Option<Time>;

/// The slices that have left this host, and whose sockets have not been closed yet.
#[derive(Default)]
pub(super) struct Schedule {
    slice_count: u32,
    /// The slices that this host had at the last update, for each tracked service.
    owned: Claims,
    departures: Vec<Departure>,
}

/// Slices of one service that have left together.
struct Departure {
    service: String,
    slices: SliceSet,
    left_at: Time,
    not_before: Time,
}

impl Schedule {
    /// Adopts a configuration. An earlier agent or another service may have left sockets in any
    /// slice of a new service, so they all count as owned until the next update.
    pub(super) fn configure(&mut self, tracked: BTreeSet<String>, slice_count: u32) {
        if slice_count != self.slice_count {
            *self = Schedule {
                slice_count,
                ..Schedule::default()
            };
        }

        self.owned.retain(|service, _| tracked.contains(service));
        self.departures
            .retain(|departure| tracked.contains(&departure.service));

        for service in tracked {
            self.owned
                .entry(service)
                .or_insert_with(|| (0..slice_count).collect());
        }
    }

    /// Records the slices that this host claims or keeps. Those that have left since the last
    /// update get at least `grace` to return.
    pub(super) fn update(
        &mut self,
        now: Time,
        claims: &Claims,
        timeout_start: TimeoutStart<'_>,
        grace: Duration,
    ) {
        let mut has_changed = false;
        for (service, owned) in &mut self.owned {
            let claimed = claims.get(service).cloned().unwrap_or_default();
            if claimed == *owned {
                continue;
            }

            let slices = owned.difference(&claimed);
            let left_at = slices
                .iter()
                .filter_map(|slice| timeout_start(service, slice))
                .min()
                .unwrap_or(now);
            self.departures.push(Departure {
                service: service.clone(),
                slices,
                left_at,
                not_before: left_at + grace,
            });

            *owned = claimed;
            has_changed = true;
        }

        if has_changed {
            self.remove(claims);
        }
    }

    /// Returns the slices that have been away for `drain_timeout`.
    pub(super) fn expired(
        &self,
        now: Time,
        drain_timeout: Duration,
        timeout_start: TimeoutStart<'_>,
    ) -> Claims {
        let has_expired = |since: Time| now >= since + drain_timeout;

        let mut expired = Claims::new();
        for departure in &self.departures {
            if now < departure.not_before || !has_expired(departure.left_at) {
                continue;
            }

            // The core starts its wait afresh if a slice has nearly returned.
            let service = &departure.service;
            let slices: SliceSet = departure
                .slices
                .iter()
                .filter(|&slice| timeout_start(service, slice).is_none_or(has_expired))
                .collect();
            expired
                .entry(service.clone())
                .or_default()
                .union_with(&slices);
        }
        expired
    }

    /// Forgets slices that have returned, or whose sockets have been closed.
    pub(super) fn remove(&mut self, slices: &Claims) {
        self.departures.retain_mut(|departure| {
            if let Some(removed) = slices.get(&departure.service) {
                departure.slices = departure.slices.difference(removed);
            }
            !departure.slices.is_empty()
        });
    }

    /// Returns whether a service is tracked and has slices on this host.
    pub(super) fn owns_slices_of(&self, service: &str) -> bool {
        self.owned
            .get(service)
            .is_some_and(|slices| !slices.is_empty())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);

    fn at(seconds: u64) -> Time {
        Time::from_millis(seconds * 1000)
    }

    fn claims(slices: &[u32]) -> Claims {
        [("db".into(), slices.iter().copied().collect())].into()
    }

    /// Returns the schedule of a host that has had these of four slices at these times.
    fn after(history: &[(u64, &[u32])]) -> Schedule {
        let mut schedule = Schedule::default();
        schedule.configure(["db".into()].into(), 4);
        for (seconds, owned) in history {
            schedule.update(at(*seconds), &claims(owned), &|_, _| None, Duration::ZERO);
        }
        schedule
    }

    fn expired(schedule: &Schedule, seconds: u64) -> Claims {
        schedule.expired(at(seconds), DRAIN_TIMEOUT, &|_, _| None)
    }

    #[test]
    fn each_slice_expires_at_its_own_time() {
        let mut schedule = after(&[(0, &[0, 1]), (5, &[0])]);
        assert_eq!(expired(&schedule, 9), Claims::new());
        assert_eq!(expired(&schedule, 10), claims(&[2, 3]));

        schedule.remove(&claims(&[2, 3]));
        assert_eq!(expired(&schedule, 15), claims(&[1]));
    }

    #[test]
    fn returned_slice_starts_afresh() {
        let schedule = after(&[(0, &[0]), (5, &[0, 1, 2]), (6, &[0, 1])]);
        assert_eq!(expired(&schedule, 15), claims(&[3]));
        assert_eq!(expired(&schedule, 16), claims(&[2, 3]));
    }

    #[test]
    fn slice_does_not_expire_while_the_core_waits() {
        let schedule = after(&[(0, &[0, 1])]);
        let timeout_start = |_: &str, slice| Some(at(u64::from(slice) - 2));
        assert_eq!(
            schedule.expired(at(10), DRAIN_TIMEOUT, &timeout_start),
            claims(&[2])
        );
    }

    #[test]
    fn grace_outlasts_a_short_drain_timeout() {
        let mut schedule = after(&[]);
        schedule.update(at(0), &Claims::new(), &|_, _| None, DRAIN_TIMEOUT * 2);
        assert_eq!(expired(&schedule, 19), Claims::new());
        assert_eq!(expired(&schedule, 20), claims(&[0, 1, 2, 3]));
    }

    #[test]
    fn reload_keeps_the_times_unless_it_renumbers_the_slices() {
        let mut schedule = after(&[(0, &[0, 1])]);
        schedule.configure(["db".into(), "web".into()].into(), 4);
        assert_eq!(expired(&schedule, 10), claims(&[2, 3]));

        schedule.configure(["db".into()].into(), 8);
        assert_eq!(expired(&schedule, 10), Claims::new());
    }
}
