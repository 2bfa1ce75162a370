//! Renumbers reports and incarnations so that `test-env/explore` can compare states. Two hosts that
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

impl Node {
    /// Calls `visit` with every stored incarnation and every stored stamp of a peer, and the host
    /// that it belongs to.
    pub fn visit_stamps(&self, visit: &mut dyn FnMut(&str, Stamp)) {
        visit(
            &self.me,
            Stamp {
                seq: 0,
                ..self.stamp
            },
        );
        self.membership
            .peers
            .iter()
            .for_each(|(name, peer)| visit(name, peer.stamp));
        let views = self.agreement.view.iter().chain(&self.quorum.consensus);
        views.for_each(|view| visit_member_stamps(&view.members, visit));
        self.checkpoints
            .saved
            .iter()
            .for_each(|checkpoint| checkpoint.visit_stamps(visit));
    }

    /// Returns this host's current view.
    pub fn view(&self) -> Option<&View> {
        self.agreement.view.as_ref()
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
            let (stamp, view) = (peer.stamp, peer.report.view.map(view));
            if (stamp, view) != (peer.report.stamp, peer.report.view) {
                let report = Arc::make_mut(&mut peer.report);
                (report.stamp, report.view) = (stamp, view);
            }
        }
        self.stamp.incarnation = rename(
            &self.me,
            Stamp {
                seq: 0,
                ..self.stamp
            },
        )
        .incarnation;
        for view in self
            .agreement
            .view
            .iter_mut()
            .chain(&mut self.quorum.consensus)
        {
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
        let acked = |peer: &str| {
            self.membership
                .peers
                .get(peer)
                .and_then(|peer| peer.acked_seq)
        };
        let live = |(peer, numbers): &(&str, Vec<&mut u64>)| {
            let mut live: Vec<u64> = numbers.iter().map(|seq| **seq).chain(acked(peer)).collect();
            live.sort_unstable();
            live.dedup();
            live
        };
        let live: Vec<Vec<u64>> = in_transit.iter().map(live).collect();
        // The lowest live number of each class.
        let mut classes = live.concat();
        classes.sort_unstable();
        classes.dedup_by_key(|seq| self.class_of(*seq));
        let threshold =
            |seq: u64| (classes.partition_point(|&lowest| lowest < seq) as u64 + 1) * CLASS_SIZE;
        let renumber = |live: &[u64], seq: u64| {
            let lowest = classes[classes.partition_point(|&lowest| lowest <= seq) - 1];
            threshold(lowest)
                + live
                    .iter()
                    .filter(|other| (lowest..seq).contains(other))
                    .count() as u64
        };

        let all = live
            .iter()
            .flat_map(|live| live.iter().map(|&seq| (renumber(live, seq), seq)));
        let time = |seq| self.lease.time_of(seq).filter(|&at| at != Time::default());
        let published: BTreeMap<u64, Time> = all
            .filter_map(|(new, old)| Some((new, time(old)?)))
            .collect();
        self.lease.published = published.into_iter().collect();
        for ((peer, numbers), live) in in_transit.iter_mut().zip(&live) {
            numbers
                .iter_mut()
                .for_each(|seq| **seq = renumber(live, **seq));
            if let Some(peer) = self.membership.peers.get_mut(*peer) {
                peer.acked_seq = peer.acked_seq.map(|seq| renumber(live, seq));
            }
        }
        self.lease.first = self.lease.first.map(threshold);
        self.agreement.view_seq = threshold(self.agreement.view_seq);
        self.agreement.complete_view_seq = threshold(self.agreement.complete_view_seq);
        self.agreement.before_beat = threshold(self.agreement.before_beat + 1) - 1;
        self.stamp.seq = threshold(self.stamp.seq + 1) - 1;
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
        self.down
            .iter()
            .for_each(|(name, stamp)| visit(name, *stamp));
        self.known
            .iter()
            .for_each(|(name, known)| visit(name, known.heard));
    }

    /// Renumbers all stamps in a checkpoint of host `me`.
    pub fn renumber(&mut self, me: &str, rename: Rename<'_>) {
        self.incarnation = rename(
            me,
            Stamp {
                incarnation: self.incarnation,
                seq: 0,
            },
        )
        .incarnation;
        rename_members(&mut self.members, rename);
        self.down
            .iter_mut()
            .for_each(|(name, stamp)| *stamp = rename(name, *stamp));
        self.known
            .iter_mut()
            .for_each(|(name, known)| known.heard = rename(name, known.heard));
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
    (peer.back, peer.overdue_contacts) = (Time::default(), peer.overdue_contacts.min(1));
    if is_overdue(timing, peer.basis, now) {
        peer.basis = peer.basis.and(Some(Time::default()));
    }
}

fn visit_member_stamps(members: &BTreeMap<String, Member>, visit: &mut dyn FnMut(&str, Stamp)) {
    members.iter().for_each(|(name, m)| {
        visit(
            name,
            Stamp {
                incarnation: m.incarnation,
                seq: 0,
            },
        )
    });
}

fn rename_members(members: &mut BTreeMap<String, Member>, rename: Rename<'_>) {
    for (name, member) in members {
        member.incarnation = rename(
            name,
            Stamp {
                incarnation: member.incarnation,
                seq: 0,
            },
        )
        .incarnation;
    }
}
