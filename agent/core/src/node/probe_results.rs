//! Shares the results of probes on the service network.
//!
//! Every host knows the results of all other hosts, both to show them to the operator and so that it can reply on
//! behalf of another host. The results never cause a host to release slices.

use super::Node;
use crate::probe_results::ProbeResults;

impl Node {
    /// Records this host's own probe results.
    pub(super) fn set_probe_results(&mut self, results: ProbeResults) {
        if self.probe_results != results {
            self.probe_results = results;
            self.outbox.queue_broadcast();
        }
    }

    /// Returns the probe results of the given host, which may be this one.
    pub fn probe_results_for(&self, host: &str) -> &ProbeResults {
        if host == self.me { &self.probe_results } else { &self.report_extension_for(host).probe_results }
    }
}
