//! Plans what an operator does: commands, config changes, restarts and upgrades.

use super::PlanGenerator;
use crate::clock::{MS, SimTime, nanos};
use crate::fault::{AdminCommand, Fault, Incarnation};
use crate::files::NO_OP_CHANGE;

impl PlanGenerator {
    pub(super) fn leave(&mut self, at: SimTime) {
        let host = self.host();
        self.add(at, Fault::Leave { host });

        if self.rng.chance(700) {
            let at = at + self.random_duration_ms() * MS;
            self.add(at, Fault::boot(host));
        }
    }

    pub(super) fn commands(&mut self, at: SimTime) {
        let mut at = at;
        for _ in 0..self.rng.between(1, 3) {
            let command = match self.rng.below(4) {
                0 if self.config.local.persists_drains => AdminCommand::PersistentDrain,
                0 | 1 => AdminCommand::Drain,
                2 => AdminCommand::Resume,
                _ => AdminCommand::Weight(self.rng.below(4) as u8),
            };

            let host = self.host();
            self.add(at, Fault::Command { host, command });
            if command == AdminCommand::PersistentDrain {
                self.reboot_after_drain(at, host);
            }
            at += self.rng.below(nanos(self.config.timing.lease));
        }
    }

    /// Plans the reboot for which an operator has made a drain persistent.
    fn reboot_after_drain(&mut self, drained_at: SimTime, host: usize) {
        let lease = nanos(self.config.timing.lease);
        self.add(drained_at + lease / 2, Fault::Leave { host });
        self.add(drained_at + lease * 2, Fault::boot(host));
    }

    /// Plans a rolling configuration change. Some hosts receive it late, and some not at all.
    pub(super) fn reload(&mut self, at: SimTime) {
        let config = self.rng.between(1, 3) as u8;
        let gap = self.rng.pick(&[1, 20, self.config.lease_ms()]) * MS;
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
    pub(super) fn upgrade(&mut self, at: SimTime) {
        let gap = self.random_duration_ms() * MS;
        let is_graceful = self.rng.chance(700);
        let upgraded_hosts = self.rng.between(1, self.config.hosts as u64) as usize;

        let mut at = at;
        for host in 0..upgraded_hosts {
            if is_graceful {
                self.add(at, Fault::Leave { host });
            }
            self.add(at + gap / 2, Fault::Upgrade { host });
            at += gap;
        }
    }

    /// Plans a config file change on some hosts, with or without a reload.
    pub(super) fn files(&mut self, at: SimTime) {
        let config = self.rng.below(NO_OP_CHANGE.into()) as u8;
        let edited_permille = self.rng.pick(&[300, 700, 1000]);
        let gap = self.rng.pick(&[1, 20, self.config.lease_ms()]) * MS;
        let reloads = self.rng.chance(700);

        for host in 0..self.config.hosts {
            let at = at + self.rng.below(gap);
            if self.rng.chance(edited_permille) {
                let fault = if reloads {
                    Fault::Stage { host, config }
                } else {
                    Fault::Edit { host, config }
                };
                self.add(at, fault);
            }
        }
    }

    pub(super) fn apply(&mut self, at: SimTime) {
        let host = self.host();
        let config = self.rng.below(NO_OP_CHANGE.into()) as u8;
        self.add(at, Fault::Apply { host, config });
    }

    /// Plans a stop or crash of one or all agents, usually followed by a restart either in the same
    /// boot or after a reboot.
    pub(super) fn stop_and_start(&mut self, at: SimTime) {
        let chosen = self.host();
        let stops_all = self.rng.chance(300);
        let is_graceful = self.rng.chance(600);

        for host in (0..self.config.hosts).filter(|host| stops_all || *host == chosen) {
            let at = at + self.rng.below(50) * MS;
            let fault = if is_graceful {
                Fault::Leave { host }
            } else {
                Fault::Kill { host }
            };
            self.add(at, fault);

            let at = at + self.random_duration_ms() * MS;
            let incarnation = self.rng.pick(&[Incarnation::Same, Incarnation::Later]);
            if self.rng.chance(850) {
                self.add(at, Fault::Start { host, incarnation });
            }
        }
    }

    pub(super) fn restart(&mut self, at: SimTime) {
        let host = self.host();
        self.add(at, Fault::Restart { host });
    }
}
