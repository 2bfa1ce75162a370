//! Fault plans for [`Kind::Lasting`](crate::config::Kind::Lasting) runs, in which liveness is checked while the faults
//! persist.

use super::{Fault, Incarnation, Planned};
use crate::clock::MS;
use crate::config::Config;
use crate::dice::Dice;
use crate::network::Damage;

/// Duration of a fault that lasts until the end of the run, in milliseconds.
const FOREVER: u64 = 3_600_000;

/// Returns a plan with either a cold boot or one to three faults, which are often simultaneous.
pub(super) fn plan(config: &Config) -> Vec<Planned> {
    let mut dice = Dice::new(config.seed, 16);
    let (from, lease) = (config.quiet_ms(), config.timing.lease.as_millis() as u64);
    let mut plan = Vec::new();
    let mut add = |ms: u64, fault| plan.push(Planned { at: ms * MS, fault });
    let mut at = from + dice.roll(config.trouble_ms - from) / 2;
    let impaired = dice.roll(config.hosts as u64) as usize;
    if dice.chance(200) {
        add(at, Fault::OldSecret { host: impaired });
        for host in 0..config.hosts {
            add(at, Fault::PowerCut { host });
            let spread = dice.pick(&[20, lease, lease * 5]);
            add(at + 1 + dice.roll(spread), Fault::Start { host, incarnation: Incarnation::Later });
        }
    } else {
        let mut kinds = [0, 1, 2];
        kinds.rotate_left(dice.roll(3) as usize);
        for kind in &kinds[..dice.between(1, 3) as usize] {
            match kind {
                0 => add(at, impairment(&mut dice, impaired)),
                1 => add(at, Fault::RouterDown { ms: dice.pick(&[lease, lease * 4, FOREVER]) }),
                _ => {
                    let host = dice.roll(config.hosts as u64) as usize;
                    add(at, Fault::PowerCut { host });
                    if dice.chance(300) {
                        add(
                            at + dice.between(1, lease * 4),
                            Fault::Start { host, incarnation: Incarnation::Later },
                        );
                    }
                }
            }
            at += dice.pick(&[0, 0, lease / 4, lease, lease * 2]);
        }
    }
    plan.sort_by_key(|planned| planned.at);
    plan
}

fn impairment(dice: &mut Dice, host: usize) -> Fault {
    let (ms, none) = (FOREVER, Damage::default());
    match dice.roll(5) {
        0 => Fault::Deaf { host, ms },
        1 => Fault::Mute { host, ms },
        2 => Fault::Unplug { host, ms, gossip_too: dice.chance(700) },
        3 => Fault::Port { host, into: Damage { loss: 970, ..none }, out: none, ms },
        _ => Fault::Port { host, into: none, out: Damage { loss: 700, ..none }, ms },
    }
}
