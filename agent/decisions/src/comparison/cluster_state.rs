//! Decides from the hosts' reports whether counts can be compared, and who is left out.

use std::collections::BTreeSet;

use onemac_core::report::Report;
use onemac_core::view::ViewId;

use super::Basis;
use super::ports::Port;

/// What this host knows about the cluster at the start of a round.
#[derive(Clone, Copy, Debug)]
pub struct ClusterState<'a> {
    /// This host's view, if it has one.
    pub view: Option<ViewId>,
    /// Whether no slice is in transit between this host and another.
    pub is_settled: bool,
    /// The reports of the live hosts, including this one.
    pub reports: &'a [&'a Report],
    /// The services whose UDP sessions stay on their host when their slice moves.
    pub session_services: &'a BTreeSet<String>,
}

impl ClusterState<'_> {
    /// Returns [`Situation::basis`](super::Situation::basis) for a host that has installed its
    /// rules so often.
    pub fn basis(&self, ports: &[Port], installs: u64) -> Option<Basis> {
        if !self.is_settled || self.has_moving_sessions(ports) {
            return None;
        }

        let view = self.view?;
        Some(Basis { view, installs })
    }

    /// Returns [`Situation::drained`](super::Situation::drained).
    pub fn drained_hosts(&self) -> BTreeSet<String> {
        let reports = self.reports.iter();
        reports
            .filter(|report| !report.drained.is_empty() || report.weight == 0)
            .map(|report| report.host.clone())
            .collect()
    }

    /// Returns whether a previous owner may still answer UDP sessions. Their datagrams would count
    /// as attempts that the new owner does not serve.
    fn has_moving_sessions(&self, ports: &[Port]) -> bool {
        let is_affected = |service: &String| {
            self.session_services.contains(service)
                && ports.iter().any(|port| port.service == *service)
        };

        let mut moving = self.reports.iter().flat_map(|report| &report.moving);
        moving.any(|(service, slices)| !slices.is_empty() && is_affected(service))
    }
}
