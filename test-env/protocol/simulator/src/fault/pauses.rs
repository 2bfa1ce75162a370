//! Fault plans for [`RunKind::Pauses`](crate::config::RunKind::Pauses) runs, in which a hypervisor
//! freezes one host.

use super::{Fault, PlannedFault};
use crate::config::Config;
use crate::rng::{SimRng, stream};

/// The longest pause that must cost no connection with the default `reset_after`, in milliseconds.
pub const TOLERATED_MS: u64 = 3000;
/// Numbers of packets that a hypervisor may keep for a frozen guest.
pub(super) const QUEUES: [usize; 4] = [0, 3, 12, usize::MAX];

/// Returns a plan with one pause, a few pauses, or a series of stalls that are shorter than the
/// lease.
pub(super) fn plan(config: &Config, host: usize) -> Vec<PlannedFault> {
    let mut rng = SimRng::new(config.seed, stream::PAUSE_PLAN);
    let stops_clock = rng.chance(300);
    let queue = rng.pick(&QUEUES);
    let pattern = Pattern::random(&mut rng, config, stops_clock);

    let mut plan = Vec::new();
    let mut start_ms = config.quiet_ms() + rng.below(1000);
    for _ in 0..pattern.count {
        let ms = rng.between(pattern.longest_ms / 10, pattern.longest_ms);
        let gap_ms = rng.between(pattern.min_gap_ms, pattern.min_gap_ms * 2);
        if start_ms + ms + gap_ms >= config.fault_phase_ms {
            break;
        }

        let freeze = Fault::Freeze {
            host,
            ms,
            stops_clock,
            queue,
        };
        plan.push(PlannedFault::at_ms(start_ms, freeze));
        start_ms += ms + gap_ms;
    }
    plan
}

/// The number and spacing of a run's pauses.
struct Pattern {
    count: usize,
    longest_ms: u64,
    min_gap_ms: u64,
}

impl Pattern {
    fn random(rng: &mut SimRng, config: &Config, stops_clock: bool) -> Self {
        let heartbeat_ms = config.timing.heartbeat.as_millis() as u64;

        match rng.below(3) {
            _ if stops_clock => Pattern::single(TOLERATED_MS),
            0 => Pattern::single(8000),
            1 => Pattern {
                count: 3,
                longest_ms: TOLERATED_MS,
                min_gap_ms: 1000 + heartbeat_ms * 5,
            },
            _ => Pattern {
                count: 8,
                longest_ms: config.lease_ms(),
                min_gap_ms: heartbeat_ms * 2,
            },
        }
    }

    fn single(longest_ms: u64) -> Self {
        Pattern {
            count: 1,
            longest_ms,
            min_gap_ms: 0,
        }
    }
}
