//! Shares the results of probes on the service network.
//!
//! Every host knows the results of all other hosts, both to show them to the operator and so that
//! it can reply on behalf of another host. They also show whether a router ignores all hosts or
//! only this one.

use super::Node;
use crate::probe_results::ProbeResults;
use crate::report::{HostState, Report};
use crate::time::Time;

impl Node {
    /// Records this host's own probe results.
    pub(super) fn set_probe_results(&mut self, results: ProbeResults) {
        if self.probe_results != results {
            self.probe_results = results;
            self.outbox.queue_broadcast();
        }
    }

    /// Returns the report of a peer whose probes and probe results this host compares with its own.
    ///
    /// These are the live peers or, if there are none, those that are heard but are not in the
    /// view. A host that serves alone can then detect its own faults while its peer is held down,
    /// and a host that rejoins keeps its evidence.
    pub fn probing_peer(&self, now: Time, host: &str) -> Option<&Report> {
        let peer = self.membership.peers.get(host)?;
        let is_heard =
            peer.report.state != HostState::Left && now.since(peer.heard) < self.expiry();
        let is_comparable =
            peer.alive || (is_heard && self.membership.live_peers().next().is_none());
        is_comparable.then_some(&*peer.report)
    }

    /// Returns the probe results of the given host, which may be this one.
    pub fn probe_results_for(&self, host: &str) -> &ProbeResults {
        if host == self.me {
            &self.probe_results
        } else {
            &self.details_of(host).probe_results
        }
    }
}
