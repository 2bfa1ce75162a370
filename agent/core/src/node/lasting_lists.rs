//! Decides when an owner needs connection lists for a service whose connections may stay on other
//! hosts indefinitely ([`super::ConnectionTracking::lasting`]).
//!
//! Without [lists](super::orphans), the owner of a shared slice resets no unknown connection. It
//! cannot wait for the other hosts' connections to end, and it does not know of every failure. It
//! therefore asks for lists:
//!
//! - at once after it has started, because any host may have failed before that, including itself;
//! - at once if a shared slice is orphaned;
//! - otherwise just before `drain_timeout`, so that an ordinary drain needs no list.
//!
//! It then uses lists for all slices of the service, until none is shared any more.

use alloc::collections::BTreeMap;
use alloc::string::String;
use core::time::Duration;

use serde::Serialize;

use super::Node;
use crate::load::Share;
use crate::report::service_slices;
use crate::time::Time;

/// How long before `drain_timeout` the lists are requested, so that they have arrived by then.
const REQUEST_LEAD: Duration = Duration::from_secs(10);

/// How long a list is used. Most of its connections may have closed by then, and they take up room
/// that the lists for a later failure need.
pub(super) const LIST_LIFETIME: Duration = Duration::from_mins(10);

/// Whether a service needs lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
enum Need {
    /// No slice is shared.
    None,
    /// The other hosts' connections may still end by themselves.
    Later { at: Time },
    /// Every shared slice needs lists.
    Now { refresh_at: Time },
}

impl Need {
    fn starting(now: Time) -> Self {
        Need::Now {
            refresh_at: now + LIST_LIFETIME,
        }
    }

    fn is_now(self) -> bool {
        matches!(self, Need::Now { .. })
    }
}

/// The need for lists in each lasting service.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct LastingLists(BTreeMap<String, Need>);

impl LastingLists {
    /// Returns whether every shared slice of a service needs lists.
    pub(super) fn are_needed(&self, service: &str) -> bool {
        self.0.get(service).is_some_and(|need| need.is_now())
    }

    /// Returns the services for which [`Self::are_needed`] holds.
    pub(super) fn services(&self) -> impl Iterator<Item = &String> {
        let needed = self.0.iter().filter(|(_, need)| need.is_now());
        needed.map(|(service, _)| service)
    }

    /// Has a service's lists replaced at the next update, to make room for those after a failure.
    pub(super) fn expire(&mut self, service: &str, now: Time) {
        if let Some(Need::Now { refresh_at }) = self.0.get_mut(service) {
            *refresh_at = now;
        }
    }
}

impl Node {
    /// Updates the need for lists, and drops those that are outdated or no longer needed.
    pub(super) fn update_lasting_lists(&mut self, now: Time) {
        for service in &self.connections.follow.lasting {
            let before = self.orphans.lasting.0.get(service).copied();
            let need = self.next_need(now, service, before);
            if before == Some(need) {
                continue;
            }

            if before.is_some_and(Need::is_now) {
                self.orphans.clear_lists_of(service, self.stamp.seq + 1);
            }
            self.orphans.lasting.0.insert(service.clone(), need);
            self.handover.stale = true;
        }

        let lasting = &self.connections.follow.lasting;
        let needs = &mut self.orphans.lasting.0;
        needs.retain(|service, _| lasting.contains(service));
    }

    fn next_need(&self, now: Time, service: &str, before: Option<Need>) -> Need {
        let held = self.handover.held.get(service);
        let shared = held.map(|held| &held.shared).filter(|it| !it.is_empty());
        let orphaned = service_slices(self.orphans.slices(), service);

        match (before, shared) {
            (None, _) => Need::starting(now),

            (Some(Need::Now { .. }), None) if self.has_full_share(service) => Need::None,
            (Some(Need::Now { refresh_at }), _) if now >= refresh_at => Need::starting(now),
            (Some(need @ Need::Now { .. }), _) => need,

            (Some(_), None) => Need::None,
            (Some(_), Some(shared)) if !shared.intersection(orphaned).is_empty() => {
                Need::starting(now)
            }
            (Some(Need::Later { at }), Some(_)) if now >= at => Need::starting(now),
            (Some(need @ Need::Later { .. }), Some(_)) => need,
            (Some(Need::None), Some(_)) => {
                let drain_timeout = self.connections.follow.drain_timeout;
                let at = now + drain_timeout.saturating_sub(REQUEST_LEAD);
                Need::Later { at }
            }
        }
    }

    /// Returns whether this host has all the slices that it may have had before it started.
    fn has_full_share(&self, service: &str) -> bool {
        let Some(held) = self.handover.held.get(service) else {
            return false;
        };
        let member = self.view().and_then(|view| view.members.get(&self.me));

        !held.accepted.is_empty()
            && self.is_settled()
            && member.is_some_and(|member| member.share(service) == Share::FULL)
            && held.accepted == self.assigned_slices(service)
    }
}
