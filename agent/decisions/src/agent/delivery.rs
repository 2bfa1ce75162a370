//! Runs the [delivery probes](crate::delivery) and the relay test that they carry.

use onemac_core::time::Time;

use super::{Agent, Output};
use crate::defect::Defect;
use crate::delivery::{DeliveryMonitor, ProbeConfig, Surroundings};
use crate::sensors::Sensors;

impl Agent {
    /// Returns the state of the delivery probes and of the relay test.
    pub fn delivery(&self) -> &DeliveryMonitor {
        &self.delivery
    }

    /// Returns the names and MAC addresses of the peers that exchange probes with this host.
    pub fn probed_peers(&self, now: Time) -> impl Iterator<Item = (&str, [u8; 6])> {
        Surroundings::new(&self.node, &self.configs, &self.exchange, self.defect).probed_peers(now)
    }

    /// Makes the next poll run a tick of the delivery probes, because there is new evidence.
    pub fn hasten_delivery_check(&mut self, now: Time) {
        self.delivery.hasten_tick(now);
    }

    /// Runs a tick of the delivery probes, which must be due, and passes any new assessment to the
    /// core.
    pub(super) fn check_delivery(&mut self, now: Time, sensors: &mut impl Sensors) {
        // Probes must be sent to a VIP and a port that the kernel is set up for.
        if !self.is_installing_config() {
            let config = ProbeConfig::new(self.configs.active());
            self.delivery.reconfigure(now, config);
        }

        let around = Surroundings::new(&self.node, &self.configs, &self.exchange, self.defect);
        let monitor = &mut self.delivery;

        let reception = sensors.reception(now);
        monitor.begin_tick(now, around, &reception);
        monitor.record(now, around, &reception);
        let round = monitor.poll_round(now, around, &reception);
        self.early_outputs.push_back(Output::DeliveryProbes(round));

        let evidence = sensors.evidence(now, monitor.wanted_evidence(now, &self.node));
        if let Some(input) = monitor.assess(now, around, &evidence)
            && !around.has_defect(Defect::IgnoresMissingProbes)
        {
            self.handle(now, input);
        }
    }
}
