//! The daemon's watch over a host's routes. Only the IPv4 default route can be lost.

use onemac_core::delivery::{IpVersion, PerVersion};
use onemac_core::time::Time;
use onemac_decisions::delivery::WantedEvidence;
use onemac_decisions::delivery::return_path::{Baseline, Connectivity};

#[derive(Default)]
pub(super) struct ReturnPath {
    baseline: Baseline,
    /// The IP versions in which a loss counts as a fault.
    pub(super) losses: PerVersion<bool>,
}

impl ReturnPath {
    /// Starts with the losses that an agent has inherited.
    pub(super) fn new(now: Time, losses: PerVersion<bool>) -> Self {
        let mut baseline = Baseline::new(now);
        baseline.inherit_losses(losses);
        ReturnPath { baseline, losses }
    }

    pub(super) fn check(&mut self, now: Time, has_route: bool, wanted: WantedEvidence) {
        let has = Connectivity {
            default_route: has_route,
            router: has_route,
            network: true,
            can_resolve_neighbours: true,
        };

        let loss = self.baseline.check(now, IpVersion::V4, has, &[]);
        let fault = loss.and_then(|loss| loss.fault(wanted.earlier_loss.v4));
        self.losses.v4 = fault.is_some();
    }
}
