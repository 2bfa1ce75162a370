//! Renumbers reports and incarnations so that `test-env/explore` can compare states. Two hosts that differ only in how
//! many reports they have sent behave identically.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;

use super::lease::is_overdue;
use super::membership::Peer;
use super::{Checkpoint, Node};
use crate::report::Stamp;
use crate::time::{Time, Timing};
use crate::view::{Member, View, ViewId};

/// Maps the stamp of a host's report to a new stamp. Earlier reports keep smaller numbers, or get equal ones if no host
/// can distinguish them.
pub type Rename<'a> = &'a dyn Fn(&str, Stamp) -> Stamp;

impl Node {
    /// Calls `tell` with every stored report stamp that later reports may be compared against, and the host that it
    /// belongs to.
    pub fn visit_stamps(&self, tell: &mut dyn FnMut(&str, Stamp)) {
        let Stamp { incarnation, .. } = self.stamp;
        tell(&self.me, Stamp { incarnation, seq: 0 });
        for (name, peer) in &self.membership.peers {
            tell(name, peer.stamp);
            tell(&self.me, Stamp { incarnation, seq: peer.acked_seq.unwrap_or(0) });
        }
        self.agreement.view.iter().for_each(|view| visit_member_stamps(&view.members, tell));
        self.checkpoints.saved.iter().for_each(|checkpoint| checkpoint.visit_stamps(tell));
    }

    /// Returns this host's current view.
    pub fn view(&self) -> Option<&View> {
        self.agreement.view.as_ref()
    }

    /// Renumbers all stored stamps and remaps the view IDs in the peers' reports.
    pub fn renumber(&mut self, rename: Rename<'_>, view: &dyn Fn(ViewId) -> ViewId) {
        // Tables are recomputed on demand.
        self.agreement.tables.clear();
        // An empty entry is equivalent to a missing one.
        self.handover.handed.retain(|_, handed| !handed.is_empty());
        let Stamp { incarnation, seq } = self.stamp;
        let ours = |seq| rename(&self.me, Stamp { incarnation, seq }).seq;
        (self.agreement.view_seq, self.agreement.complete_view_seq) =
            (ours(self.agreement.view_seq), ours(self.agreement.complete_view_seq));
        self.agreement.before_beat = ours(self.agreement.before_beat + 1) - 1;
        self.lease.first = self.lease.first.map(ours);
        // A report that can no longer be acknowledged gets the same number as the next one.
        self.lease.published.retain(|&(seq, _)| ours(seq) < ours(seq + 1));
        self.lease.published.iter_mut().for_each(|(seq, _)| *seq = ours(*seq));
        for (name, peer) in &mut self.membership.peers {
            normalize_return_time(peer, &self.timing, self.last_step);
            peer.acked_seq = peer.acked_seq.map(ours);
            peer.stamp = rename(name, peer.stamp);
            let (stamp, view) = (peer.stamp, peer.report.view.map(view));
            if (stamp, view) != (peer.report.stamp, peer.report.view) {
                let report = Arc::make_mut(&mut peer.report);
                (report.stamp, report.view) = (stamp, view);
            }
        }
        let next = rename(&self.me, Stamp { incarnation, seq: seq + 1 });
        self.stamp = Stamp { seq: next.seq - 1, ..next };
        if let Some(view) = &mut self.agreement.view {
            rename_members(&mut view.members, rename);
            *view = View::new(&self.cluster, core::mem::take(&mut view.members));
        }
        if let Some(checkpoint) = &mut self.checkpoints.saved {
            checkpoint.renumber(&self.me, rename);
        }
    }
}

impl Checkpoint {
    /// Calls `tell` with every report stamp in the checkpoint, and the host that it belongs to.
    pub fn visit_stamps(&self, tell: &mut dyn FnMut(&str, Stamp)) {
        visit_member_stamps(&self.members, tell);
        self.down.iter().for_each(|(name, stamp)| tell(name, *stamp));
        self.known.iter().for_each(|(name, known)| tell(name, known.heard));
    }

    /// Renumbers all stamps in a checkpoint of host `me`.
    pub fn renumber(&mut self, me: &str, rename: Rename<'_>) {
        self.incarnation = rename(me, Stamp { incarnation: self.incarnation, seq: 0 }).incarnation;
        rename_members(&mut self.members, rename);
        self.down.iter_mut().for_each(|(name, stamp)| *stamp = rename(name, *stamp));
        self.known.iter_mut().for_each(|(name, known)| known.heard = rename(name, known.heard));
    }
}

/// Clears the time at which a peer came back, once it has been heard from for half a heartbeat.
///
/// From then until it next goes silent, its reports count in any case (see `lease`). The age of its acknowledgement is
/// also irrelevant if the peer would have taken over since. This only holds for a single peer. With several peers, the
/// times at which they came back may show that this host is isolated.
fn normalize_return_time(peer: &mut Peer, timing: &Timing, now: Time) {
    if peer.heard.since(peer.back) < timing.heartbeat / 2 {
        return;
    }
    (peer.back, peer.overdue_contacts) = (Time::default(), peer.overdue_contacts.min(1));
    if is_overdue(timing, peer.basis, now) {
        peer.basis = peer.basis.and(Some(Time::default()));
    }
}

fn visit_member_stamps(members: &BTreeMap<String, Member>, tell: &mut dyn FnMut(&str, Stamp)) {
    members.iter().for_each(|(name, m)| tell(name, Stamp { incarnation: m.incarnation, seq: 0 }));
}

fn rename_members(members: &mut BTreeMap<String, Member>, rename: Rename<'_>) {
    for (name, member) in members {
        member.incarnation = rename(name, Stamp { incarnation: member.incarnation, seq: 0 }).incarnation;
    }
}
