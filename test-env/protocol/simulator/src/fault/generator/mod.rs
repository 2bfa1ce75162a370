//! Generates fault plans from a seed.
//!
//! See [`RunKind`] for the kinds of runs.

mod hosts;
mod network;
mod operator;

use super::{Fault, PlannedFault, pauses, persistent};
use crate::clock::{MS, SimTime};
use crate::config::{Config, RunKind};
use crate::rng::{SimRng, stream};

/// Builds a fault plan from a random number generator and the run's parameters.
struct PlanGenerator {
    rng: SimRng,
    config: Config,
    plan: Vec<PlannedFault>,
}

/// Returns the fault plan for a run.
pub fn plan(config: &Config) -> Vec<PlannedFault> {
    let families: &[FaultFamily] = match config.kind {
        RunKind::AnyFault => &ANY_FAULT,
        RunKind::SingleHost(_) => &SINGLE_HOST,
        RunKind::Operator => &OPERATOR,
        RunKind::Admin => &ADMIN,
        RunKind::Persistent => return persistent::plan(config),
        RunKind::Pauses(host) => return pauses::plan(config, host),
    };

    let mut generator = PlanGenerator {
        rng: SimRng::new(config.seed, stream::PLAN),
        config: config.clone(),
        plan: Vec::new(),
    };
    generator.faults_from(families);
    if config.kind != RunKind::Admin {
        generator.health_failures();
        generator.tracked_link_failures();
        generator.delivery_failures();
        generator.foreign_machines();
    }
    generator.server_crashes();

    generator.plan.sort_by_key(|planned| planned.at);
    generator.plan
}

/// Plans one fault, or a few related ones. A family that is listed twice is twice as likely.
type FaultFamily = fn(&mut PlanGenerator, SimTime);

const ANY_FAULT: [FaultFamily; 19] = [
    PlanGenerator::router_reboots,
    PlanGenerator::crash,
    PlanGenerator::pause,
    PlanGenerator::cut,
    PlanGenerator::degraded_network,
    PlanGenerator::kernel,
    PlanGenerator::leave,
    PlanGenerator::unplug,
    PlanGenerator::commands,
    PlanGenerator::one_way_failure,
    PlanGenerator::delivery_failure,
    PlanGenerator::link,
    PlanGenerator::size_limit,
    PlanGenerator::port,
    PlanGenerator::replay,
    PlanGenerator::checkpoint,
    PlanGenerator::reload,
    PlanGenerator::upgrade,
    PlanGenerator::restart,
];

const SINGLE_HOST: [FaultFamily; 16] = [
    PlanGenerator::crash,
    PlanGenerator::pause,
    PlanGenerator::cut,
    PlanGenerator::kernel,
    PlanGenerator::kernel,
    PlanGenerator::leave,
    PlanGenerator::unplug,
    PlanGenerator::commands,
    PlanGenerator::one_way_failure,
    PlanGenerator::one_way_failure,
    PlanGenerator::delivery_failure,
    PlanGenerator::size_limit,
    PlanGenerator::port,
    PlanGenerator::port,
    PlanGenerator::checkpoint,
    PlanGenerator::restart,
];

const OPERATOR: [FaultFamily; 4] = [
    PlanGenerator::leave,
    PlanGenerator::commands,
    PlanGenerator::reload,
    PlanGenerator::restart,
];

const ADMIN: [FaultFamily; 7] = [
    PlanGenerator::power_cut,
    PlanGenerator::commands,
    PlanGenerator::restart,
    PlanGenerator::files,
    PlanGenerator::files,
    PlanGenerator::apply,
    PlanGenerator::stop_and_start,
];

impl PlanGenerator {
    fn add(&mut self, at: SimTime, fault: Fault) {
        self.plan.push(PlannedFault { at, fault });
    }

    /// Plans faults from a random subset of the families, so that some runs have many of one kind.
    fn faults_from(&mut self, families: &[FaultFamily]) {
        let mut subset = 0;
        while subset == 0 {
            subset = self.rng.below(1 << families.len());
        }
        let chosen: Vec<FaultFamily> = (0..families.len())
            .filter(|index| subset & (1 << index) != 0)
            .map(|index| families[index])
            .collect();

        let count = match self.config.kind {
            RunKind::AnyFault => self.rng.between(4, 24),
            _ => self.rng.between(1, 8),
        };
        for _ in 0..count {
            let at = self.random_time();
            let family = self.rng.pick(&chosen);
            family(self, at);
        }
    }

    fn host(&mut self) -> usize {
        match self.config.kind {
            RunKind::SingleHost(host) | RunKind::Pauses(host) => host,
            RunKind::AnyFault | RunKind::Operator | RunKind::Admin | RunKind::Persistent => {
                self.rng.index(self.config.hosts)
            }
        }
    }

    /// Returns a random time in the fault phase, after the warm-up.
    fn random_time(&mut self) -> SimTime {
        let quiet_ms = self.config.quiet_ms();
        (quiet_ms + self.rng.below(self.config.fault_phase_ms - quiet_ms)) * MS
    }

    /// Returns a random duration close to the protocol's time limits, where bugs are most likely.
    fn random_duration_ms(&mut self) -> u64 {
        let lease = self.config.lease_ms();
        match self.rng.below(4) {
            0 => self.rng.between(1, lease / 2),
            1 => self.rng.between(lease / 2, lease),
            2 => self.rng.between(lease * 9 / 10, lease * 13 / 10),
            _ => self.rng.between(lease, lease * 4),
        }
    }

    /// Adds health check failures to some runs, using a separate random stream.
    fn health_failures(&mut self) {
        self.rng = SimRng::new(self.config.seed, stream::HEALTH_FAILURES);
        if self.rng.chance(600) {
            return;
        }

        for _ in 0..self.rng.between(1, 8) {
            let at = self.random_time();
            let service = self.rng.index(self.config.services.len());
            let host = self.host();
            let ms = self.random_duration_ms();
            self.add(at, Fault::Unhealthy { host, service, ms });
        }
    }

    /// Adds crashes of nameservers to every second run that has any, using a separate random stream.
    fn server_crashes(&mut self) {
        self.rng = SimRng::new(self.config.seed, stream::SERVER_CRASHES);
        if !self.config.local.has_nameservers || self.rng.chance(500) {
            return;
        }

        for _ in 0..self.rng.between(1, 4) {
            let at = self.random_time();
            let service = self.rng.index(self.config.services.len());
            let host = self.host();
            let ms = self.random_duration_ms();
            self.add(at, Fault::ServerCrash { host, service, ms });
        }
    }

    /// Adds failures of the tracked link, if there is one, using a separate random stream.
    fn tracked_link_failures(&mut self) {
        if !self.config.local.tracks_link {
            return;
        }

        self.rng = SimRng::new(self.config.seed, stream::TRACKED_LINK_FAILURES);
        for _ in 0..self.rng.between(1, 3) {
            let at = self.random_time();
            let host = self.host();
            let ms = self.random_duration_ms();
            self.add(at, Fault::TrackedLinkDown { host, ms });
        }
    }

    /// Adds faults that only probes can detect to some runs, using a separate random stream. In
    /// runs with a single faulty host this replaces all other faults, so that its impact can be
    /// checked.
    fn delivery_failures(&mut self) {
        self.rng = SimRng::new(self.config.seed, stream::DELIVERY_FAILURES);
        if self.config.kind == RunKind::Operator || self.rng.chance(850) {
            return;
        }
        if let RunKind::SingleHost(_) = self.config.kind {
            self.plan.clear();
        }

        let at = self.random_time();
        let host = self.host();
        let ms = self.random_duration_ms() * 2;

        let fault = match self.rng.below(4) {
            0 => Fault::NoDelivery {
                host,
                ms,
                peer_frames_too: false,
            },
            1 if self.config.is_dual_stack => Fault::NoIpv6Delivery { host, ms },
            // Without a router, a host cannot detect that its replies are being lost.
            2 if self.config.router.is_dependable() => {
                Fault::lost_replies(&mut self.rng, &self.config, host, ms * 2)
            }
            _ => Fault::ProbesLost { host, ms },
        };
        self.add(at, fault);
    }

    /// Adds machines outside the cluster to every second run, using a separate random stream.
    fn foreign_machines(&mut self) {
        self.rng = SimRng::new(self.config.seed, stream::FOREIGN_MACHINES);
        let at = if self.rng.chance(300) {
            self.config.quiet_ms() * MS
        } else {
            self.random_time()
        };

        let fault = match self.rng.below(6) {
            0 => Fault::ForeignOwner {
                ms: self.rng.between(1, self.config.lease_ms() * 6),
            },
            choice @ (1 | 2) => Fault::ForeignCluster {
                named: self.rng.index(self.config.hosts),
                has_secret: choice == 1,
            },
            _ => return,
        };
        self.add(at, fault);
    }
}
