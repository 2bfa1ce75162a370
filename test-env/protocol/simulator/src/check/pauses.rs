//! Checks that freezing one host costs no connection if it serves again in time, and never costs
//! another host one.
//!
//! Unless the frozen host's clock stops too, the other hosts must also keep their leases.

use onemac_core::node::Event as Decision;
use onemac_decisions::core_config::connection_tracking;

use crate::clock::{MS, SimTime};
use crate::config::{Config, Router, RunKind};
use crate::fault::{PlannedFault, TOLERATED_MS};
use crate::files;
use crate::mask::Mask;
use crate::name::name;
use crate::world::{Severity, Violation};

#[derive(Debug, Default)]
pub(super) struct Pauses {
    /// The frozen host and the time of its first pause, or `None` if the run has other faults.
    frozen: Option<(usize, SimTime)>,
    /// Whether every pause is short enough for the frozen host to keep its connections.
    are_short: bool,
    /// For each host, how many more times it may lose its lease.
    allowed_losses: Vec<usize>,
    /// The slices whose connections are meant to outlast a pause.
    protected: Mask,
}

impl Pauses {
    pub(super) fn new(config: &Config, plan: &[PlannedFault]) -> Self {
        let (RunKind::Pauses(host), Some(first)) = (config.kind, plan.first()) else {
            return Pauses::default();
        };
        // A host whose probes are never answered yields to its peers, with or without a pause.
        if config.router == Router::RateLimited {
            return Pauses::default();
        }

        let stopped_clocks = plan.iter().filter(|it| it.fault.stops_clock()).count();
        Pauses {
            frozen: Some((host, first.at)),
            are_short: are_short(plan),
            allowed_losses: vec![stopped_clocks; config.hosts],
            protected: protected_slices(config),
        }
    }

    pub(super) fn on_decision(
        &mut self,
        host: usize,
        decision: &Decision,
        now: SimTime,
    ) -> Option<Violation> {
        let (frozen, since) = self.frozen?;
        if host == frozen || now < since || !matches!(decision, Decision::Started { .. }) {
            return None;
        }

        if self.allowed_losses[host] > 0 {
            self.allowed_losses[host] -= 1;
            return None;
        }

        let text = format!("{} begins a new incarnation", name(host));
        Some(Violation {
            at: now,
            severity: Severity::Disruption,
            property: "a pause costs no other host its lease",
            text,
        })
    }

    pub(super) fn on_connections_lost(
        &self,
        host: usize,
        lost: &Mask,
        now: SimTime,
    ) -> Option<Violation> {
        let (frozen, _) = self.frozen?;
        let slices = lost.and(&self.protected);
        let must_keep_them = host != frozen || self.are_short;

        (must_keep_them && !slices.is_empty()).then(|| Violation {
            at: now,
            severity: Severity::Safety,
            property: "no connection is reset if its host serves again in time",
            text: format!("{} loses its connections of {slices:?}", name(host)),
        })
    }

    /// Ends the check when the faults heal, which stops and starts agents.
    pub(super) fn disarm(&mut self) {
        self.frozen = None;
    }
}

/// Pauses with less than a second between them count as one, because the host may not get to serve
/// in between.
fn are_short(pauses: &[PlannedFault]) -> bool {
    pauses
        .chunk_by(|earlier, later| later.at < earlier.end() + 1000 * MS)
        .all(|series| series[series.len() - 1].end() - series[0].at <= TOLERATED_MS * MS)
}

/// Returns the slices of the services to which `reset_after` applies.
fn protected_slices(config: &Config) -> Mask {
    let tracking = connection_tracking(&files::file(config, 0).config);
    config.slices_where(|service| tracking.reset_after.contains_key(service))
}
