//! Handles connections that were lost with a failed host, in slices where other hosts still have
//! connections. Slices of services with sessions ([`super::ConnectionTracking::sessions`]) are
//! treated the same way whenever they move, and those with lasting connections when
//! [`super::lasting_lists`] says so.
//!
//! The owner of a slice normally replies to segments of unknown connections with a reset. While
//! another host has connections in the slice, the owner cannot distinguish them from the lost ones,
//! so it silently drops both. To resolve this, it requests connection lists from the other hosts. A
//! host lists its connections in a slice only once it accepts no new ones there, so a list never
//! grows while we own the slice. Once the owner has all lists, it becomes the *successor* and
//! silently drops only the listed connections.
//!
//! The caller stores the lists. This module only tracks which slices they cover.
//!
//! In a slice with connections on a third host, the failed host's clients get no reset until those
//! connections have ended, in these cases:
//!
//! - The new owner started after the failure or no longer marks the slice as orphaned, and the
//!   service's connections always have a time limit.
//! - The lists would have more than 65,536 connections in total.
//! - A list changes from scan to scan, and the network loses one of its pages every time.
//! - The third host cannot read its conntrack table.
//! - A client used the same source port for a connection to the third host, because the lists do
//!   not include the destination port.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::lasting_lists::{LIST_LIFETIME, LastingLists};
use super::{Action, Broken, Node};
use crate::report::{Claims, Report, Stamp, merge_claims, service_slices};
use crate::slices::SliceSet;
use crate::time::Time;

/// Tracks connections that were lost with a failed host.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Orphans {
    /// Slices whose connections were lost with a failed host.
    slices: Claims,
    /// When `slices` is cleared.
    until: Time,
    /// The last heartbeat of the latest host that the previous agent saw fail. The checkpoint does
    /// not say which host's slices these are.
    pub(super) inherited_failure: Option<Time>,
    /// The services in which all slices need lists, whether or not they are in `slices`.
    pub(super) lasting: LastingLists,
    /// For each host, the slices that it has listed since we became the owner.
    pub(super) listed: BTreeMap<String, Claims>,
    /// The current request round. It increases whenever we release slices, which invalidates lists
    /// requested earlier. It is then at least the sequence number of our next report, so that an
    /// agent that resumes this incarnation knows where to start.
    round: u64,
    /// The last request, followed by the time of the next one and the retry interval. The interval
    /// grows while the same lists are missing, because each request makes a host scan all of its
    /// connections.
    requested: BTreeMap<String, Claims>,
    ask_at: Option<Time>,
    pause: Duration,
    /// The number of requests since no list was missing.
    requests: u32,
    /// The lists for which the interval has reached its maximum. Unlike `requested`, this outlasts
    /// a round, so that a refresh of the other lists does not make their requests frequent again.
    overdue: BTreeMap<String, Claims>,
}

/// Maximum interval between the first requests for the same lists, and between all of them while
/// any slice is orphaned.
pub const MAX_REQUEST_INTERVAL: Duration = Duration::from_secs(1);

/// The number of requests that outlasts a spell of packet loss.
const FIRST_REQUESTS: u32 = 30;
/// The factor by which the interval grows after those. A list that is too long stays missing for as
/// long as its connections last.
const LASTING_BACKOFF: u32 = 4;

impl Orphans {
    /// Returns the slices of `service` that `host` has listed.
    fn listed(&self, host: &str, service: &str) -> &SliceSet {
        slices_for_host(&self.listed, host, service)
    }

    /// Returns whether any slice may need lists. Otherwise there are none, and no request is valid.
    fn uses_lists(&self) -> bool {
        !self.slices.is_empty() || self.lasting.services().next().is_some()
    }

    /// Returns those of a service's `slices` that need lists if another host has connections there.
    fn needing_lists(&self, service: &str, slices: &SliceSet) -> SliceSet {
        if self.lasting.are_needed(service) {
            slices.clone()
        } else {
            slices.intersection(service_slices(&self.slices, service))
        }
    }

    fn add_slices(&mut self, service: &str, slices: &SliceSet) {
        self.slices
            .entry(service.into())
            .or_default()
            .union_with(slices);
    }

    /// Starts a new request round, which invalidates any lists that are still in flight.
    fn new_round(&mut self, next_seq: u64) {
        self.round = next_seq.max(self.round + 1);
        self.requested.clear();
    }

    /// Drops the lists for slices that we release, because their new owner may accept connections
    /// that are not in any list.
    pub(super) fn handle_release(&mut self, slices: &Claims, next_seq: u64) {
        if !self.uses_lists() || slices.is_empty() {
            return;
        }

        self.new_round(next_seq);
        for claims in self.listed.values_mut() {
            for (service, removed) in slices {
                claims
                    .entry(service.clone())
                    .and_modify(|listed| *listed = listed.difference(removed));
            }
        }
    }

    /// Resets the state for a new incarnation, keeping the orphaned slices and dropping all lists.
    pub(super) fn reset(&mut self) {
        let Orphans {
            slices,
            until,
            inherited_failure,
            ..
        } = core::mem::take(self);
        *self = Orphans {
            slices,
            until,
            inherited_failure,
            ..Orphans::default()
        };
    }

    /// Drops all lists after a config change, because they were built for different ports.
    pub(super) fn clear_lists(&mut self, next_seq: u64) {
        self.new_round(next_seq);
        self.listed.clear();
    }

    /// Drops the lists for one service.
    pub(super) fn clear_lists_of(&mut self, service: &str, next_seq: u64) {
        self.new_round(next_seq);
        for claims in self.listed.values_mut() {
            claims.remove(service);
        }
    }

    /// Drops the lists from a host that was silent. It may have taken over our slices in the
    /// meantime and accepted connections in them.
    pub(super) fn clear_lists_from(&mut self, host: &str, next_seq: u64) {
        if self.uses_lists() {
            self.new_round(next_seq);
            self.listed.remove(host);
        }
    }

    /// Resumes the incarnation of a previous agent whose request rounds were all below `seq_limit`.
    pub(super) fn resume(&mut self, seq_limit: u64, slices: Claims, until: Time) {
        self.round = seq_limit + 1;
        self.slices = slices;
        self.until = until;
    }

    /// Returns the slices whose connections were lost with a failed host.
    pub(super) fn slices(&self) -> &Claims {
        &self.slices
    }

    /// Returns when `slices` expires.
    pub(super) fn until(&self) -> Time {
        self.until
    }

    /// Returns the time of the next request or of the expiry of the orphaned slices, whichever is
    /// earlier.
    pub(super) fn deadline(&self) -> Option<Time> {
        let until = (!self.slices.is_empty()).then_some(self.until);
        self.ask_at.into_iter().chain(until).min()
    }

    /// Returns whether a request for these lists is due, and schedules the next one if so.
    fn schedule_request_if_due(
        &mut self,
        now: Time,
        wanted: BTreeMap<String, Claims>,
        shortest: Duration,
    ) -> bool {
        let is_all_requested = covers(&self.requested, &wanted);
        if is_all_requested && self.ask_at.is_some_and(|at| now < at) {
            return false;
        }

        self.requests = self.requests.saturating_add(1);
        let is_urgent = self.requests <= FIRST_REQUESTS || !self.slices.is_empty();
        self.pause = if covers(&self.overdue, &wanted) && !is_urgent {
            LIST_LIFETIME
        } else if is_all_requested && !is_urgent {
            (self.pause * LASTING_BACKOFF).min(LIST_LIFETIME)
        } else if wanted == self.requested {
            (self.pause * 2).min(MAX_REQUEST_INTERVAL)
        } else {
            shortest
        };

        if self.pause == LIST_LIFETIME {
            self.overdue.clone_from(&wanted);
        }
        self.requested = wanted;
        self.ask_at = Some(now + self.pause);
        true
    }
}

/// Returns whether `lists` includes each host's slices in `wanted`.
fn covers(lists: &BTreeMap<String, Claims>, wanted: &BTreeMap<String, Claims>) -> bool {
    wanted.iter().all(|(host, claims)| {
        claims.iter().all(|(service, slices)| {
            let included = slices_for_host(lists, host, service);
            slices.difference(included).is_empty()
        })
    })
}

fn slices_for_host<'a>(
    claims: &'a BTreeMap<String, Claims>,
    host: &str,
    service: &str,
) -> &'a SliceSet {
    static NONE: Claims = Claims::new();
    service_slices(claims.get(host).unwrap_or(&NONE), service)
}

impl Node {
    /// Records that a host has failed and that the connections in its slices are lost.
    pub(super) fn record_host_failure(&mut self, now: Time, report: &Report) {
        for claims in report.connection_slices() {
            for (service, slices) in claims {
                if self.connections.is_tracked(service) {
                    self.orphans.add_slices(service, slices);
                    self.orphans.lasting.expire(service, now);
                }
            }
        }
        self.orphans.until = now + self.connections.follow.drain_timeout;

        // Trigger a report so that the checkpoint is saved for the next agent. Nothing else would
        // trigger one if the failed host was never in our view.
        self.outbox.queue_broadcast();
    }

    /// Records the slices that have sessions on other hosts.
    pub(super) fn record_sessions(&mut self, now: Time) {
        for service in &self.connections.follow.sessions {
            let Some(held) = self.handover.held.get(service) else {
                continue;
            };

            let new = held
                .shared
                .difference(service_slices(&self.orphans.slices, service));
            if !new.is_empty() {
                self.orphans.add_slices(service, &new);
                self.orphans.until = now + self.connections.follow.drain_timeout;
                self.handover.stale = true;
            }
        }
    }

    /// Drops the lists from failed hosts, once all hosts agree on which ones are alive.
    pub(super) fn clear_lists_from_down_hosts(&mut self) {
        let peers = &self.membership.peers;
        self.orphans
            .listed
            .retain(|host, _| peers.get(host).is_some_and(|peer| peer.alive));
    }

    /// Drops the lists for slices in which their host has no connections any more, to make room.
    fn clear_ended_lists(&mut self) {
        if !self.has_all_connection_reports() {
            return;
        }

        let mut listed = core::mem::take(&mut self.orphans.listed);
        for report in self.live_reports() {
            for (service, slices) in listed.get_mut(&report.host).into_iter().flatten() {
                *slices = slices.intersection(service_slices(&report.moving, service));
            }
        }
        self.orphans.listed = listed;
    }

    /// Returns whether lists are needed for more than a precaution: a host is known to have failed,
    /// or slices with sessions have moved.
    pub fn has_orphaned_slices(&self) -> bool {
        self.orphans.slices.values().any(|it| !it.is_empty())
    }

    /// Returns the current request round. Lists from any other round are ignored.
    pub fn list_round(&self) -> Stamp {
        Stamp {
            incarnation: self.stamp.incarnation,
            seq: self.orphans.round,
        }
    }

    /// Returns whether a list responds to a round earlier than [`Node::list_round`].
    pub fn is_stale_round(&self, round: Stamp) -> bool {
        round != self.list_round() && !self.is_rule_disabled(Broken::StaleLists)
    }

    /// Returns whether a host's connection list for a slice is still needed.
    pub fn needs_list(&self, host: &str, service: &str, slice: u32) -> bool {
        self.orphans.listed(host, service).contains(slice)
    }

    /// Returns the slices in `wanted` whose local connections can be listed from a scan that
    /// started at `scanned_at`. These are the slices that had stopped accepting new connections by
    /// then.
    pub fn listable_slices(&self, wanted: &Claims, scanned_at: Time) -> Claims {
        let mut listable = Claims::new();
        for (service, slices) in wanted {
            let Some(closed_at) = self.moving_slices().get(service) else {
                continue;
            };

            let closed: SliceSet = slices
                .iter()
                .filter(|slice| closed_at.get(slice).is_some_and(|&at| at < scanned_at))
                .collect();
            if !closed.is_empty() {
                listable.insert(service.clone(), closed);
            }
        }
        listable
    }

    /// Records that a host has listed its connections in these slices.
    pub(super) fn handle_list(&mut self, host: String, round: Stamp, slices: &Claims) {
        if self.is_stale_round(round) || !self.orphans.uses_lists() {
            return;
        }

        let mut ours = Claims::new();
        for (service, listed) in slices {
            let retained = self.handover.retained_slices(service);
            ours.insert(service.clone(), listed.intersection(&retained));
        }

        merge_claims(self.orphans.listed.entry(host).or_default(), &ours);
        self.handover.stale = true;
    }

    /// Returns the `shared` slices for which all lists have been received.
    pub(super) fn successor_slices(&self, service: &str, shared: &SliceSet) -> SliceSet {
        let mut successor = self.orphans.needing_lists(service, shared);
        if !self.has_all_connection_reports() {
            let held = self.handover.held.get(service);
            let previous = held.map(|held| held.successor.clone()).unwrap_or_default();
            successor = successor.intersection(&previous);
        }
        if successor.is_empty() || self.is_rule_disabled(Broken::NoLists) {
            return successor;
        }

        for (host, moving) in self.hosts_with_moving_slices(service) {
            let unlisted = moving.difference(self.orphans.listed(host, service));
            successor = successor.difference(&unlisted);
        }
        successor
    }

    /// Returns the lists that the kernel needs for the `successor` slices, as a set of slices per
    /// host.
    ///
    /// The current lists are kept until all hosts agree, because a host that only we consider down
    /// may still be alive and have connections.
    pub(super) fn lists_for(
        &self,
        service: &str,
        successor: &SliceSet,
    ) -> BTreeMap<String, SliceSet> {
        let held = if self.has_all_connection_reports() {
            None
        } else {
            self.handover.held.get(service)
        };
        let kept_lists = held
            .into_iter()
            .flat_map(|held| &held.listed)
            .map(|(host, slices)| (host.as_str(), slices));

        let mut lists: BTreeMap<String, SliceSet> = BTreeMap::new();
        for (host, slices) in kept_lists.chain(self.hosts_with_moving_slices(service)) {
            let wanted = successor.intersection(slices);
            if !wanted.is_empty() {
                lists.entry(host.into()).or_default().union_with(&wanted);
            }
        }
        lists
    }

    /// Requests any missing lists, and forgets the orphaned slices once they have expired.
    pub(super) fn request_lists(&mut self, now: Time) {
        if !self.orphans.slices.is_empty() && now >= self.orphans.until {
            self.forget_orphans();
        }

        if !self.agreement.agreed {
            // With a different config, the list may have to come from a different host.
            self.orphans.ask_at = None;
            return;
        }

        self.clear_ended_lists();

        let wanted = self.missing_lists();
        if wanted.is_empty() {
            self.orphans.ask_at = None;
            self.orphans.requested.clear();
            self.orphans.overdue.clear();
            self.orphans.requests = 0;
            return;
        }

        let first_retry_interval = self.timing.heartbeat * 2;
        if self
            .orphans
            .schedule_request_if_due(now, wanted, first_retry_interval)
        {
            let round = self.list_round();
            for (host, slices) in &self.orphans.requested {
                self.actions.push_back(Action::RequestConnections {
                    host: host.clone(),
                    round,
                    slices: slices.clone(),
                });
            }
        }
    }

    fn forget_orphans(&mut self) {
        self.orphans = Orphans {
            round: self.orphans.round + 1,
            lasting: core::mem::take(&mut self.orphans.lasting),
            ..Orphans::default()
        };
        self.handover.stale = true;
    }

    /// Returns, for each host, our slices in which it has yet to list its connections.
    fn missing_lists(&self) -> BTreeMap<String, Claims> {
        let mut wanted: BTreeMap<String, Claims> = BTreeMap::new();
        let orphans = &self.orphans;
        let services: BTreeSet<&String> = orphans
            .slices
            .keys()
            .chain(orphans.lasting.services())
            .collect();

        for service in services {
            let retained = self.handover.retained_slices(service);
            let ours = orphans.needing_lists(service, &retained);

            for (host, moving) in self.hosts_with_moving_slices(service) {
                let missing = ours
                    .intersection(moving)
                    .difference(self.orphans.listed(host, service));
                if !missing.is_empty() {
                    wanted
                        .entry(host.into())
                        .or_default()
                        .insert(service.clone(), missing);
                }
            }
        }
        wanted
    }

    /// Returns the live hosts, with any config, that have connections in moved slices of `service`,
    /// along with those slices.
    fn hosts_with_moving_slices(&self, service: &str) -> impl Iterator<Item = (&str, &SliceSet)> {
        self.live_reports()
            .filter_map(move |report| Some((report.host.as_str(), report.moving.get(service)?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::Service;
    use crate::time::Timing;
    use crate::view::{Cluster, ConfigId};

    const SLICE: u32 = 1;

    fn claims() -> Claims {
        [("dns".into(), SliceSet::from_iter([SLICE]))].into()
    }

    fn lone() -> Node {
        let cluster = Cluster {
            name: "test".into(),
            config: ConfigId([7; 16]),
            slices: 16,
            hosts: [("a".into(), 1)].into(),
            services: [Service::shared("dns")].into(),
        };
        let timing = Timing {
            heartbeat: Duration::from_millis(100),
            lease: Duration::from_millis(800),
        };
        Node::new("a", cluster, timing, 5, Time::default())
    }

    /// Rounds follow report sequence numbers, which restart with each incarnation.
    #[test]
    fn new_incarnation_resets_request_round() {
        let mut node = lone();
        node.orphans.slices = claims();
        // Slices are released after two hours of heartbeats.
        node.orphans.handle_release(&claims(), 72_000);
        assert_eq!(
            node.list_round(),
            Stamp {
                incarnation: 5,
                seq: 72_000
            }
        );
        node.start_incarnation(Time::default(), 6);
        assert_eq!(
            node.list_round(),
            Stamp {
                incarnation: 6,
                seq: 0
            }
        );
        assert_eq!(*node.orphans.slices(), claims());
    }

    /// The host may have taken over the slice during a partition and already released it again.
    #[test]
    fn discards_lists_from_host_that_went_silent() {
        use super::super::testing::{NOW, host, ms, peer};
        for (silent_ms, counts) in [(399, true), (400, false)] {
            let mut node = host(&["a"]);
            node.orphans.slices = claims();
            node.orphans.listed.insert("a".into(), claims());
            let (round, a) = (node.list_round(), peer(&mut node, "a"));
            a.heard = NOW - ms(silent_ms);
            let (report, stamp) = (a.report.clone(), Stamp { seq: 11, ..a.stamp });
            node.handle_report(
                NOW,
                crate::report::ReceivedReport {
                    report,
                    stamp,
                    acknowledged: None,
                },
            );
            assert_eq!(
                (
                    node.needs_list("a", "dns", SLICE),
                    !node.is_stale_round(round)
                ),
                (counts, counts)
            );
        }
    }

    /// For services with sessions, the new owner also requests lists after a planned move.
    #[test]
    fn slices_with_remote_sessions_need_lists() {
        let mut node = lone();
        let shared = claims().remove("dns").unwrap();
        node.handover.held.insert(
            "dns".into(),
            crate::slice_states::ServiceSlices {
                shared,
                ..Default::default()
            },
        );
        node.record_sessions(Time::default());
        assert_eq!(*node.orphans.slices(), Claims::new());
        node.connections.follow.sessions.insert("dns".into());
        node.record_sessions(Time::default());
        assert_eq!(*node.orphans.slices(), claims());
    }

    /// A host that cannot list a slice (too many connections) still receives requests.
    #[test]
    fn unanswered_list_requests_back_off() {
        let mut orphans = Orphans {
            slices: claims(),
            ..Orphans::default()
        };
        let wanted = BTreeMap::from([("b".into(), claims())]);
        let mut requests = |from: u64, to: u64| {
            let is_time = |tick: &u64| {
                orphans.schedule_request_if_due(
                    Time::from_millis(100 * tick),
                    wanted.clone(),
                    MAX_REQUEST_INTERVAL / 5,
                )
            };
            let requests = (from..to).filter(is_time).count();
            // Releasing slices invalidates lists in flight, so the remaining ones are requested
            // again immediately.
            orphans.handle_release(&claims(), 1);
            requests
        };
        let minute = requests(1, 600);
        assert!(
            (58..=65).contains(&minute),
            "{minute} requests in a minute, each for a scan of all connections"
        );
        assert_eq!(requests(600, 601), 1);
    }

    #[test]
    fn unanswered_requests_become_rare_once_no_slice_is_orphaned() {
        let mut orphans = Orphans::default();
        let wanted = BTreeMap::from([("b".into(), claims())]);
        let lifetime_ticks = LIST_LIFETIME.as_secs() * 10;

        let is_time = |tick: &u64| {
            let now = Time::from_millis(100 * tick);
            if tick.is_multiple_of(lifetime_ticks) {
                orphans.clear_lists_of("dns", 1);
            }
            orphans.schedule_request_if_due(now, wanted.clone(), MAX_REQUEST_INTERVAL / 5)
        };
        let requests = (0..3 * lifetime_ticks).filter(is_time).count() as u32;

        // Each of the two refreshes adds one request.
        assert_eq!(requests, FIRST_REQUESTS + 5 + 2);
    }

    #[test]
    fn drops_the_list_of_a_slice_whose_connections_have_ended() {
        use super::super::testing::{host, report};
        for (moving, is_needed) in [(claims(), true), (Claims::new(), false)] {
            let mut node = host(&["a"]);
            node.orphans.listed.insert("a".into(), claims());
            report(&mut node, "a").moving = moving;

            node.request_lists(Time::default());
            assert_eq!(node.needs_list("a", "dns", SLICE), is_needed);
        }
    }

    #[test]
    fn failure_refreshes_the_lists_of_a_lasting_service() {
        use super::super::testing::{NOW, host, peer};
        let mut node = host(&["a", "c"]);
        node.connections.follow.services.insert("dns".into());
        node.connections.follow.lasting.insert("dns".into());
        node.update_lasting_lists(NOW);
        node.orphans.listed.insert("a".into(), claims());
        node.update_lasting_lists(NOW);
        assert!(node.needs_list("a", "dns", SLICE));

        let failed = Report {
            moving: claims(),
            ..Report::clone(&peer(&mut node, "c").report)
        };
        node.record_host_failure(NOW, &failed);
        node.update_lasting_lists(NOW);
        assert!(!node.needs_list("a", "dns", SLICE));
        assert!(node.has_orphaned_slices());
    }
}
