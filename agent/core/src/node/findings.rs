//! Shares the results of probes on the service network.
//!
//! Every host knows the results of all other hosts, both to show them to the operator and so that it can reply on
//! behalf of another host. The results never cause a host to release slices.

use super::Node;
use crate::findings::Findings;

impl Node {
    /// Records this host's own probe results.
    pub(super) fn find(&mut self, findings: Findings) {
        if self.findings != findings {
            self.findings = findings;
            self.outbox.tell_all();
        }
    }

    /// Returns the probe results of the given host, which may be this one.
    pub fn findings_of(&self, host: &str) -> &Findings {
        if host == self.me { &self.findings } else { &self.more_of(host).findings }
    }
}
