//! Fault plans for [`Kind::Persistent`](crate::config::Kind::Persistent) runs, in which liveness is checked while the faults
//! persist.

use super::{Fault, Incarnation, PlannedFault};
use crate::clock::MS;
use crate::config::Config;
use crate::network::Impairment;
use crate::rng::SimRng;

/// Duration of a fault that lasts until the end of the run, in milliseconds.
const FOREVER: u64 = 3_600_000;

/// Returns a plan with either a cold boot or one to three faults, which are often simultaneous.
pub(super) fn plan(config: &Config) -> Vec<PlannedFault> {
    let mut rng = SimRng::new(config.seed, 16);
    let (from, lease) = (config.quiet_ms(), config.timing.lease.as_millis() as u64);
    let mut plan = Vec::new();
    let mut add = |ms: u64, fault| plan.push(PlannedFault { at: ms * MS, fault });
    let mut at = from + rng.below(config.fault_phase_ms - from) / 2;
    let impaired = rng.below(config.hosts as u64) as usize;
    if rng.chance(200) {
        add(at, Fault::OldSecret { host: impaired });
        for host in 0..config.hosts {
            add(at, Fault::PowerCut { host });
            let spread = rng.pick(&[20, lease, lease * 5]);
            add(at + 1 + rng.below(spread), Fault::Start { host, incarnation: Incarnation::Later });
        }
    } else {
        let mut kinds = [0, 1, 2];
        kinds.rotate_left(rng.below(3) as usize);
        for kind in &kinds[..rng.between(1, 3) as usize] {
            match kind {
                0 => add(at, impairment(&mut rng, impaired)),
                1 => add(at, Fault::RouterDown { ms: rng.pick(&[lease, lease * 4, FOREVER]) }),
                _ => {
                    let host = rng.below(config.hosts as u64) as usize;
                    add(at, Fault::PowerCut { host });
                    if rng.chance(300) {
                        add(
                            at + rng.between(1, lease * 4),
                            Fault::Start { host, incarnation: Incarnation::Later },
                        );
                    }
                }
            }
            at += rng.pick(&[0, 0, lease / 4, lease, lease * 2]);
        }
    }
    plan.sort_by_key(|planned| planned.at);
    plan
}

fn impairment(rng: &mut SimRng, host: usize) -> Fault {
    let (ms, none) = (FOREVER, Impairment::default());
    match rng.below(5) {
        0 => Fault::CannotReceive { host, ms },
        1 => Fault::CannotSend { host, ms },
        2 => Fault::Unplug { host, ms, gossip_too: rng.chance(700) },
        3 => Fault::Port { host, into: Impairment { loss: 970, ..none }, out: none, ms },
        _ => Fault::Port { host, into: none, out: Impairment { loss: 700, ..none }, ms },
    }
}
