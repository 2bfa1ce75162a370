//! Fault plans for [persistent](crate::config::RunKind::Persistent) runs, in which liveness is
//! checked while the faults persist.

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
            add(
                at + 1 + rng.below(spread),
                Fault::Start {
                    host,
                    incarnation: Incarnation::Later,
                },
            );
        }
    } else {
        let mut kinds = [0, 1, 2];
        kinds.rotate_left(rng.below(3) as usize);
        for kind in &kinds[..rng.between(1, 3) as usize] {
            match kind {
                0 => add(at, impairment(&mut rng, config, impaired)),
                1 => add(
                    at,
                    Fault::RouterDown {
                        ms: rng.pick(&[lease, lease * 4, FOREVER]),
                    },
                ),
                _ => {
                    let host = rng.below(config.hosts as u64) as usize;
                    add(at, Fault::PowerCut { host });
                    if rng.chance(300) {
                        add(
                            at + rng.between(1, lease * 4),
                            Fault::Start {
                                host,
                                incarnation: Incarnation::Later,
                            },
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

/// Returns a permanent fault of a host, or of the links between a group that includes it and the
/// other hosts.
fn impairment(rng: &mut SimRng, config: &Config, host: usize) -> Fault {
    let (ms, none) = (FOREVER, Impairment::default());
    let all = (1 << config.hosts) - 1;
    let other = (host + 1 + rng.below(config.hosts as u64 - 1) as usize) % config.hosts;
    let group = (rng.below(all) | 1 << host) & !(1 << other);
    // Some faults are detected with the help of a peer's probe results, which release 0.1 does not
    // publish.
    let is_upgraded = !config.has_unsupported_release();
    match rng.below(18) {
        0 | 1 => Fault::CannotReceive { host, ms },
        2 => Fault::CannotSend { host, ms },
        3 => Fault::Unplug {
            host,
            ms,
            gossip_too: rng.chance(700),
        },
        4 | 5 => Fault::Port {
            host,
            into: Impairment { loss: 970, ..none },
            out: none,
            ms,
        },
        6 | 7 => Fault::Port {
            host,
            into: none,
            out: Impairment { loss: 700, ..none },
            ms,
        },
        8..11 => {
            // Only a dependable router shows which side of an uplink is behind a partial loss.
            let heavy = if is_upgraded && config.router.is_dependable() {
                900
            } else {
                1000
            };
            let (inbound_loss, blocks_outbound) =
                rng.pick(&[(1000, false), (heavy, false), (0, true), (1000, true)]);
            Fault::Uplink {
                far: group,
                inbound_loss,
                blocks_outbound,
                ms,
            }
        }
        11 => Fault::Cut {
            from: 1 << host,
            to: 1 << other,
            ms,
        },
        12 => Fault::Cut {
            from: group,
            to: all & !group,
            ms,
        },
        13 => Fault::NoDelivery {
            host,
            ms,
            peer_frames_too: rng.chance(500),
        },
        14 if is_upgraded && config.is_dual_stack => Fault::NoIpv6Delivery { host, ms },
        15 => Fault::Unhealthy {
            host,
            service: rng.below(config.services.len() as u64) as usize,
            ms,
        },
        // Without a dependable router, a host cannot detect that its replies are being lost.
        16 if is_upgraded && config.router.is_dependable() => {
            Fault::lost_replies(rng, config, host, ms)
        }
        _ => match rng.below(5) {
            0 => Fault::Kill { host },
            1 => Fault::Pause {
                host,
                ms,
                kernel_continues: rng.chance(500),
            },
            2 => Fault::KernelStuck { host, ms },
            3 => Fault::NoRenewals { host, ms },
            _ => Fault::Kernel {
                host,
                slow_ms: 3,
                refuses: 1000,
            },
        },
    }
}
