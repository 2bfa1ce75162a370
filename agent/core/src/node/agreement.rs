//! Maintains the view and determines whether the hosts agree on it.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::vec::Vec;

use serde::Serialize;

use super::{Broken, Event, Node};
use crate::compat::Capability;
use crate::ownership::Table;
use crate::report::{Report, ServingRole, service_slices};
use crate::service::Mode;
use crate::view::{Member, View, ViewId};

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
        (self.view, self.stale, self.agreed) = (None, true, false);
    }
}

impl Node {
    /// Recomputes the view from the live hosts and switches to it if it has changed.
    ///
    /// A joining host is a member that owns no slices. It takes part in agreement so that its later
    /// decisions are based on the view.
    pub(super) fn update_view(&mut self) {
        if !self.agreement.stale {
            return;
        }
        self.agreement.stale = false;
        let peers = self.membership.peers.iter().filter(|(_, p)| p.alive);
        let same = peers.filter(|(_, p)| p.report.config == self.cluster.config);
        let mut members: BTreeMap<String, Member> = same
            .map(|(name, peer)| (name.clone(), member(&peer.report)))
            .collect();
        members.insert(self.me.clone(), self.as_member());
        self.mark_last_resort(&mut members);
        if members
            .keys()
            .all(|host| *host == self.me || self.supports(host, Capability::Grades))
        {
            members
                .iter_mut()
                .for_each(|(host, member)| member.set_grade(&self.grade_of(host)));
        }
        if self
            .agreement
            .view
            .as_ref()
            .is_some_and(|v| v.members == members)
        {
            return;
        }
        let view = View::new(&self.cluster, members);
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
        for service in self
            .cluster
            .services
            .iter()
            .filter(|s| s.mode == Mode::Single { preempt: false })
        {
            let name = &service.name;
            let Some(table) = self.table(name) else {
                continue;
            };
            let is_mine = table.owner(0) == Some(self.me.as_str());
            let accepted = self
                .handover
                .held
                .get(name)
                .map_or(0, |held| held.accepted.len());
            // A host that is rejoining still has the table of its previous incarnation.
            let has_moved = || {
                self.live_reports()
                    .any(|it| !service_slices(&it.claims, name).is_empty())
            };
            if is_mine && accepted == table.slice_count() {
                holds.insert(name.clone());
            } else if accepted == 0
                && self.handover.pending.is_none()
                && (!is_mine || !self.serves() && has_moved())
            {
                holds.remove(name);
            }
        }
        if holds != self.holds {
            self.holds = holds;
            self.agreement.stale = true;
            self.outbox.queue_broadcast();
        }
    }

    /// Computes the tables for the current view, unless they are cached.
    pub(super) fn update_tables(&mut self) {
        let Some(view) = self
            .agreement
            .view
            .as_ref()
            .filter(|v| self.agreement.tables.view_id != Some(v.id))
        else {
            return;
        };
        self.agreement.tables.view_id = Some(view.id);
        let without_incarnation = |(h, m): (&String, &Member)| {
            (
                h.clone(),
                Member {
                    incarnation: 0,
                    ..m.clone()
                },
            )
        };
        let shares: Shares = view.members.iter().map(without_incarnation).collect();
        match self
            .agreement
            .tables
            .kept
            .iter()
            .position(|(of, _)| *of == shares)
        {
            Some(i) => self.agreement.tables.kept[..=i].rotate_right(1),
            None => {
                self.agreement
                    .tables
                    .kept
                    .insert(0, (shares, view.tables(&self.cluster)));
                self.agreement.tables.kept.truncate(TABLES_KEPT);
            }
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
        let entry = self.view_entry_seq();
        !self.unlisted_hosts_serve()
            && self.membership.live_peers().all(|p| {
                let r = &p.report;
                let same = if r.config == self.cluster.config {
                    r.view == Some(view.id)
                } else {
                    r.serving_role() != ServingRole::Serving
                        || self.is_rule_disabled(Broken::IgnoreOtherConfigs)
                };
                same && p.acked_seq >= Some(entry)
            })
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
        let view = self
            .agreement
            .view
            .as_ref()
            .filter(|_| self.uninstalled_configs == 0)?;
        self.view_covers_serving_peers(view).then_some(view.id)
    }

    /// Returns whether our view counts as a vote, which requires it to contain every live host that
    /// may hold slices.
    ///
    /// That includes hosts that our config does not list. A peer that has only just started may not
    /// have heard from them.
    pub(super) fn view_covers_serving_peers(&self, view: &View) -> bool {
        let outside = |(name, peer): (&String, &super::Peer)| {
            peer.alive
                && peer.report.serving_role() == ServingRole::Serving
                && !view.members.contains_key(name)
        };
        !self.membership.peers.iter().any(outside) && !self.unlisted_hosts_serve()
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
