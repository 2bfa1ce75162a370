//! Generates fault plans from a seed.
//!
//! See [`Kind`] for the kinds of runs.

use super::{AdminCommand, Fault, Hosts, Incarnation, Planned, lasting};
use crate::clock::{At, MS, nanos};
use crate::config::{Config, Kind, Router};
use crate::dice::Dice;
use crate::files::ODD;
use crate::network::Damage;

/// Builds a fault plan from a random number generator and the run's parameters.
struct Dealer {
    dice: Dice,
    config: Config,
    plan: Vec<Planned>,
}

/// Returns the fault plan for a run.
pub fn plan(config: &Config) -> Vec<Planned> {
    let mut dice = Dice::new(config.seed, 2);
    let all: &[Family] = match config.kind {
        Kind::Wild => &WILD,
        Kind::Lone(_) => &LONE,
        Kind::Operator => &OPERATOR,
        Kind::Admin => &ADMIN,
        Kind::Lasting => return lasting::plan(config),
    };
    let families = loop {
        let some = dice.roll(1 << all.len());
        if some != 0 {
            break some;
        }
    };
    let families: Vec<Family> =
        all.iter().enumerate().filter(|(i, _)| families & (1 << i) != 0).map(|(_, f)| *f).collect();
    let (least, most) = if config.kind == Kind::Wild { (4, 24) } else { (1, 8) };
    let from = config.quiet_ms();
    let mut dealer = Dealer { dice, config: config.clone(), plan: Vec::new() };
    for _ in 0..dealer.dice.between(least, most) {
        let at = (from + dealer.dice.roll(config.trouble_ms - from)) * MS;
        let family = dealer.dice.pick(&families);
        family(&mut dealer, at);
    }
    if config.kind != Kind::Admin {
        dealer.illnesses();
        dealer.blindness();
        dealer.outsiders();
    }
    dealer.plan.sort_by_key(|p| p.at);
    dealer.plan
}

type Family = fn(&mut Dealer, At);

const WILD: [Family; 19] = [
    Dealer::router_reboots,
    Dealer::crash,
    Dealer::pause,
    Dealer::cut,
    Dealer::weather,
    Dealer::kernel,
    Dealer::leave,
    Dealer::unplug,
    Dealer::commands,
    Dealer::deaf_or_mute,
    Dealer::unreached,
    Dealer::link,
    Dealer::narrow,
    Dealer::port,
    Dealer::replay,
    Dealer::checkpoint,
    Dealer::reload,
    Dealer::upgrade,
    Dealer::restart,
];

const LONE: [Family; 16] = [
    Dealer::crash,
    Dealer::pause,
    Dealer::cut,
    Dealer::kernel,
    Dealer::kernel,
    Dealer::leave,
    Dealer::unplug,
    Dealer::commands,
    Dealer::deaf_or_mute,
    Dealer::deaf_or_mute,
    Dealer::unreached,
    Dealer::narrow,
    Dealer::port,
    Dealer::port,
    Dealer::checkpoint,
    Dealer::restart,
];

const OPERATOR: [Family; 4] = [Dealer::leave, Dealer::commands, Dealer::reload, Dealer::restart];

const ADMIN: [Family; 7] = [
    Dealer::power_cut,
    Dealer::commands,
    Dealer::restart,
    Dealer::files,
    Dealer::files,
    Dealer::apply,
    Dealer::stop_and_start,
];

impl Dealer {
    fn add(&mut self, at: At, fault: Fault) {
        self.plan.push(Planned { at, fault });
    }

    fn all(&self) -> Hosts {
        (1 << self.config.hosts) - 1
    }

    fn host(&mut self) -> usize {
        match self.config.kind {
            Kind::Lone(host) => host,
            Kind::Wild | Kind::Operator | Kind::Admin | Kind::Lasting => {
                self.dice.roll(self.config.hosts as u64) as usize
            }
        }
    }

    fn lease_ms(&self) -> u64 {
        self.config.timing.lease.as_millis() as u64
    }

    /// Returns a random duration close to the protocol's time limits, where bugs are most likely.
    fn while_ms(&mut self) -> u64 {
        let lease = self.lease_ms();
        match self.dice.roll(4) {
            0 => self.dice.between(1, lease / 2),
            1 => self.dice.between(lease / 2, lease),
            2 => self.dice.between(lease * 9 / 10, lease * 13 / 10),
            _ => self.dice.between(lease, lease * 4),
        }
    }

    /// Picks the affected links, as a set of senders and a set of receivers.
    fn links(&mut self) -> (Hosts, Hosts) {
        let all = self.all();
        let one: Hosts = 1 << self.host();
        let (out, into) = ((one, !one & all), (!one & all, one));
        if let Kind::Lone(_) = self.config.kind {
            return out;
        }
        let other: Hosts = 1 << self.host();
        let side = self.dice.between(1, all - 1);
        self.dice.pick(&[(one, other), out, into, (side, !side & all)])
    }

    fn crash(&mut self, at: At) {
        let host = self.host();
        self.add(at, Fault::Kill { host });
        if self.dice.chance(800) {
            let incarnation = match self.dice.roll(12) {
                8.. => Incarnation::Same,
                0 | 1 => Incarnation::Earlier,
                2 => Incarnation::OtherDefinition,
                _ => Incarnation::Later,
            };
            let ms = if self.dice.chance(300) { self.dice.between(1, 100) } else { self.while_ms() };
            let at = at + ms * MS;
            self.add(at, Fault::Start { host, incarnation });
            if self.dice.chance(200) {
                // Pause the agent while it is joining.
                let at = at + self.dice.roll(nanos(self.config.timing.expiry()));
                let ms = self.dice.between(1, self.lease_ms());
                self.add(at, Fault::Pause { host, ms, kernel_goes_on: true });
            }
        }
    }

    fn pause(&mut self, at: At) {
        let ms = self.while_ms();
        let together = if self.dice.chance(100) { self.config.hosts } else { 1 };
        for _ in 0..together {
            let (host, kernel_goes_on) = (self.host(), self.dice.chance(500));
            self.add(at, Fault::Pause { host, ms, kernel_goes_on });
        }
    }

    fn cut(&mut self, at: At) {
        let (from, to) = self.links();
        let ms = self.while_ms();
        self.add(at, Fault::Cut { from, to, ms });
        match self.dice.roll(3) {
            _ if self.config.kind != Kind::Wild => {}
            0 => {}
            1 => self.add(at, Fault::Cut { from: to, to: from, ms }),
            _ => {
                // Cut the reverse direction later and for a different duration, so that the two sides see different
                // states.
                let at = at + self.dice.roll(nanos(self.config.timing.lease) * 5 / 4);
                let ms = self.while_ms();
                self.add(at, Fault::Cut { from: to, to: from, ms });
            }
        }
    }

    fn weather(&mut self, at: At) {
        let lease = self.lease_ms();
        let loss = self.dice.pick(&[0, 10, 100, 300]);
        let doubles = self.dice.pick(&[0, 50, 300]);
        let slow_ms = self.dice.pick(&[8, 60, 200, lease * 2]);
        self.add(at, Fault::Weather { loss, doubles, slow_ms });
    }

    fn kernel(&mut self, at: At) {
        let host = self.host();
        let fault = match self.dice.roll(8) {
            0..3 => {
                let (slow_ms, refuses) = (self.dice.pick(&[3, 20, 80]), self.dice.pick(&[0, 100, 500]));
                Fault::Kernel { host, slow_ms, refuses }
            }
            3..5 => Fault::KernelStuck { host, ms: self.while_ms() },
            5..7 => Fault::NoRenewals { host, ms: self.while_ms() },
            _ => Fault::WallClock { host },
        };
        self.add(at, fault);
    }

    fn leave(&mut self, at: At) {
        let host = self.host();
        self.add(at, Fault::Leave { host });
        if self.dice.chance(700) {
            let at = at + self.while_ms() * MS;
            self.add(at, Fault::Start { host, incarnation: Incarnation::Later });
        }
    }

    fn unplug(&mut self, at: At) {
        let (host, ms, gossip_too) = (self.host(), self.while_ms(), self.dice.chance(700));
        self.add(at, Fault::Unplug { host, ms, gossip_too });
    }

    fn commands(&mut self, at: At) {
        let mut at = at;
        for _ in 0..self.dice.between(1, 3) {
            let command = match self.dice.roll(4) {
                0 | 1 => AdminCommand::Drain,
                2 => AdminCommand::Resume,
                _ => AdminCommand::Weight(self.dice.roll(4) as u8),
            };
            let host = self.host();
            self.add(at, Fault::Command { host, command });
            at += self.dice.roll(nanos(self.config.timing.lease));
        }
    }

    fn deaf_or_mute(&mut self, at: At) {
        let (host, ms) = (self.host(), self.while_ms());
        let fault = if self.dice.chance(500) { Fault::Deaf { host, ms } } else { Fault::Mute { host, ms } };
        self.add(at, fault);
    }

    fn unreached(&mut self, at: At) {
        let (host, ms, by_nobody) = (self.host(), self.while_ms(), self.dice.chance(500));
        self.add(at, Fault::Unreached { host, ms, by_nobody });
    }

    fn link(&mut self, at: At) {
        let (from, to) = self.links();
        let lease = self.lease_ms();
        let loss = self.dice.pick(&[0, 0, 100, 500]);
        let late_ms = self.dice.pick(&[20, 100, lease / 3, lease]);
        let ms = self.while_ms() * 2;
        self.add(at, Fault::Link { from, to, loss, late_ms, ms });
        if self.dice.chance(500) {
            self.add(at, Fault::Link { from: to, to: from, loss, late_ms, ms });
        }
    }

    /// Plans a datagram size limit. The lowest limits block everything, and the highest block only reports about moving
    /// slices.
    fn narrow(&mut self, at: At) {
        let (from, to) = self.links();
        let (bytes, ms) = (self.dice.between(450, 1000), self.while_ms());
        self.add(at, Fault::Narrow { from, to, bytes, ms });
    }

    fn port(&mut self, at: At) {
        let (host, ms) = (self.host(), self.while_ms() * 3);
        let (into, out) = (self.damage(), self.damage());
        self.add(at, Fault::Port { host, into, out, ms });
    }

    /// Returns a single random impairment, or no impairment.
    fn damage(&mut self) -> Damage {
        let lease = self.lease_ms();
        let none = Damage::default();
        match self.dice.roll(9) {
            0 => Damage { loss: self.dice.pick(&[100, 500, 970, 1000]), ..none },
            1 => Damage { late_ms: self.dice.between(1, lease), ..none },
            2 => Damage { jitter_ms: self.dice.between(1, lease), ..none },
            3 => Damage { burst_ms: self.dice.between(1, lease * 3 / 2), ..none },
            4 => Damage { largest: self.dice.between(450, 1000), ..none },
            5 => Damage { no_datagrams: true, ..none },
            _ => none,
        }
    }

    fn replay(&mut self, at: At) {
        let (of, to, ms) = (self.host(), self.host(), self.while_ms());
        if of != to {
            self.add(at, Fault::Replay { of, to, ms });
        }
    }

    fn checkpoint(&mut self, at: At) {
        let (host, removed) = (self.host(), self.dice.chance(500));
        let ms = self.while_ms() * 2;
        self.add(at, Fault::NoCheckpoint { host, ms, removed });
        if self.dice.chance(700) {
            let at = at + self.dice.roll(ms) * MS;
            self.add(at, Fault::Kill { host });
            let at = at + self.dice.between(1, self.lease_ms() / 2) * MS;
            self.add(at, Fault::Start { host, incarnation: Incarnation::Same });
        }
    }

    /// Plans a rolling configuration change. Some hosts receive it late, and some not at all.
    fn reload(&mut self, at: At) {
        let definition = self.dice.between(1, 3) as u8;
        let gap = self.dice.pick(&[1, 20, self.lease_ms()]) * MS;
        let all_get_it = self.dice.chance(700);
        let mut at = at;
        for host in 0..self.config.hosts {
            if all_get_it || self.dice.chance(800) {
                self.add(at, Fault::Stage { host, definition });
            }
            at += self.dice.roll(gap);
        }
    }

    /// Plans a rolling upgrade, in which one host after another stops, gracefully or not, and returns with the next
    /// version.
    fn upgrade(&mut self, at: At) {
        let (gap, in_order) = (self.while_ms() * MS, self.dice.chance(700));
        let some = self.dice.between(1, self.config.hosts as u64) as usize;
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
    fn illnesses(&mut self) {
        let mut dice = Dice::new(self.config.seed, 8);
        if dice.chance(600) {
            return;
        }
        std::mem::swap(&mut self.dice, &mut dice);
        let from = self.config.quiet_ms();
        for _ in 0..self.dice.between(1, 8) {
            let at = (from + self.dice.roll(self.config.trouble_ms - from)) * MS;
            let service = self.dice.roll(self.config.services.len() as u64) as usize;
            let (host, ms) = (self.host(), self.while_ms());
            self.add(at, Fault::Ill { host, service, ms });
        }
        std::mem::swap(&mut self.dice, &mut dice);
    }

    /// Adds faults that only probes can detect to some runs, using a separate random stream. In runs with a single
    /// faulty host this replaces all other faults, so that its impact can be checked.
    fn blindness(&mut self) {
        let mut dice = Dice::new(self.config.seed, 9);
        if self.config.kind == Kind::Operator || dice.chance(850) {
            return;
        }
        if let Kind::Lone(_) = self.config.kind {
            self.plan.clear();
        }
        std::mem::swap(&mut self.dice, &mut dice);
        let from = self.config.quiet_ms();
        let at = (from + self.dice.roll(self.config.trouble_ms - from)) * MS;
        let (host, ms) = (self.host(), self.while_ms() * 2);
        let fault = match self.dice.roll(4) {
            0 => Fault::Unreached { host, ms, by_nobody: false },
            1 => Fault::HalfDeaf { host, ms },
            // Without a router, a host cannot detect that its replies are being lost.
            2 if self.config.router == Router::Plain => Fault::AnswersVanish { host, ms: ms * 2 },
            _ => Fault::Muffled { host, ms },
        };
        self.add(at, fault);
        std::mem::swap(&mut self.dice, &mut dice);
    }

    /// Adds machines outside the cluster to every second run, using a separate random stream.
    fn outsiders(&mut self) {
        let mut dice = Dice::new(self.config.seed, 11);
        let from = self.config.quiet_ms();
        let at = if dice.chance(300) { from } else { from + dice.roll(self.config.trouble_ms - from) } * MS;
        match dice.roll(6) {
            0 => self.add(at, Fault::ForeignOwner { ms: dice.between(1, self.lease_ms() * 6) }),
            roll @ (1 | 2) => {
                self.add(
                    at,
                    Fault::Stranger {
                        named: dice.roll(self.config.hosts as u64) as usize,
                        has_secret: roll == 1,
                    },
                );
            }
            _ => {}
        }
    }

    /// Plans a config file change on some hosts, with or without a reload.
    fn files(&mut self, at: At) {
        let (definition, gets_it) = (self.dice.roll(ODD.into()) as u8, self.dice.pick(&[300, 700, 1000]));
        let (gap, reloads) = (self.dice.pick(&[1, 20, self.lease_ms()]) * MS, self.dice.chance(700));
        for host in 0..self.config.hosts {
            let at = at + self.dice.roll(gap);
            if self.dice.chance(gets_it) {
                self.add(
                    at,
                    if reloads {
                        Fault::Stage { host, definition }
                    } else {
                        Fault::Edit { host, definition }
                    },
                );
            }
        }
    }

    fn apply(&mut self, at: At) {
        let (host, definition) = (self.host(), self.dice.roll(ODD.into()) as u8);
        self.add(at, Fault::Apply { host, definition });
    }

    /// Plans a stop or crash of one or all agents, usually followed by a restart either in the same boot or after a
    /// reboot.
    fn stop_and_start(&mut self, at: At) {
        let (one, all, in_order) = (self.host(), self.dice.chance(300), self.dice.chance(600));
        for host in (0..self.config.hosts).filter(|host| all || *host == one) {
            let at = at + self.dice.roll(50) * MS;
            self.add(at, if in_order { Fault::Leave { host } } else { Fault::Kill { host } });
            let (at, incarnation) =
                (at + self.while_ms() * MS, self.dice.pick(&[Incarnation::Same, Incarnation::Later]));
            if self.dice.chance(850) {
                self.add(at, Fault::Start { host, incarnation });
            }
        }
    }

    fn router_reboots(&mut self, at: At) {
        let ms = self.while_ms() * 2;
        self.add(at, Fault::RouterDown { ms });
    }

    /// Plans a power failure on all hosts, which then boot in any order with whatever config files they have.
    fn power_cut(&mut self, at: At) {
        for host in 0..self.config.hosts {
            self.add(at, Fault::PowerCut { host });
            let at = at + self.while_ms() * MS;
            self.add(at, Fault::Start { host, incarnation: Incarnation::Later });
        }
    }

    fn restart(&mut self, at: At) {
        let host = self.host();
        self.add(at, Fault::Restart { host });
    }
}
