//! The condition of a host that does far worse than its peers, and its message.

use std::collections::BTreeMap;

use onemac_decisions::comparison::ports::Port;
use onemac_decisions::comparison::tally::{Evidence, Finding};

use super::text::Text;
use crate::util::names::join_abbreviated;

/// A host that fails the clients of one service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailingHost {
    pub host: String,
    /// The first failing port, which also names the service.
    pub port: Port,
    pub evidence: Evidence,
    pub other_ports: Vec<Port>,
}

impl FailingHost {
    /// Combines the findings for each host and service.
    pub fn group(findings: &[Finding]) -> Vec<Self> {
        let mut groups: BTreeMap<_, FailingHost> = BTreeMap::new();
        for finding in findings {
            groups
                .entry((&finding.host, &finding.port.service))
                .and_modify(|group| group.other_ports.push(finding.port.clone()))
                .or_insert_with(|| FailingHost {
                    host: finding.host.clone(),
                    port: finding.port.clone(),
                    evidence: finding.evidence,
                    other_ports: Vec::new(),
                });
        }
        groups.into_values().collect()
    }

    pub(super) fn text(&self) -> Text {
        let FailingHost { host, port, .. } = self;
        let Evidence {
            seconds,
            tried,
            served,
            peer_tried,
            peer_served,
            ..
        } = self.evidence;

        // Attempts and successes are counted in slightly different windows.
        let tried = tried.max(served);
        let peer_tried = peer_tried.max(peer_served);

        let mut what = format!(
            "{host} fails clients of service {} on port {port}: within {seconds} s it served \
             {served} of the {tried} groups of clients (slices) that tried, while its peers served \
             {peer_served} of {peer_tried}",
            port.service
        );
        if !self.other_ports.is_empty() {
            let ports: Vec<String> = self.other_ports.iter().map(Port::to_string).collect();
            what += &format!(" (also on {})", join_abbreviated(&ports));
        }

        let advice = format!(
            "run `onemac doctor` on {host}; if it finds nothing, `onemac explain \
             host-fails-clients` lists the usual causes and how to test them; `onemac drain \
             --host {host}` moves its clients to the other hosts"
        );
        Text::new(what, advice)
    }
}
