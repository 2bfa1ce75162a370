//! Maintains the view and determines whether the hosts agree on it.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::Serialize;

use super::{Broken, Event, Node};
use crate::ownership::Table;
use crate::report::{Report, ServingRole, service_slices};
use crate::service::Mode;
use crate::view::{Cluster, Member, View, ViewId};

/// Number of table sets to cache, so that nothing is recomputed when a host flaps or leaves and
/// returns.
const TABLES_KEPT: usize = 4;

/// Cache of ownership tables, with the current ones first.
#[derive(Clone, Debug, Default)]
pub(super) struct Tables {
    /// The view for which the tables were last computed.
    view_id: Option<ViewId>,
    kept: Vec<(Shares, BTreeMap<String, Table>)>,
}

/// The input to the ownership calculation: the members of a view, ignoring their incarnations.
type Shares = BTreeMap<String, Member>;

impl Tables {
    /// Clears the cache after a config change.
    pub(super) fn clear(&mut self) {
        self.view_id = None;
        self.kept.clear();
    }

    pub(super) fn current(&self) -> Option<&BTreeMap<String, Table>> {
        self.kept.first().map(|(_, tables)| tables)
    }

    /// Makes the tables for `view` the current ones, and computes them unless they are cached.
    fn select(&mut self, view: &View, cluster: &Cluster) {
        if self.view_id == Some(view.id) {
            return;
        }
        self.view_id = Some(view.id);

        let mut shares: Shares = view.members.clone();
        for member in shares.values_mut() {
            member.incarnation = 0;
        }

        match self.kept.iter().position(|(key, _)| *key == shares) {
            Some(index) => self.kept[..=index].rotate_right(1),
            None => {
                self.kept.insert(0, (shares, view.tables(cluster)));
                self.kept.truncate(TABLES_KEPT);
            }
        }
    }
}

/// This host's view, and whether its peers agree on it.
#[derive(Clone, Debug, Default, Serialize)]
pub(super) struct Agreement {
    pub view: Option<View>,
    /// Sequence number of our first report that carries `view`.
    pub view_seq: u64,
    /// Sequence number of our first report in the current run of views that contain all hosts.
    pub complete_view_seq: u64,
    /// Sequence number of our last report before the latest heartbeat. It only affects when tables
    /// are computed.
    #[serde(skip)]
    pub before_beat: u64,
    pub agreed: bool,
    #[serde(skip)]
    pub tables: Tables,
    /// Whether the view must be recomputed because one of its inputs changed.
    pub stale: bool,
}

impl Agreement {
    /// Drops the view, so that the hosts have to agree on a new one.
    pub(super) fn reset(&mut self) {
        self.view = None;
        self.stale = true;
        self.agreed = false;
    }
}

impl Node {
    /// Returns this host's current view.
    pub fn view(&self) -> Option<&View> {
        self.agreement.view.as_ref()
    }

    /// Recomputes the view from the live hosts and switches to it if it has changed.
    ///
    /// A joining host is a member that owns no slices. It takes part in agreement so that its later
    /// decisions are based on the view.
    pub(super) fn update_view(&mut self) {
        if !self.agreement.stale {
            return;
        }
        self.agreement.stale = false;

        let members = self.current_members();
        let current = self.agreement.view.as_ref();
        if current.is_none_or(|view| view.members != members) {
            self.enter_view(View::new(&self.cluster, members));
        }
    }

    /// Returns the view entries of this host and of the live peers that have the same config.
    fn current_members(&self) -> BTreeMap<String, Member> {
        let peers = self.membership.peers.iter();
        let mut members: BTreeMap<String, Member> = peers
            .filter(|(_, peer)| peer.alive && peer.report.config == self.cluster.config)
            .map(|(name, peer)| (name.clone(), member(&peer.report)))
            .collect();
        members.insert(self.me.clone(), self.as_member());

        if self.all_heard(&members) {
            self.mark_last_resort(&mut members);
            for (host, member) in &mut members {
                member.set_grade(&self.grade_of(host));
                member.set_keeps_roles();
            }
            self.mark_loads(&mut members);
        }

        // A new agent must keep its own markers while it has heard nobody, because its checkpoint
        // has them only in the view.
        self.mark_staying(&mut members);
        self.mark_barred(&mut members);
        members
    }

    /// Switches to a view that the hosts have yet to agree on.
    fn enter_view(&mut self, view: View) {
        self.record_merge(&view);
        let hosts = view.members.keys().cloned().collect();
        self.emit(Event::ViewChanged {
            view: view.id,
            hosts,
        });

        if !self.view_is_complete() {
            self.agreement.complete_view_seq = self.stamp.seq + 1;
        }

        self.agreement.view = Some(view);
        self.agreement.agreed = false;
        self.handover.stale = true;
        self.agreement.view_seq = self.stamp.seq + 1;
        self.outbox.queue_broadcast();
    }

    /// Returns this host's entry in its own view.
    pub fn as_member(&self) -> Member {
        Member {
            incarnation: self.stamp.incarnation,
            weight: self.weight,
            eligible: self.state().is_serving(),
            drained: self.drained.clone(),
            unhealthy: self.health_failures.keys().cloned().collect(),
            holds: self.holds.clone(),
            no_delivery: self.has_delivery_failure(),
        }
    }

    /// Updates the set of `mode: single` services that this host holds.
    ///
    /// A host starts holding a service once it claims all of its slices, and stops once it accepts
    /// none and another host is the owner. It does not wait for its kernel, because it is already
    /// active, and the previous holder may be back by then.
    pub(super) fn update_holds(&mut self) {
        let mut holds = self.holds.clone();
        for service in &self.cluster.services {
            if service.mode != (Mode::Single { preempt: false }) {
                continue;
            }

            let name = &service.name;
            if self.is_sole_owner(name) {
                holds.insert(name.clone());
            } else if self.has_moved(name) {
                holds.remove(name);
            }
        }

        if holds != self.holds {
            self.holds = holds;
            self.agreement.stale = true;
            self.outbox.queue_broadcast();
        }
    }

    /// Returns whether the table gives an active/standby service to this host, and it claims all
    /// slices.
    pub(super) fn is_sole_owner(&self, service: &str) -> bool {
        self.table(service).is_some_and(|table| {
            table.owner(0) == Some(self.me.as_str())
                && self.accepted_count(service) == table.slice_count()
        })
    }

    /// Returns whether this host accepts no slice of an active/standby service, and is no longer its
    /// owner.
    pub(super) fn has_moved(&self, service: &str) -> bool {
        let Some(table) = self.table(service) else {
            return false;
        };

        let accepts_nothing = self.accepted_count(service) == 0 && self.handover.pending.is_none();
        let is_mine = table.owner(0) == Some(self.me.as_str());
        // A host that has rejoined may find that a peer has become active meanwhile.
        accepts_nothing && (!is_mine || self.is_claimed_by_others(service))
    }

    fn accepted_count(&self, service: &str) -> u32 {
        let held = self.handover.held.get(service);
        held.map_or(0, |held| held.accepted.len())
    }

    /// Returns whether another live host claims any slice of a service.
    pub(super) fn is_claimed_by_others(&self, service: &str) -> bool {
        self.live_reports()
            .any(|report| !service_slices(&report.claims, service).is_empty())
    }

    /// Computes the tables for the current view, unless they are cached.
    pub(super) fn update_tables(&mut self) {
        if let Some(view) = &self.agreement.view {
            self.agreement.tables.select(view, &self.cluster);
        }
    }

    /// Returns whether every live host uses our view and has acknowledged that we entered it.
    ///
    /// A host with a different config never shares our view. It must instead hold no slices and
    /// know that we do.
    pub(super) fn everyone_agrees(&self) -> bool {
        let Some(view) = &self.agreement.view else {
            return false;
        };

        let entry_seq = self.view_entry_seq();
        !self.unlisted_hosts_serve()
            && self.membership.live_peers().all(|peer| {
                self.consents_to(&peer.report, view) && peer.acked_seq >= Some(entry_seq)
            })
    }

    /// Returns whether a peer votes for the view, or has another config and holds no slices.
    fn consents_to(&self, report: &Report, view: &View) -> bool {
        if report.config == self.cluster.config {
            report.view == Some(view.id)
        } else {
            report.serving_role() != ServingRole::Serving
                || self.is_rule_disabled(Broken::IgnoreOtherConfigs)
        }
    }

    /// Returns the sequence number that a peer must acknowledge to prove that it knows we entered
    /// the view.
    pub(super) fn view_entry_seq(&self) -> u64 {
        if self.is_rule_disabled(Broken::StaleAcks) {
            0
        } else {
            self.agreement.view_seq
        }
    }

    /// Returns the view that this host reports.
    ///
    /// There is none while the kernel still has the rules of an earlier config. Our claims then do
    /// not describe what the kernel accepts, so no peer may acquire slices.
    pub(super) fn vote(&self) -> Option<ViewId> {
        if self.uninstalled_configs != 0 {
            return None;
        }

        let view = self.agreement.view.as_ref()?;
        self.view_covers_serving_peers(view).then_some(view.id)
    }

    /// Returns whether our view counts as a vote, which requires it to contain every live host that
    /// may hold slices.
    ///
    /// That includes hosts that our config does not list. A peer that has only just started may not
    /// have heard from them.
    pub(super) fn view_covers_serving_peers(&self, view: &View) -> bool {
        let omits_serving_peer = self.membership.peers.iter().any(|(name, peer)| {
            peer.alive
                && peer.report.serving_role() == ServingRole::Serving
                && !view.members.contains_key(name)
        });

        (!omits_serving_peer && !self.unlisted_hosts_serve())
            || self.is_rule_disabled(Broken::AlwaysVote)
    }
}

/// Builds a peer's view entry from its report.
pub(super) fn member(report: &Report) -> Member {
    Member {
        incarnation: report.stamp.incarnation,
        weight: report.weight,
        eligible: report.state.is_serving(),
        drained: report.drained.clone(),
        unhealthy: report.health_failures.keys().cloned().collect(),
        holds: report.holds.clone(),
        no_delivery: report.no_delivery,
    }
}

#[cfg(test)]
mod tests;
