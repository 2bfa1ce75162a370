//! Covers the time between a switch of configs and the first handover under the new one.
//!
//! A service that gains ports loses its slices until the hosts agree
//! ([`crate::slice_states::inherit`]). If it is active/standby, its host is *reclaiming* it for as
//! long as no peer can acquire a slice, and so has no reason to give up its role.
//!
//! A new service is *unchecked* until this host's checks have a result. The view counts the host as
//! healthy meanwhile, so the order in which the hosts get their results moves nothing. But the host
//! acquires no slice, and the hosts that have inherited its slices keep serving them.
//!
//! Reclaiming ends when the host has its slices again, stops serving or loses its lease, when its
//! view names another host, or when a peer claims a slice. The host checks this before every
//! report. A peer acquires slices only under a view for which this host has voted, so the role has
//! ended by then, whichever release the peer runs.
//!
//! An untracked service that gains ports accepts nothing until the hosts agree, so a peer may reset
//! its local clients meanwhile.
//!
//! A service that is new, or changes to `mode: single`, inherits slices that no agreement has
//! assigned. A host that has them takes no role until it has released them, or until the agreed
//! table names it, it has all slices, and no peer claims any. An agent that resumes an incarnation
//! waits in the same way, unless its predecessor was active, or it has all the slices and the view
//! in its checkpoint names it. The hosts may not have agreed on that view yet, so a crash within a
//! heartbeat of the reload can make a host active that may serve the service, but is not the
//! preferred one.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::string::String;
use core::time::Duration;

use super::{Node, Phase};
use crate::service::Mode;
use crate::time::Time;
use crate::unhealthy::Unhealthy;
use crate::view::Cluster;

/// The services that will be unchecked after a switch of configs, each with the time within which
/// every host should have a result.
pub type ExpectedChecks = BTreeMap<String, Duration>;

/// What is left to do after the last switches of configs.
#[derive(Clone, Debug, Default)]
pub(super) struct Reloads {
    /// Applies to the staged config.
    pub expected_checks: ExpectedChecks,
    unchecked: BTreeSet<String>,
    /// For each new service, the time until which a peer may still be waiting for its checks.
    results_due: BTreeMap<String, Time>,
    pub reclaiming: BTreeSet<String>,
}

impl Node {
    /// Returns whether a reload has taken this host's slices of an active/standby service, and it
    /// is the only host that can acquire them.
    pub fn is_reclaiming(&self, service: &str) -> bool {
        self.reloads.reclaiming.contains(service)
    }

    /// Returns whether this host acquires no slice of a service before [`Input::Checked`].
    ///
    /// [`Input::Checked`]: super::Input::Checked
    pub fn is_unchecked(&self, service: &str) -> bool {
        self.reloads.unchecked.contains(service)
    }

    /// Returns the services for which [`Input::Checked`](super::Input::Checked) is due once they
    /// have results. There are none until the kernel has the config that they come from.
    pub fn unchecked_services(&self) -> impl Iterator<Item = &String> {
        let is_installed = self.uninstalled_configs == 0;
        self.reloads.unchecked.iter().filter(move |_| is_installed)
    }

    /// Returns the value of the last [`Input::ExpectChecks`](super::Input::ExpectChecks), unless a
    /// switch of configs has used it up.
    pub fn expected_checks(&self) -> &ExpectedChecks {
        &self.reloads.expected_checks
    }

    /// Prepares for a switch to `next`. Call this while the slices are still those of the old
    /// config.
    pub(super) fn begin_reload(&mut self, next: &Cluster) {
        for (service, limit) in core::mem::take(&mut self.reloads.expected_checks) {
            // An active host must be able to reclaim a service that also gains ports.
            let is_active = is_single(&self.cluster, &service) && self.accepts_slices_of(&service);
            if !is_active {
                self.reloads.unchecked.insert(service.clone());
            }
            self.reloads
                .results_due
                .insert(service, self.last_step + limit);
        }
        self.reloads
            .unchecked
            .retain(|service| next.service(service).is_some());

        // Those that keep their slices are dropped again at the end of this step.
        for service in self.cluster.service_names() {
            if self.accepts_slices_of(service) {
                self.reloads.reclaiming.insert(service.clone());
            }
        }
        self.reloads.reclaiming.retain(|name| is_single(next, name));
    }

    fn accepts_slices_of(&self, service: &str) -> bool {
        let held = self.handover.held.get(service);
        held.is_some_and(|held| !held.accepted.is_empty())
    }

    /// Returns whether this host holds a service that now has `preempt`, `follows` or another mode,
    /// and is not its active host. If a later reload undid that change, the hold would take the
    /// service from the host that is.
    pub fn has_obsolete_holds(&self) -> bool {
        self.holds.iter().any(|name| self.is_hold_obsolete(name))
    }

    fn is_hold_obsolete(&self, service: &str) -> bool {
        let is_active = self.is_reclaiming(service)
            || (is_single(&self.cluster, service) && self.accepts_slices_of(service));
        !is_active && !can_be_held(&self.cluster, service)
    }

    pub(super) fn drop_obsolete_holds(&mut self) {
        let mut holds = core::mem::take(&mut self.holds);
        holds.retain(|name| !self.is_hold_obsolete(name));
        self.holds = holds;

        self.agreement.stale = true;
        self.outbox.queue_broadcast();
    }

    pub(super) fn handle_checked(&mut self, service: &str) {
        self.handover.stale |= self.reloads.unchecked.remove(service);
    }

    /// Returns whether this host keeps a slice whose new owner is not ready, because that host may
    /// be waiting for its checks. If they fail too, this host may have to serve as the last resort.
    pub(super) fn awaits_checks_of_peers(&self, service: &str) -> bool {
        let has_last_resort = self
            .cluster
            .service(service)
            .is_some_and(|service| service.serve_when_all_unhealthy);
        let may_serve = match self.health_failures.get(service) {
            Some(why) => has_last_resort && !matches!(why, Unhealthy::Standby(_)),
            None => true,
        };

        may_serve && self.reloads.results_due.contains_key(service)
    }

    /// Ends the waits that are over. Call this before every report, because a report that lets a
    /// peer acquire a service must end its reclaiming for good.
    pub(super) fn update_reloads(&mut self, now: Time) {
        let waits = self.reloads.results_due.len();
        self.reloads.results_due.retain(|_, due| now < *due);
        self.handover.stale |= self.reloads.results_due.len() < waits;

        let mut reclaiming = core::mem::take(&mut self.reloads.reclaiming);
        reclaiming.retain(|service| self.may_still_reclaim(service));
        self.reloads.reclaiming = reclaiming;
    }

    /// While this host is serving, a peer that hears it acquires slices only under a view for which
    /// this host has voted. A lease that ends also ends the phase.
    fn may_still_reclaim(&self, service: &str) -> bool {
        !self.accepts_slices_of(service)
            && self.phase == Phase::Serving
            && self.eligible_hosts(service) == [self.me.as_str()]
            && !self.is_claimed_by_others(service)
    }
}

fn can_be_held(cluster: &Cluster, service: &str) -> bool {
    cluster
        .service(service)
        .is_some_and(|service| service.mode == Mode::Single { preempt: false })
}

fn is_single(cluster: &Cluster, service: &str) -> bool {
    cluster
        .service(service)
        .is_some_and(|service| matches!(service.leader(cluster).mode, Mode::Single { .. }))
}
