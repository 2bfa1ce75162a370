//! Moves slices between hosts.
//!
//! The old owner releases a slice first in its kernel and then in its report. The new owner
//! acquires it only once the hosts agree.
//!
//! In a planned move the old owner relays packets, so that there is no moment at which both hosts
//! drop the same packet (see [`crate::slice_states`]). If the new owner is not ready in time or the
//! old owner is down, the slice is simply released and then acquired, and packets that arrive in
//! between are lost.
//!
//! A planned move can still affect clients in these cases:
//!
//! - The old owner fails while it is relaying. The packets that it would have relayed are lost
//!   until it is declared down.
//! - The new owner's link has just come up. Its kernel cannot resolve the router's IPv6 address
//!   until duplicate address detection of its link-local address has finished, so its IPv6 replies
//!   are delayed by up to 2 s.
//! - The old owner has lost a tracked interface, or is a gateway that has lost its uplink. It then
//!   deletes its conntrack entries, so that the sessions move too. After a failed check, it deletes
//!   only those of UDP sessions.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::{Action, Broken, Change, Event, Node, Phase};
use crate::report::{Claims, Report, service_slices};
use crate::slice_states::{self, ServiceSlices, SliceStates};
use crate::slices::SliceSet;
use crate::time::Time;

/// How long the old owner keeps relaying a slice after the new owner has acquired it.
///
/// The new owner's kernel remembers relayed packets for the same time
/// (`onemac_rules::RELAYED_RETENTION`). Without the relay, it would mistake another packet with the
/// same leading bytes for a duplicate.
const RELAY_TAIL: Duration = Duration::from_millis(100);

/// Total number of slices, across all services, that a kernel can prepare without extra time. Each
/// additional slice adds `PER_SLICE`.
const QUICK_SLICES: u32 = 16_384;
const PER_SLICE: Duration = Duration::from_micros(30);

/// A kernel change that is in progress.
#[derive(Clone, Debug, Serialize)]
pub(super) struct Pending {
    id: u64,
    pub(super) target: SliceStates,
    /// The slices that the kernel does not accept until it has applied the change.
    pub(super) acquiring: Claims,
    released: u32,
}

/// The slices of one service, as reported by the live peers.
#[derive(Default)]
struct PeerSlices {
    claims: SliceSet,
    /// Slices that peers relay to a third host. These count as claimed by that host.
    relayed_elsewhere: SliceSet,
    /// Slices that peers relay to this host.
    relayed_to_us: SliceSet,
    /// Slices that may still have connections on peers.
    moving: SliceSet,
}

/// The slices in this host's kernel, and the changes to them that are in progress.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Handover {
    /// An upper bound on the slices that the kernel holds.
    pub held: SliceStates,
    /// A lower bound on the slices that the kernel accepts when another host relays them.
    pub ready: Claims,
    pub pending: Option<Pending>,
    pub change_id: u64,
    pub retry_at: Option<Time>,
    /// Whether the kernel rejected a change. Its state is then unknown, so the next change is sent
    /// unconditionally.
    pub refused: bool,
    /// Slices that we relay and that another host has since claimed. We make no further decisions
    /// about them.
    pub handed: Claims,
    /// When to stop relaying the `handed` slices.
    pub relay_until: Option<Time>,
    /// Whether the handover must be re-evaluated because one of its inputs changed.
    pub stale: bool,
    /// Deadline for new owners to become ready for the slices that we are handing over.
    pub deadline: Option<Time>,
    /// When the next wait for a paused host ends.
    pub next_reset: Option<Time>,
}

impl Handover {
    /// Stops relaying slices [`RELAY_TAIL`] after their new owner has acquired them.
    fn end_relays(&mut self, now: Time) {
        if self.handed.values().all(SliceSet::is_empty) {
            self.relay_until = None;
            return;
        }

        match self.relay_until {
            None => self.relay_until = Some(now + RELAY_TAIL),
            // `until` remains in the past until the kernel has stopped relaying.
            Some(until) if now >= until => self.stale = true,
            Some(_) => {}
        }
    }

    /// Records the slice states that the kernel has confirmed.
    fn record_commit(&mut self, held: SliceStates) {
        self.held = held;
        self.ready = slice_states::select_per_service(&self.held, |held| held.incoming.clone());

        let relaying = slice_states::select_per_service(&self.held, ServiceSlices::all_relaying);
        for (service, handed) in &mut self.handed {
            *handed = handed.intersection(service_slices(&relaying, service));
        }
    }

    fn has_shared_slices(&self) -> bool {
        self.held.values().any(|held| !held.shared.is_empty())
    }

    /// Returns whether all connections in moved slices have finished on this host.
    pub(super) fn connections_drained(&self) -> bool {
        self.pending.is_none()
            && self
                .held
                .values()
                .all(|h| h.connection_only_slices().is_empty())
    }

    /// Records which of our relayed slices another host now claims. This host makes no further
    /// decisions about them.
    pub(super) fn record_handed_over(&mut self, report: &Report) {
        for (service, held) in &self.held {
            let taken = held
                .all_relaying()
                .intersection(service_slices(&report.claims, service));
            if !taken.is_empty() {
                self.handed
                    .entry(service.clone())
                    .or_default()
                    .union_with(&taken);
            }
        }
    }

    /// Returns the slices that we accept and will still accept after the pending change. Lists for
    /// slices that we release can become incomplete immediately.
    pub(super) fn retained_slices(&self, service: &str) -> SliceSet {
        let target = self
            .pending
            .as_ref()
            .map_or(&self.held, |pending| &pending.target);
        target
            .get(service)
            .map(|held| held.accepted.clone())
            .unwrap_or_default()
    }
}

impl Node {
    /// Handles the result of a kernel change.
    pub(super) fn handle_commit(&mut self, now: Time, change: u64, ok: bool) {
        let Some(done) = self
            .handover
            .pending
            .take_if(|pending| pending.id == change)
        else {
            return;
        };
        self.handover.stale = true;

        if !ok {
            self.emit(Event::KernelRefused);
            self.handover.refused = true;
            self.handover.retry_at = Some(now + self.timing.heartbeat);
            return;
        }

        self.record_kernel_state(now, done.target);

        if self.phase == Phase::Starting {
            self.start_listening(now);
        } else if !done.acquiring.is_empty() || done.released > 0 {
            let acquired = done.acquiring.values().map(SliceSet::len).sum();
            let owned = self.handover.held.values().map(|h| h.accepted.len()).sum();
            self.emit(Event::SlicesMoved {
                acquired,
                released: done.released,
                owned,
            });
        }
        self.outbox.queue_broadcast();
    }

    /// Records that the kernel has the slice states that a new config inherited. If a change is in
    /// progress or has to be retried, its commit does that instead.
    pub(super) fn confirm_carried_over_slices(&mut self, now: Time) {
        if self.handover.pending.is_none() && !self.handover.refused {
            self.record_kernel_state(now, self.handover.held.clone());
        }
    }

    /// Updates everything that depends on the exact slice states in the kernel.
    fn record_kernel_state(&mut self, now: Time, held: SliceStates) {
        self.connections.update_from_kernel(now, &held);
        self.handover.record_commit(held);
    }

    /// Retries a change that the kernel rejected.
    pub(super) fn retry(&mut self, now: Time) {
        if self.handover.retry_at.is_some_and(|t| now >= t) {
            self.handover.retry_at = None;
            if self.phase == Phase::Starting {
                self.apply(self.connections_only_states());
            }
        }
    }

    /// Returns how long the old owner keeps a slice while the new owner prepares. Waiting only
    /// affects load balance. A host that is blocked by a stale report can acquire the slice one
    /// expiry period later.
    fn handover_timeout(&self) -> Duration {
        let slices = self.cluster.services.len() as u32 * self.cluster.slices;
        self.expiry() * 3 / 2 + PER_SLICE * slices.saturating_sub(QUICK_SLICES)
    }

    /// Releases and acquires slices as far as the view, the agreement and the peers' claims allow.
    /// Agreement only counts while it is `backed` by the acknowledgements that justify our lease.
    pub(super) fn hand_over(&mut self, now: Time, is_view_stable: bool, backed: bool) {
        self.retry(now);
        let agreed =
            (self.everyone_agrees() && backed) || self.is_rule_disabled(Broken::NoAgreement);
        self.set_agreed(now, agreed);

        self.update_kept_services(now);
        self.check_handover_timers(now);
        self.record_sessions(now);
        self.update_lasting_lists(now);
        self.handover.end_relays(now);
        if self.serves() && (agreed || is_view_stable) {
            self.update_tables();
        }

        let kernel_is_busy = self.handover.pending.is_some() || self.handover.retry_at.is_some();
        if !self.handover.stale || kernel_is_busy {
            return;
        }
        self.handover.stale = false;

        let may_acquire = agreed && self.lease.granted.is_some_and(|until| until > now);
        let services = self.cluster.service_names();
        let target: SliceStates = services
            .map(|service| (service.clone(), self.target(service, may_acquire)))
            .collect();
        if self.handover.refused || target != self.handover.held {
            self.apply(target);
        } else if self.agreement.agreed && self.keeps_all_slices() {
            // No slice is waiting for a new owner, and none will be until the next agreement.
            self.handover.deadline = None;
        }

        self.request_lists(now);
    }

    /// Records whether the hosts agree. A new agreement starts the wait for the new owners.
    fn set_agreed(&mut self, now: Time, agreed: bool) {
        if agreed {
            self.record_consensus();
        }
        if agreed == self.agreement.agreed {
            return;
        }

        self.agreement.agreed = agreed;
        self.handover.stale = true;

        if agreed && let Some(view) = &self.agreement.view {
            let view = view.id;
            self.handover.deadline = Some(now + self.handover_timeout());
            self.clear_lists_from_down_hosts();
            self.emit(Event::Agreed { view });
        }
    }

    /// Marks the handover for re-evaluation if a wait that it depends on may have ended.
    fn check_handover_timers(&mut self, now: Time) {
        if self.handover.deadline.is_some_and(|at| now >= at) {
            self.handover.deadline = None;
            self.handover.stale = true;
        }

        self.handover.stale |= self.connections.expire(now);

        let next_reset = self.next_reset();
        self.handover.stale |= self.handover.next_reset != next_reset;
        self.handover.next_reset = next_reset;

        // A resumed agent waits for all hosts to report their connections.
        self.handover.stale |=
            self.has_resumed_within(self.timing.lease) && self.handover.has_shared_slices();
    }

    /// Returns whether every live host has reported its connections.
    ///
    /// After a restart the agent only knows the hosts in its view. A leaving host may have
    /// connections without being one of them.
    pub(super) fn has_all_connection_reports(&self) -> bool {
        self.agreement.agreed && !self.has_resumed_within(self.timing.silence_timeout())
    }

    /// Returns whether slices are still being relayed after their new owner has acquired them.
    fn in_relay_tail(&self) -> bool {
        self.handover
            .relay_until
            .is_some_and(|until| self.last_step < until)
    }

    fn handed(&self, service: &str) -> SliceSet {
        if self.is_rule_disabled(Broken::ForgetHandedOver) {
            SliceSet::new()
        } else {
            service_slices(&self.handover.handed, service).clone()
        }
    }

    /// Computes the desired slice states for `service`.
    ///
    /// `may_acquire` means that all hosts agree and our lease is valid. Without it, no slice is
    /// added to the accepted ones.
    pub(super) fn target(&self, service: &str, may_acquire: bool) -> ServiceSlices {
        let none = ServiceSlices::default();
        let held = self.handover.held.get(service).unwrap_or(&none);
        let others = self.peer_slices(service);
        let may_acquire = may_acquire && !self.is_unchecked(service);

        // Immediately release any slice that another host also serves, even if it is assigned to
        // us. Two owners are worse than none, and the next agreement resolves the conflict.
        let served_by_peers = others.claims.union(&others.relayed_elsewhere);
        let accepted = if self.yields() {
            SliceSet::new()
        } else {
            held.accepted.difference(&served_by_peers)
        };
        let mut next = ServiceSlices {
            accepted,
            ..ServiceSlices::default()
        };

        // Packets that another host relays to us must be accepted. Until all hosts agree, a peer
        // may start relaying because we reported that we were ready.
        next.incoming = held.incoming.clone();
        if self.agreement.agreed {
            next.incoming = next.incoming.intersection(&others.relayed_to_us);

            let mine = self.assigned_slices(service);
            let free = mine.difference(&served_by_peers);
            let leaving = next.accepted.difference(&mine);
            next.accepted = if may_acquire {
                free
            } else {
                next.accepted.intersection(&mine)
            };

            self.release_or_relay(service, &leaving, held, &others.claims, &mut next);
            if may_acquire {
                // Get ready for the current owners to relay our new slices to us.
                next.incoming = next.incoming.union(&mine.intersection(&served_by_peers));
            }
        }

        self.keep_relaying(service, held, &mut next);
        if self.yields() {
            // A handover between outvoted hosts never completes, and would keep the winning hosts
            // from serving.
            next.incoming = SliceSet::new();
            next.relaying.clear();
        }

        // While we relay a slice, we also forward the packets that another host relays to us for
        // it.
        next.incoming = next
            .incoming
            .difference(&next.accepted)
            .difference(&next.all_relaying());
        next.taking = next.accepted.intersection(&others.relayed_to_us);

        if self.connections.is_tracked(service) {
            self.protect_peer_connections(service, held, others.moving, &mut next);

            let may_have_connections = held.accepted.union(&held.connection_only_slices());
            let ended = service_slices(&self.connections.ended, service);
            next.moving = may_have_connections
                .difference(&next.accepted)
                .difference(ended);
        }
        next
    }

    /// Marks the accepted slices in which other hosts may have connections, so that our kernel does
    /// not reset them. `reported` are the slices in which the peers report connections.
    fn protect_peer_connections(
        &self,
        service: &str,
        held: &ServiceSlices,
        reported: SliceSet,
        next: &mut ServiceSlices,
    ) {
        if self.is_rule_disabled(Broken::ResetsAll) {
            return;
        }

        let shared = if self.has_all_connection_reports() {
            reported
        } else {
            reported.union(&held.shared)
        };

        // Until our kernel stops relaying a slice, the relay target can accept connections that it
        // has not reported yet, even if we consider it down.
        let relayed = if self.is_rule_disabled(Broken::ResetsTakenBack) {
            SliceSet::new()
        } else {
            held.all_relaying()
        };
        let unreported = relayed.union(&self.paused_slices(service));
        next.shared = next.accepted.intersection(&shared.union(&unreported));

        let listable = next.shared.difference(&next.taking).difference(&unreported);
        next.successor = self.successor_slices(service, &listable);
        next.listed = self.lists_for(service, &next.successor);
    }

    /// Decides what to do with slices that are no longer assigned to this host. A slice is relayed
    /// if its new owner is ready, kept for a while if the owner may still become ready, and
    /// released otherwise, by not adding it to `next`.
    ///
    /// This includes slices that we relay and that no host claims, because the agreement shows that
    /// the relay target will no longer acquire them.
    fn release_or_relay(
        &self,
        service: &str,
        leaving: &SliceSet,
        held: &ServiceSlices,
        claimed_by_peers: &SliceSet,
        next: &mut ServiceSlices,
    ) {
        let undecided = held
            .all_relaying()
            .difference(&held.accepted)
            .difference(&self.handed(service));
        let unclaimed = undecided
            .difference(claimed_by_peers)
            .difference(&next.accepted);
        let outgoing = leaving.union(&unclaimed);
        if outgoing.is_empty() {
            return;
        }
        let Some(table) = self.table(service) else {
            return;
        };

        let may_wait = self.handover.deadline.is_some() || self.awaits_checks_of_peers(service);
        for slice in outgoing.iter() {
            let Some(owner) = table
                .owner(slice)
                .and_then(|name| self.membership.peers.get(name))
            else {
                continue;
            };
            if !owner.alive {
                continue;
            }

            if service_slices(&owner.report.ready, service).contains(slice) {
                next.relaying
                    .entry(owner.report.host.clone())
                    .or_default()
                    .insert(slice);
            } else if may_wait && leaving.contains(slice) {
                next.accepted.insert(slice);
            }
        }
    }

    /// Keeps relaying to hosts that are ready, until the view assigns the slice to a different
    /// owner.
    fn keep_relaying(&self, service: &str, held: &ServiceSlices, next: &mut ServiceSlices) {
        let table_is_final = self.agreement.agreed && self.handover.deadline.is_none();
        let table = if table_is_final {
            self.table(service)
        } else {
            None
        };
        let handed = self.handed(service);

        for (to, slices) in &held.relaying {
            let Some(peer) = self.membership.peers.get(to).filter(|p| p.alive) else {
                continue;
            };
            let undecided = slices
                .difference(&next.accepted)
                .difference(&next.all_relaying());

            for slice in undecided.iter() {
                let is_ready = service_slices(&peer.report.ready, service).contains(slice);
                let keeps_relaying = if handed.contains(slice) {
                    // A host that reports the slice as both claimed and ready is still waiting for
                    // its kernel.
                    let is_claimed = service_slices(&peer.report.claims, service).contains(slice);
                    is_claimed && (is_ready || self.in_relay_tail())
                } else {
                    let is_still_owner =
                        table.is_none_or(|table| table.owner(slice) == Some(to.as_str()));
                    is_still_owner && is_ready
                };

                if keeps_relaying {
                    next.relaying.entry(to.clone()).or_default().insert(slice);
                }
            }
        }
    }

    /// Returns the slices that the ownership tables assign to this host.
    pub(super) fn assigned_slices(&self, service: &str) -> SliceSet {
        match self.table(service) {
            Some(table) if !self.yields() => table.slices_of(&self.me).collect(),
            _ => SliceSet::new(),
        }
    }

    /// Returns whether the ownership tables let this host keep all of its slices.
    fn keeps_all_slices(&self) -> bool {
        self.handover.held.iter().all(|(service, held)| {
            held.all_relaying().is_empty()
                && held
                    .accepted
                    .difference(&self.assigned_slices(service))
                    .is_empty()
        })
    }

    /// Collects the slices reported by all hosts that may still be alive, regardless of their view
    /// or config.
    fn peer_slices(&self, service: &str) -> PeerSlices {
        let mut all = PeerSlices::default();
        for report in self.membership.live_peers().map(|p| &p.report) {
            all.claims
                .union_with(service_slices(&report.claims, service));

            for (to, claims) in &report.relayed {
                let slices = service_slices(claims, service);
                if *to == self.me {
                    all.relayed_to_us.union_with(slices);
                } else if !self.is_rule_disabled(Broken::IgnoreRelays) {
                    all.relayed_elsewhere.union_with(slices);
                }
            }
        }

        for report in self.live_reports() {
            all.moving
                .union_with(service_slices(&report.moving, service));
        }
        all
    }

    /// Returns whether every slice is either claimed by a live peer or has no eligible owner.
    pub(super) fn all_claimed(&self) -> bool {
        let Some(tables) = self.agreement.tables.current() else {
            return true;
        };

        tables.iter().all(|(service, table)| {
            let claimed = self.peer_slices(service).claims;
            (0..table.slice_count())
                .all(|slice| table.owner(slice).is_none() || claimed.contains(slice))
        })
    }

    /// Returns slice states that keep only the established connections that this or an earlier
    /// incarnation may have left in the kernel.
    pub(super) fn connections_only_states(&self) -> SliceStates {
        let mut states = SliceStates::new();
        for (service, held) in &self.handover.held {
            let mut kept = ServiceSlices::default();
            if self.connections.is_tracked(service) {
                kept.moving = held.accepted.union(&held.connection_only_slices());
            }
            states.insert(service.clone(), kept);
        }
        states
    }

    /// Requests a kernel change. Newly acquired slices count as held immediately, and released
    /// slices count as held until the kernel confirms the change.
    pub(super) fn apply(&mut self, target: SliceStates) {
        let acquiring = accepted_only_in(&target, &self.handover.held);
        let releasing = accepted_only_in(&self.handover.held, &target);
        self.widen_bounds(&target);

        if !acquiring.is_empty() {
            // Notify hosts that relay to us before the kernel confirms, because this host may stop
            // in the meantime.
            self.outbox.queue_broadcast();
        }
        let released = releasing.values().map(SliceSet::len).sum();
        self.orphans.handle_release(&releasing, self.stamp.seq + 1);

        self.handover.change_id += 1;
        self.handover.retry_at = None;
        self.handover.refused = false;
        self.actions.push_back(Action::Apply(Change {
            id: self.handover.change_id,
            slices: target.clone(),
            lease_until: self.lease.granted,
        }));
        self.handover.pending = Some(Pending {
            id: self.handover.change_id,
            target,
            acquiring,
            released,
        });
    }

    /// Makes [`Handover::held`] and [`Handover::ready`] valid both before and after the kernel has
    /// applied `target`.
    fn widen_bounds(&mut self, target: &SliceStates) {
        let none = ServiceSlices::default();
        let services: BTreeSet<String> = target
            .keys()
            .chain(self.handover.held.keys())
            .cloned()
            .collect();

        for service in services {
            let before = self.handover.held.get(&service).unwrap_or(&none);
            let after = target.get(&service).unwrap_or(&none);
            let held = if self.is_rule_disabled(Broken::ReportBeforeRelease) {
                after.clone()
            } else {
                before.union(after)
            };
            self.handover.held.insert(service.clone(), held);

            if let Some(ready) = self.handover.ready.get_mut(&service) {
                let still_ready = after.incoming.union(&after.taking);
                *ready = ready.intersection(&still_ready);
            }
        }
    }
}

/// Returns the slices that are accepted in `states` but not in `other`.
fn accepted_only_in(states: &SliceStates, other: &SliceStates) -> Claims {
    let none = ServiceSlices::default();
    let mut claims = Claims::new();
    for (service, slices) in states {
        let other = other.get(service).unwrap_or(&none);
        let difference = slices.accepted.difference(&other.accepted);
        if !difference.is_empty() {
            claims.insert(service.clone(), difference);
        }
    }
    claims
}

/// Returns the slices that this host's kernel may be relaying, keyed by the receiving host.
pub(super) fn relayed(held: &SliceStates) -> BTreeMap<String, Claims> {
    let mut by_host: BTreeMap<String, Claims> = BTreeMap::new();
    for (service, state) in held {
        for (to, slices) in &state.relaying {
            if slices.is_empty() {
                continue;
            }
            by_host
                .entry(to.clone())
                .or_default()
                .insert(service.clone(), slices.clone());
        }
    }
    by_host
}

#[cfg(test)]
mod tests;
