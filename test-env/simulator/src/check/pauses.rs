//! Checks that freezing one host costs no connection if it serves again in time, and never costs
//! another host one.
//!
//! Unless the frozen host's clock stops too, the other hosts must also keep their leases.

use onemac_core::node::Event as Decision;
use onemac_decisions::core_config::connection_tracking;

use crate::clock::{MS, SimTime};
use crate::config::{Config, Router, RunKind};
use crate::fault::{Fault, PlannedFault, TOLERATED_MS};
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
        // Pauses with less than a second between them count as one, because the host may not get to
        // serve in between.
        let end = |it: &PlannedFault| it.at + it.fault.duration_ms() * MS;
        let mut series = plan.chunk_by(|a, b| b.at < end(a) + 1000 * MS);
        let are_short = series.all(|it| end(&it[it.len() - 1]) - it[0].at <= TOLERATED_MS * MS);
        let stopped = plan.iter().filter(|it| {
            matches!(
                it.fault,
                Fault::Freeze {
                    stops_clock: true,
                    ..
                }
            )
        });
        let waits = connection_tracking(&files::file(config, 0).config).reset_after;
        let mut protected = Mask::default();
        for (_, index) in config
            .services
            .iter()
            .zip(0..)
            .filter(|(it, _)| waits.contains_key(&it.name))
        {
            (index * config.slices..(index + 1) * config.slices)
                .for_each(|slice| protected.insert(slice));
        }
        Pauses {
            frozen: Some((host, first.at)),
            are_short,
            allowed_losses: vec![stopped.count(); config.hosts],
            protected,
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
        let slices: Vec<u32> = lost.and(&self.protected).iter().collect();
        (!slices.is_empty() && (host != frozen || self.are_short)).then(|| Violation {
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
