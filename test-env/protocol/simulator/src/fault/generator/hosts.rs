//! Plans faults of agents, kernels and machines.

use super::PlanGenerator;
use crate::clock::{MS, SimTime, nanos};
use crate::fault::{Fault, Incarnation, pauses};

impl PlanGenerator {
    pub(super) fn crash(&mut self, at: SimTime) {
        let host = self.host();
        self.add(at, Fault::Kill { host });

        let restarts = self.rng.chance(800);
        if !restarts {
            return;
        }

        let incarnation = match self.rng.below(12) {
            0..2 => Incarnation::Earlier,
            2 => Incarnation::OtherConfig,
            3..8 => Incarnation::Later,
            _ => Incarnation::Same,
        };
        let downtime_ms = if self.rng.chance(300) {
            self.rng.between(1, 100)
        } else {
            self.random_duration_ms()
        };
        let started_at = at + downtime_ms * MS;
        self.add(started_at, Fault::Start { host, incarnation });

        let pauses_while_joining = self.rng.chance(200);
        if pauses_while_joining {
            let paused_at = started_at + self.rng.below(nanos(self.config.timing.expiry()));
            let pause = Fault::Pause {
                host,
                ms: self.rng.between(1, self.config.lease_ms()),
                kernel_continues: true,
            };
            self.add(paused_at, pause);
        }
    }

    pub(super) fn pause(&mut self, at: SimTime) {
        let ms = self.random_duration_ms();
        let paused_hosts = if self.rng.chance(100) {
            self.config.hosts
        } else {
            1
        };

        // In half of the cases, a pause that includes the kernel is a hypervisor's. The duration
        // doubles as the random number for that.
        let hypervisor_queue = pauses::QUEUES.get(ms as usize % (2 * pauses::QUEUES.len()));

        for _ in 0..paused_hosts {
            let host = self.host();
            let kernel_continues = self.rng.chance(500);
            let fault = match hypervisor_queue {
                Some(&queue) if !kernel_continues => Fault::Freeze {
                    host,
                    ms,
                    stops_clock: false,
                    queue,
                },
                _ => Fault::Pause {
                    host,
                    ms,
                    kernel_continues,
                },
            };
            self.add(at, fault);
        }
    }

    pub(super) fn kernel(&mut self, at: SimTime) {
        let host = self.host();

        let fault = match self.rng.below(8) {
            0..3 => {
                let slow_ms = self.rng.pick(&[3, 20, 80]);
                let refuses = self.rng.pick(&[0, 100, 500]);
                Fault::Kernel {
                    host,
                    slow_ms,
                    refuses,
                }
            }
            3..5 => Fault::KernelStuck {
                host,
                ms: self.random_duration_ms(),
            },
            5..7 => Fault::NoRenewals {
                host,
                ms: self.random_duration_ms(),
            },
            _ => Fault::WallClock { host },
        };
        self.add(at, fault);
    }

    pub(super) fn checkpoint(&mut self, at: SimTime) {
        let host = self.host();
        let removed = self.rng.chance(500);
        let ms = self.random_duration_ms() * 2;
        self.add(at, Fault::NoCheckpoint { host, ms, removed });

        if self.rng.chance(700) {
            let at = at + self.rng.below(ms) * MS;
            self.add(at, Fault::Kill { host });

            let at = at + self.rng.between(1, self.config.lease_ms() / 2) * MS;
            let fault = Fault::Start {
                host,
                incarnation: Incarnation::Same,
            };
            self.add(at, fault);
        }
    }

    /// Plans a power failure on all hosts, which then boot in any order with whatever config files
    /// they have.
    pub(super) fn power_cut(&mut self, at: SimTime) {
        for host in 0..self.config.hosts {
            self.add(at, Fault::PowerCut { host });
            let at = at + self.random_duration_ms() * MS;
            self.add(at, Fault::boot(host));
        }
    }
}
