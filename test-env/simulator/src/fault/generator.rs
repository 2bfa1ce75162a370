//! Generates fault plans from a seed.
//!
//! See [`RunKind`](crate::config::RunKind) for the kinds of runs.

use super::{AdminCommand, Fault, HostSet, Incarnation, PlannedFault, pauses, persistent};
use crate::clock::{MS, SimTime, nanos};
use crate::config::{Config, RunKind};
use crate::files::NO_OP_CHANGE;
use crate::network::Impairment;
use crate::rng::SimRng;

/// Builds a fault plan from a random number generator and the run's parameters.
struct PlanGenerator {
    rng: SimRng,
    config: Config,
    plan: Vec<PlannedFault>,
}

/// Returns the fault plan for a run.
pub fn plan(config: &Config) -> Vec<PlannedFault> {
    let mut rng = SimRng::new(config.seed, 2);
    let all: &[FaultFamily] = match config.kind {
        RunKind::AnyFault => &ANY_FAULT,
        RunKind::SingleHost(_) => &SINGLE_HOST,
        RunKind::Operator => &OPERATOR,
        RunKind::Admin => &ADMIN,
        RunKind::Persistent => return persistent::plan(config),
        RunKind::Pauses(host) => return pauses::plan(config, host),
    };
    let families = loop {
        let some = rng.below(1 << all.len());
        if some != 0 {
            break some;
        }
    };
    let families: Vec<FaultFamily> = all
        .iter()
        .enumerate()
        .filter(|(i, _)| families & (1 << i) != 0)
        .map(|(_, f)| *f)
        .collect();
    let (least, most) = if config.kind == RunKind::AnyFault {
        (4, 24)
    } else {
        (1, 8)
    };
    let from = config.quiet_ms();
    let mut dealer = PlanGenerator {
        rng,
        config: config.clone(),
        plan: Vec::new(),
    };
    for _ in 0..dealer.rng.between(least, most) {
        let at = (from + dealer.rng.below(config.fault_phase_ms - from)) * MS;
        let family = dealer.rng.pick(&families);
        family(&mut dealer, at);
    }
    if config.kind != RunKind::Admin {
        dealer.health_failures();
        dealer.delivery_failures();
        dealer.foreign_machines();
    }
    dealer.plan.sort_by_key(|p| p.at);
    dealer.plan
}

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

    fn all(&self) -> HostSet {
        (1 << self.config.hosts) - 1
    }

    fn host(&mut self) -> usize {
        match self.config.kind {
            RunKind::SingleHost(host) | RunKind::Pauses(host) => host,
            RunKind::AnyFault | RunKind::Operator | RunKind::Admin | RunKind::Persistent => {
                self.rng.below(self.config.hosts as u64) as usize
            }
        }
    }

    fn lease_ms(&self) -> u64 {
        self.config.timing.lease.as_millis() as u64
    }

    /// Returns a random duration close to the protocol's time limits, where bugs are most likely.
    fn random_duration_ms(&mut self) -> u64 {
        let lease = self.lease_ms();
        match self.rng.below(4) {
            0 => self.rng.between(1, lease / 2),
            1 => self.rng.between(lease / 2, lease),
            2 => self.rng.between(lease * 9 / 10, lease * 13 / 10),
            _ => self.rng.between(lease, lease * 4),
        }
    }

    /// Picks the affected links, as a set of senders and a set of receivers.
    fn links(&mut self) -> (HostSet, HostSet) {
        let all = self.all();
        let one: HostSet = 1 << self.host();
        let (out, into) = ((one, !one & all), (!one & all, one));
        if let RunKind::SingleHost(_) = self.config.kind {
            return out;
        }
        let other: HostSet = 1 << self.host();
        let side = self.rng.between(1, all - 1);
        self.rng
            .pick(&[(one, other), out, into, (side, !side & all)])
    }

    fn crash(&mut self, at: SimTime) {
        let host = self.host();
        self.add(at, Fault::Kill { host });
        if self.rng.chance(800) {
            let incarnation = match self.rng.below(12) {
                8.. => Incarnation::Same,
                0 | 1 => Incarnation::Earlier,
                2 => Incarnation::OtherConfig,
                _ => Incarnation::Later,
            };
            let ms = if self.rng.chance(300) {
                self.rng.between(1, 100)
            } else {
                self.random_duration_ms()
            };
            let at = at + ms * MS;
            self.add(at, Fault::Start { host, incarnation });
            if self.rng.chance(200) {
                // Pause the agent while it is joining.
                let at = at + self.rng.below(nanos(self.config.timing.expiry()));
                let ms = self.rng.between(1, self.lease_ms());
                self.add(
                    at,
                    Fault::Pause {
                        host,
                        ms,
                        kernel_continues: true,
                    },
                );
            }
        }
    }

    fn pause(&mut self, at: SimTime) {
        let ms = self.random_duration_ms();
        let together = if self.rng.chance(100) {
            self.config.hosts
        } else {
            1
        };
        for _ in 0..together {
            let (host, kernel_goes_on) = (self.host(), self.rng.chance(500));
            // The choice takes nothing from the random stream of the plan.
            let fault = match pauses::QUEUES.get(ms as usize % 8) {
                Some(&queue) if !kernel_goes_on => Fault::Freeze {
                    host,
                    ms,
                    stops_clock: false,
                    queue,
                },
                _ => Fault::Pause {
                    host,
                    ms,
                    kernel_continues: kernel_goes_on,
                },
            };
            self.add(at, fault);
        }
    }

    fn cut(&mut self, at: SimTime) {
        let (from, to) = self.links();
        let ms = self.random_duration_ms();
        self.add(at, Fault::Cut { from, to, ms });
        match self.rng.below(3) {
            _ if self.config.kind != RunKind::AnyFault => {}
            0 => {}
            1 => self.add(
                at,
                Fault::Cut {
                    from: to,
                    to: from,
                    ms,
                },
            ),
            _ => {
                // Cut the reverse direction later and for a different duration, so that the two
                // sides see different states.
                let at = at + self.rng.below(nanos(self.config.timing.lease) * 5 / 4);
                let ms = self.random_duration_ms();
                self.add(
                    at,
                    Fault::Cut {
                        from: to,
                        to: from,
                        ms,
                    },
                );
            }
        }
    }

    fn degraded_network(&mut self, at: SimTime) {
        let lease = self.lease_ms();
        let loss = self.rng.pick(&[0, 10, 100, 300]);
        let doubles = self.rng.pick(&[0, 50, 300]);
        let slow_ms = self.rng.pick(&[8, 60, 200, lease * 2]);
        self.add(
            at,
            Fault::DegradedNetwork {
                loss,
                duplicates: doubles,
                slow_ms,
            },
        );
    }

    fn kernel(&mut self, at: SimTime) {
        let host = self.host();
        let fault = match self.rng.below(8) {
            0..3 => {
                let (slow_ms, refuses) =
                    (self.rng.pick(&[3, 20, 80]), self.rng.pick(&[0, 100, 500]));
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

    fn leave(&mut self, at: SimTime) {
        let host = self.host();
        self.add(at, Fault::Leave { host });
        if self.rng.chance(700) {
            let at = at + self.random_duration_ms() * MS;
            self.add(
                at,
                Fault::Start {
                    host,
                    incarnation: Incarnation::Later,
                },
            );
        }
    }

    fn unplug(&mut self, at: SimTime) {
        let (host, ms, gossip_too) = (self.host(), self.random_duration_ms(), self.rng.chance(700));
        self.add(
            at,
            Fault::Unplug {
                host,
                ms,
                gossip_too,
            },
        );
    }

    fn commands(&mut self, at: SimTime) {
        let mut at = at;
        for _ in 0..self.rng.between(1, 3) {
            let command = match self.rng.below(4) {
                0 | 1 => AdminCommand::Drain,
                2 => AdminCommand::Resume,
                _ => AdminCommand::Weight(self.rng.below(4) as u8),
            };
            let host = self.host();
            self.add(at, Fault::Command { host, command });
            at += self.rng.below(nanos(self.config.timing.lease));
        }
    }

    fn one_way_failure(&mut self, at: SimTime) {
        let (host, ms) = (self.host(), self.random_duration_ms());
        let fault = if self.rng.chance(500) {
            Fault::CannotReceive { host, ms }
        } else {
            Fault::CannotSend { host, ms }
        };
        self.add(at, fault);
    }

    fn delivery_failure(&mut self, at: SimTime) {
        let (host, ms, by_nobody) = (self.host(), self.random_duration_ms(), self.rng.chance(500));
        self.add(
            at,
            Fault::NoDelivery {
                host,
                ms,
                peer_frames_too: by_nobody,
            },
        );
    }

    fn link(&mut self, at: SimTime) {
        let (from, to) = self.links();
        let lease = self.lease_ms();
        let loss = self.rng.pick(&[0, 0, 100, 500]);
        let late_ms = self.rng.pick(&[20, 100, lease / 3, lease]);
        let ms = self.random_duration_ms() * 2;
        self.add(
            at,
            Fault::Link {
                from,
                to,
                loss,
                late_ms,
                ms,
            },
        );
        if self.rng.chance(500) {
            self.add(
                at,
                Fault::Link {
                    from: to,
                    to: from,
                    loss,
                    late_ms,
                    ms,
                },
            );
        }
    }

    /// Plans a datagram size limit. The lowest limits block everything, and the highest block only
    /// reports about moving slices.
    fn size_limit(&mut self, at: SimTime) {
        let (from, to) = self.links();
        let (bytes, ms) = (self.rng.between(450, 1000), self.random_duration_ms());
        self.add(
            at,
            Fault::SizeLimit {
                from,
                to,
                bytes,
                ms,
            },
        );
    }

    fn port(&mut self, at: SimTime) {
        let (host, ms) = (self.host(), self.random_duration_ms() * 3);
        let (into, out) = (self.impairment(), self.impairment());
        self.add(
            at,
            Fault::Port {
                host,
                into,
                out,
                ms,
            },
        );
    }

    /// Returns a single random impairment, or no impairment.
    fn impairment(&mut self) -> Impairment {
        let lease = self.lease_ms();
        let none = Impairment::default();
        match self.rng.below(9) {
            0 => Impairment {
                loss: self.rng.pick(&[100, 500, 970, 1000]),
                ..none
            },
            1 => Impairment {
                late_ms: self.rng.between(1, lease),
                ..none
            },
            2 => Impairment {
                jitter_ms: self.rng.between(1, lease),
                ..none
            },
            3 => Impairment {
                burst_ms: self.rng.between(1, lease * 3 / 2),
                ..none
            },
            4 => Impairment {
                largest: self.rng.between(450, 1000),
                ..none
            },
            5 => Impairment {
                no_datagrams: true,
                ..none
            },
            _ => none,
        }
    }

    fn replay(&mut self, at: SimTime) {
        let (of, to, ms) = (self.host(), self.host(), self.random_duration_ms());
        if of != to {
            self.add(at, Fault::Replay { of, to, ms });
        }
    }

    fn checkpoint(&mut self, at: SimTime) {
        let (host, removed) = (self.host(), self.rng.chance(500));
        let ms = self.random_duration_ms() * 2;
        self.add(at, Fault::NoCheckpoint { host, ms, removed });
        if self.rng.chance(700) {
            let at = at + self.rng.below(ms) * MS;
            self.add(at, Fault::Kill { host });
            let at = at + self.rng.between(1, self.lease_ms() / 2) * MS;
            self.add(
                at,
                Fault::Start {
                    host,
                    incarnation: Incarnation::Same,
                },
            );
        }
    }

    /// Plans a rolling configuration change. Some hosts receive it late, and some not at all.
    fn reload(&mut self, at: SimTime) {
        let config = self.rng.between(1, 3) as u8;
        let gap = self.rng.pick(&[1, 20, self.lease_ms()]) * MS;
        let all_get_it = self.rng.chance(700);
        let mut at = at;
        for host in 0..self.config.hosts {
            if all_get_it || self.rng.chance(800) {
                self.add(at, Fault::Stage { host, config });
            }
            at += self.rng.below(gap);
        }
    }

    /// Plans a rolling upgrade, in which one host after another stops, gracefully or not, and
    /// returns with the next version.
    fn upgrade(&mut self, at: SimTime) {
        let (gap, in_order) = (self.random_duration_ms() * MS, self.rng.chance(700));
        let some = self.rng.between(1, self.config.hosts as u64) as usize;
        let mut at = at;
        for host in 0..some {
            if in_order {
                self.add(at, Fault::Leave { host });
            }
            self.add(at + gap / 2, Fault::Upgrade { host });
            at += gap;
        }
    }

    /// Adds health check failures to some runs, using a separate random stream.
    fn health_failures(&mut self) {
        let mut rng = SimRng::new(self.config.seed, 8);
        if rng.chance(600) {
            return;
        }
        std::mem::swap(&mut self.rng, &mut rng);
        let from = self.config.quiet_ms();
        for _ in 0..self.rng.between(1, 8) {
            let at = (from + self.rng.below(self.config.fault_phase_ms - from)) * MS;
            let service = self.rng.below(self.config.services.len() as u64) as usize;
            let (host, ms) = (self.host(), self.random_duration_ms());
            self.add(at, Fault::Unhealthy { host, service, ms });
        }
        std::mem::swap(&mut self.rng, &mut rng);
    }

    /// Adds faults that only probes can detect to some runs, using a separate random stream. In
    /// runs with a single faulty host this replaces all other faults, so that its impact can be
    /// checked.
    fn delivery_failures(&mut self) {
        let mut rng = SimRng::new(self.config.seed, 9);
        if self.config.kind == RunKind::Operator || rng.chance(850) {
            return;
        }
        if let RunKind::SingleHost(_) = self.config.kind {
            self.plan.clear();
        }
        std::mem::swap(&mut self.rng, &mut rng);
        let from = self.config.quiet_ms();
        let at = (from + self.rng.below(self.config.fault_phase_ms - from)) * MS;
        let (host, ms) = (self.host(), self.random_duration_ms() * 2);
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
        std::mem::swap(&mut self.rng, &mut rng);
    }

    /// Adds machines outside the cluster to every second run, using a separate random stream.
    fn foreign_machines(&mut self) {
        let mut rng = SimRng::new(self.config.seed, 11);
        let from = self.config.quiet_ms();
        let at = if rng.chance(300) {
            from
        } else {
            from + rng.below(self.config.fault_phase_ms - from)
        } * MS;
        match rng.below(6) {
            0 => self.add(
                at,
                Fault::ForeignOwner {
                    ms: rng.between(1, self.lease_ms() * 6),
                },
            ),
            roll @ (1 | 2) => {
                self.add(
                    at,
                    Fault::ForeignCluster {
                        named: rng.below(self.config.hosts as u64) as usize,
                        has_secret: roll == 1,
                    },
                );
            }
            _ => {}
        }
    }

    /// Plans a config file change on some hosts, with or without a reload.
    fn files(&mut self, at: SimTime) {
        let (config, gets_it) = (
            self.rng.below(NO_OP_CHANGE.into()) as u8,
            self.rng.pick(&[300, 700, 1000]),
        );
        let (gap, reloads) = (
            self.rng.pick(&[1, 20, self.lease_ms()]) * MS,
            self.rng.chance(700),
        );
        for host in 0..self.config.hosts {
            let at = at + self.rng.below(gap);
            if self.rng.chance(gets_it) {
                self.add(
                    at,
                    if reloads {
                        Fault::Stage { host, config }
                    } else {
                        Fault::Edit { host, config }
                    },
                );
            }
        }
    }

    fn apply(&mut self, at: SimTime) {
        let (host, config) = (self.host(), self.rng.below(NO_OP_CHANGE.into()) as u8);
        self.add(at, Fault::Apply { host, config });
    }

    /// Plans a stop or crash of one or all agents, usually followed by a restart either in the same
    /// boot or after a reboot.
    fn stop_and_start(&mut self, at: SimTime) {
        let (one, all, in_order) = (self.host(), self.rng.chance(300), self.rng.chance(600));
        for host in (0..self.config.hosts).filter(|host| all || *host == one) {
            let at = at + self.rng.below(50) * MS;
            self.add(
                at,
                if in_order {
                    Fault::Leave { host }
                } else {
                    Fault::Kill { host }
                },
            );
            let (at, incarnation) = (
                at + self.random_duration_ms() * MS,
                self.rng.pick(&[Incarnation::Same, Incarnation::Later]),
            );
            if self.rng.chance(850) {
                self.add(at, Fault::Start { host, incarnation });
            }
        }
    }

    fn router_reboots(&mut self, at: SimTime) {
        let ms = self.random_duration_ms() * 2;
        self.add(at, Fault::RouterDown { ms });
    }

    /// Plans a power failure on all hosts, which then boot in any order with whatever config files
    /// they have.
    fn power_cut(&mut self, at: SimTime) {
        for host in 0..self.config.hosts {
            self.add(at, Fault::PowerCut { host });
            let at = at + self.random_duration_ms() * MS;
            self.add(
                at,
                Fault::Start {
                    host,
                    incarnation: Incarnation::Later,
                },
            );
        }
    }

    fn restart(&mut self, at: SimTime) {
        let host = self.host();
        self.add(at, Fault::Restart { host });
    }
}
