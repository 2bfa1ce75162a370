//! Renumbers reports and incarnations so that `test-env/protocol/explore` can compare states. Two hosts that
//! differ only in how many reports they have sent behave identically.

use alloc::collections::BTreeMap;
use alloc::string::String;
use alloc::sync::Arc;
use alloc::vec::Vec;

use super::lease::is_overdue;
use super::membership::Peer;
use super::{Checkpoint, Node};
use crate::report::{Report, Stamp};
use crate::time::{Time, Timing};
use crate::view::{Member, View, ViewId};

/// Maps the stamp of a host's report to a new stamp, in a way that preserves their order. A
/// sequence number of zero stands for the incarnation alone.
pub type Rename<'a> = &'a dyn Fn(&str, Stamp) -> Stamp;

/// The range of sequence numbers for each class of a host's own reports. It exceeds the number of
/// reports that one peer may still acknowledge.
const CLASS_SIZE: u64 = 16;

/// The classes of a host's own reports that peers may still acknowledge.
struct Classes {
    /// The lowest live sequence number of each class, in ascending order.
    lowest: Vec<u64>,
}

impl Classes {
    /// Returns the first new number of the first class that starts at or after `seq`.
    fn threshold(&self, seq: u64) -> u64 {
        let earlier_classes = self.lowest.partition_point(|&lowest| lowest < seq);
        (earlier_classes as u64 + 1) * CLASS_SIZE
    }

    /// Returns the new number for `seq`, which is one of a peer's `live` numbers.
    fn renumber(&self, live: &[u64], seq: u64) -> u64 {
        let class = self.lowest.partition_point(|&lowest| lowest <= seq) - 1;
        let lowest = self.lowest[class];
        let earlier_in_class = live.iter().filter(|other| (lowest..seq).contains(other));
        self.threshold(lowest) + earlier_in_class.count() as u64
    }
}

impl Node {
    /// Calls `visit` with every stored incarnation and every stored stamp of a peer, and the host
    /// that it belongs to.
    pub fn visit_stamps(&self, visit: &mut dyn FnMut(&str, Stamp)) {
        visit(&self.me, incarnation_stamp(self.stamp.incarnation));
        for (name, peer) in &self.membership.peers {
            visit(name, peer.stamp);
        }
        for view in self.agreement.view.iter().chain(&self.quorum.consensus) {
            visit_member_stamps(&view.members, visit);
        }
        if let Some(checkpoint) = &self.checkpoints.saved {
            checkpoint.visit_stamps(visit);
        }
    }

    /// Returns whether the damper's hold-down was still running in the last step.
    pub fn is_damper_running(&self) -> bool {
        self.connectivity.damper.is_held_down(self.last_step)
    }

    /// Returns whether this host will rejoin only on steady acknowledgements.
    pub fn must_settle(&self) -> bool {
        self.connectivity.must_settle
    }

    /// Returns the latest report of each peer, with its stamp.
    pub fn peer_reports(&self) -> impl Iterator<Item = (&Report, Stamp)> {
        self.membership
            .peers
            .values()
            .map(|peer| (&*peer.report, peer.stamp))
    }

    /// Renumbers everything that [`Self::visit_stamps`] visits, and remaps the view IDs in the
    /// peers' reports.
    pub fn renumber(&mut self, rename: Rename<'_>, view: &dyn Fn(ViewId) -> ViewId) {
        // Tables are recomputed on demand.
        self.agreement.tables.clear();
        // An empty entry is equivalent to a missing one.
        self.handover.handed.retain(|_, handed| !handed.is_empty());

        for (name, peer) in &mut self.membership.peers {
            // With several peers, those that came back within the silence threshold are no evidence
            // of isolation.
            if self.cluster.hosts.len() == 2
                || self.last_step >= peer.back + self.timing.silence_timeout()
            {
                normalize_return_time(peer, &self.timing, self.last_step);
            }

            peer.stamp = rename(name, peer.stamp);
            let view = peer.report.view.map(view);
            if peer.stamp != peer.report.stamp || view != peer.report.view {
                let report = Arc::make_mut(&mut peer.report);
                report.stamp = peer.stamp;
                report.view = view;
            }
        }

        rename_incarnation(&self.me, &mut self.stamp.incarnation, rename);
        let views = [&mut self.agreement.view, &mut self.quorum.consensus];
        for view in views.into_iter().flatten() {
            rename_members(&mut view.members, rename);
            *view = View::new(&self.cluster, core::mem::take(&mut view.members));
        }
        if let Some(checkpoint) = &mut self.checkpoints.saved {
            checkpoint.renumber(&self.me, rename);
        }
    }

    /// Renumbers this incarnation's own reports. `in_transit` lists, for each peer, the sequence
    /// numbers that it may still acknowledge. They are updated in place, and all other reports are
    /// forgotten.
    ///
    /// An acknowledgement is only compared with earlier ones from the same peer, and otherwise only
    /// its class (see `class_of`) matters. The new numbers preserve no more than that.
    pub fn renumber_own_reports(&mut self, in_transit: &mut [(&str, Vec<&mut u64>)]) {
        let live_by_peer: Vec<Vec<u64>> = in_transit
            .iter()
            .map(|(peer, numbers)| self.live_numbers(peer, numbers))
            .collect();

        let mut lowest = live_by_peer.concat();
        lowest.sort_unstable();
        lowest.dedup_by_key(|seq| self.class_of(*seq));
        let classes = Classes { lowest };

        let mut published = BTreeMap::new();
        for live in &live_by_peer {
            for &seq in live {
                if let Some(at) = self.lease.time_of(seq)
                    && at != Time::default()
                {
                    published.insert(classes.renumber(live, seq), at);
                }
            }
        }
        self.lease.published = published.into_iter().collect();

        for ((peer, numbers), live) in in_transit.iter_mut().zip(&live_by_peer) {
            for seq in numbers {
                **seq = classes.renumber(live, **seq);
            }
            if let Some(peer) = self.membership.peers.get_mut(*peer) {
                peer.acked_seq = peer.acked_seq.map(|seq| classes.renumber(live, seq));
            }
        }

        self.lease.first = self.lease.first.map(|seq| classes.threshold(seq));
        self.agreement.view_seq = classes.threshold(self.agreement.view_seq);
        self.agreement.complete_view_seq = classes.threshold(self.agreement.complete_view_seq);
        self.agreement.before_beat = classes.threshold(self.agreement.before_beat + 1) - 1;
        self.stamp.seq = classes.threshold(self.stamp.seq + 1) - 1;
    }

    /// Returns the sorted numbers that a peer has last acknowledged or may still acknowledge.
    fn live_numbers(&self, peer: &str, in_transit: &[&mut u64]) -> Vec<u64> {
        let peer = self.membership.peers.get(peer);
        let acked = peer.and_then(|peer| peer.acked_seq);

        let mut live: Vec<u64> = in_transit.iter().map(|seq| **seq).chain(acked).collect();
        live.sort_unstable();
        live.dedup();
        live
    }

    /// Returns what this host concludes from an acknowledgement of one of its reports: when the
    /// report was published, and which views the peer knows of.
    fn class_of(&self, seq: u64) -> (Option<Time>, bool, bool) {
        (
            self.lease.time_of(seq),
            seq >= self.agreement.view_seq,
            seq >= self.agreement.complete_view_seq,
        )
    }
}

impl Checkpoint {
    /// Calls `visit` with every report stamp in the checkpoint, and the host that it belongs to.
    pub fn visit_stamps(&self, visit: &mut dyn FnMut(&str, Stamp)) {
        visit_member_stamps(&self.members, visit);
        for (name, stamp) in &self.down {
            visit(name, *stamp);
        }
        for (name, known) in &self.known {
            visit(name, known.heard);
        }
    }

    /// Renumbers all stamps in a checkpoint of host `me`.
    pub fn renumber(&mut self, me: &str, rename: Rename<'_>) {
        rename_incarnation(me, &mut self.incarnation, rename);
        rename_members(&mut self.members, rename);
        for (name, stamp) in &mut self.down {
            *stamp = rename(name, *stamp);
        }
        for (name, known) in &mut self.known {
            known.heard = rename(name, known.heard);
        }
    }
}

/// Clears the time at which a peer came back, once it has been heard from for half a heartbeat.
///
/// From then until it next goes silent, its reports count in any case (see `lease`). The age of its
/// acknowledgement is also irrelevant if the peer would have taken over since.
fn normalize_return_time(peer: &mut Peer, timing: &Timing, now: Time) {
    if peer.heard.since(peer.back) < timing.heartbeat / 2 {
        return;
    }

    peer.back = Time::default();
    peer.overdue_contacts = peer.overdue_contacts.min(1);
    if is_overdue(timing, peer.basis, now) {
        peer.basis = peer.basis.and(Some(Time::default()));
    }
}

fn visit_member_stamps(members: &BTreeMap<String, Member>, visit: &mut dyn FnMut(&str, Stamp)) {
    for (name, member) in members {
        visit(name, incarnation_stamp(member.incarnation));
    }
}

fn rename_members(members: &mut BTreeMap<String, Member>, rename: Rename<'_>) {
    for (name, member) in members {
        rename_incarnation(name, &mut member.incarnation, rename);
    }
}

fn rename_incarnation(host: &str, incarnation: &mut u64, rename: Rename<'_>) {
    *incarnation = rename(host, incarnation_stamp(*incarnation)).incarnation;
}

/// Returns the stamp that stands for an incarnation alone.
fn incarnation_stamp(incarnation: u64) -> Stamp {
    Stamp {
        incarnation,
        seq: 0,
    }
}
