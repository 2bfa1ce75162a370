//! The facts that early takeover needs. It changes no view, claim or role, so it is decided outside
//! the core, in `onemac_decisions::early_takeover`.
//!
//! A peer is *late* if no acknowledgement has arrived from it for the
//! [doubt timeout](crate::time::Timing::doubt_timeout). One counts if it is newer than the last, or
//! names our newest report. The latter matters when two hosts' heartbeats change their order, after
//! which one lost frame would leave a gap of three heartbeats. A report that merely differs does not
//! count, because a peer that receives nothing keeps sending those.

use alloc::string::String;

use super::Node;
use super::membership::Peer;
use crate::ownership::Table;
use crate::report::Report;
use crate::slices::SliceSet;
use crate::time::Time;

impl Node {
    /// Returns the live peers that were late at the last step. A later moment would include any
    /// stall of this agent that the core has yet to notice.
    pub fn late_peers(&self) -> impl Iterator<Item = &String> {
        let peers = self.membership.live_peers();
        peers
            .filter(|peer| self.late_at(peer) <= self.last_step)
            .map(|peer| &peer.report.host)
    }

    /// Returns when the next peer becomes late, which takes an [`Input::Tick`](super::Input::Tick)
    /// to notice.
    pub fn next_late_peer_at(&self) -> Option<Time> {
        let times = self.membership.live_peers().map(|peer| self.late_at(peer));
        times.filter(|at| *at > self.last_step).min()
    }

    fn late_at(&self, peer: &Peer) -> Time {
        peer.acked_at + self.timing.doubt_timeout()
    }

    /// Returns the latest reports of the live peers.
    pub fn live_peer_reports(&self) -> impl Iterator<Item = &Report> {
        self.membership.live_peers().map(|peer| &*peer.report)
    }

    /// Returns the slices that this host claims in a service, or `None` if it claims none.
    pub fn claimed_slices(&self, service: &str) -> Option<&SliceSet> {
        let accepted = &self.handover.held.get(service)?.accepted;
        (!accepted.is_empty()).then_some(accepted)
    }

    /// Returns the slices of a service that this host and the selected live peers claim.
    pub fn claimed_by_hosts(&self, service: &str, is_selected: impl Fn(&str) -> bool) -> SliceSet {
        let peers = self.live_peer_reports().filter(|it| is_selected(&it.host));
        let claims = peers.filter_map(|report| report.claims.get(service));

        let mut claimed = SliceSet::new();
        for slices in claims.chain(self.claimed_slices(service)) {
            claimed.union_with(slices);
        }
        claimed
    }

    /// Returns whether a slice of a service should have an owner, but no live host claims it.
    pub fn is_takeover_pending(&self, service: &str) -> bool {
        let Some(table) = self.table(service) else {
            return true;
        };

        let claimed = self.claimed_by_hosts(service, |_| true);
        (0..table.slice_count())
            .any(|slice| table.owner(slice).is_some() && !claimed.contains(slice))
    }

    /// Returns whether this host is fit to serve a service. One that is leaving, drained, held down
    /// or unhealthy is not, even if it serves as a last resort, and neither is one with a weight of 0
    /// or a delivery failure.
    pub fn is_in_full_service(&self, service: &str) -> bool {
        let (Some(view), Some(service)) = (self.view(), self.cluster.service(service)) else {
            return false;
        };
        service.is_in_full_service(&self.cluster, &view.members, &self.me)
    }

    /// Computes the table that a service would have if a host left the current view.
    pub fn table_without(&self, service: &str, host: &str) -> Option<Table> {
        let mut members = self.view()?.members.clone();
        members.remove(host);

        let service = self.cluster.service(service)?;
        Some(service.table(&self.cluster, &members))
    }
}

#[cfg(test)]
mod tests {
    use alloc::sync::Arc;
    use alloc::vec;

    use super::*;
    use crate::node::Input;
    use crate::node::testing::{NOW, host, ms, peer, report};
    use crate::report::{ReceivedReport, Stamp};
    use crate::view::Member;

    /// Delivers a new report of host `a` that acknowledges our report `seq`.
    fn acknowledge(node: &mut Node, at_ms: u64, seq: u64) {
        let incarnation = node.incarnation();
        let sender = peer(node, "a");
        let received = ReceivedReport {
            report: Arc::clone(&sender.report),
            stamp: Stamp {
                seq: sender.stamp.seq + 1,
                ..sender.stamp
            },
            acknowledged: Some(Stamp { incarnation, seq }),
        };
        node.handle(NOW + ms(at_ms), Input::ReportsReceived(vec![received]));
    }

    #[test]
    fn peer_is_late_after_two_and_a_half_heartbeats() {
        let mut node = host(&["a"]);
        for (at_ms, late) in [(100, 0), (200, 0), (249, 0), (250, 1)] {
            node.handle(NOW + ms(at_ms), Input::Tick);
            assert_eq!(node.late_peers().count(), late, "after {at_ms} ms");
        }
        assert_eq!(node.next_late_peer_at(), None);
    }

    #[test]
    fn only_a_newer_acknowledgement_or_one_of_our_newest_report_counts() {
        let mut node = host(&["a"]);

        // This also makes the host send its next heartbeat.
        acknowledge(&mut node, 99, 50);
        assert_eq!(node.next_late_peer_at(), Some(NOW + ms(349)));

        acknowledge(&mut node, 199, 50);
        assert_eq!(node.next_late_peer_at(), Some(NOW + ms(349)));

        acknowledge(&mut node, 299, 51);
        assert_eq!(node.next_late_peer_at(), Some(NOW + ms(549)));

        let newest = node.stamp.seq;
        acknowledge(&mut node, 300, newest);
        acknowledge(&mut node, 310, newest);
        assert_eq!(node.next_late_peer_at(), Some(NOW + ms(560)));
    }

    #[test]
    fn own_stall_makes_no_peer_late() {
        let mut node = host(&["a"]);
        node.handle(NOW + ms(390), Input::Tick);
        assert_eq!(node.late_peers().count(), 0);
    }

    #[test]
    fn takeover_is_pending_only_for_slices_that_some_host_could_own() {
        let mut node = host(&["a"]);
        assert!(node.is_takeover_pending("dns"));

        report(&mut node, "a").claims = [("dns".into(), (0..8).collect())].into();
        assert!(!node.is_takeover_pending("dns"));

        report(&mut node, "a").claims.clear();
        node.cluster.services[0].hosts = vec![("absent".into(), None)];
        node.agreement.tables.clear();
        node.update_tables();
        assert!(!node.is_takeover_pending("dns"));
    }

    #[test]
    fn last_resort_is_not_in_full_service() {
        let changes: [fn(&mut Member); 6] = [
            |member| member.eligible = false,
            |member| member.weight = 0,
            |member| member.no_delivery = true,
            |member| member.drained.extend(["dns".into()]),
            |member| member.unhealthy.extend(["dns".into()]),
            |member| {
                member.set_grade(&crate::grade::Grade {
                    is_held_down: true,
                    ..Default::default()
                });
            },
        ];
        assert!(host(&[]).is_in_full_service("dns"));

        for (index, change) in changes.into_iter().enumerate() {
            let mut node = host(&[]);
            let members = &mut node.agreement.view.as_mut().unwrap().members;
            let member = members.get_mut("b").unwrap();
            member.set_last_resort();
            change(member);

            let table = node.table_without("dns", "a").unwrap();
            assert_eq!(table.owner(0), Some("b"), "{index}");
            assert!(!node.is_in_full_service("dns"), "{index}");
        }
    }
}
