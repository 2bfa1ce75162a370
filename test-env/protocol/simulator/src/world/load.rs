//! Feeds the agents load samples, so that their shares change in the middle of other faults.
//!
//! The samples are random, and come fifty times as often as real ones, because a run lasts only a
//! few seconds.

use onemac_core::load::Share;

use super::World;
use crate::clock::{MS, SimTime};
use crate::config::ShareChanges;
use crate::name::name;
use crate::rng::SimRng;

/// How long a server's state stays the same.
const EPISODE: SimTime = 400 * MS;

impl World {
    /// Passes a load sample to a host's agent.
    pub fn record_overload(&mut self, host: usize, service: &str, per_mille: Option<u16>) {
        self.step(host, |agent, now| {
            agent.record_overload(now, service, per_mille)
        });
    }

    /// Tells a host's agent whether a service's port is closed.
    pub fn set_port_closed(&mut self, host: usize, service: &str, is_closed: bool) {
        self.step(host, |agent, now| {
            agent.set_port_closed(now, service, is_closed)
        });
    }

    /// Returns whether a host that gets clients has not reached its full share.
    pub fn has_reduced_share(&self, host: usize) -> bool {
        let Some(agent) = &self.hosts[host].node else {
            return false;
        };
        let mut services = self.cluster.service_names();
        services.any(|service| agent.share_of(&name(host), service) != Share::FULL)
    }

    pub(super) fn sample_load(&mut self) {
        if self.config.shares != ShareChanges::Random {
            return;
        }

        // Before and after the faults the signal is missing, so the shares return to the weights.
        let has_faults = !self.counts.faults.is_empty() && !self.plan.is_empty();
        let mut rng = SimRng::new(self.config.seed, 1000 + self.now / EPISODE);
        let services: Vec<String> = self.cluster.service_names().cloned().collect();

        for host in 0..self.hosts.len() {
            for service in &services {
                let sample = rng.pick(&[None, Some(0), Some(0), Some(30), Some(900)]);
                let is_closed = rng.chance(500);
                if self.hosts[host].is_running(self.now) {
                    self.record_overload(host, service, if has_faults { sample } else { None });
                    self.set_port_closed(host, service, has_faults && is_closed);
                }
            }
        }
    }
}
