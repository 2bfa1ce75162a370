//! Fault plans for [`RunKind::Pauses`](crate::config::RunKind::Pauses) runs, in which a hypervisor
//! freezes one host.

use super::{Fault, PlannedFault};
use crate::clock::MS;
use crate::config::Config;
use crate::rng::SimRng;

/// The longest pause that must cost no connection with the default `reset_after`, in milliseconds.
pub const TOLERATED_MS: u64 = 3000;
/// Numbers of packets that a hypervisor may keep for a frozen guest.
pub(super) const QUEUES: [usize; 4] = [0, 3, 12, usize::MAX];

/// Returns a plan with one pause, a few pauses, or a series of stalls that are shorter than the
/// lease.
pub(super) fn plan(config: &Config, host: usize) -> Vec<PlannedFault> {
    let mut rng = SimRng::new(config.seed, 19);
    let (lease, heartbeat) = (
        config.timing.lease.as_millis() as u64,
        config.timing.heartbeat.as_millis() as u64,
    );
    let (stops_clock, queue) = (rng.chance(300), rng.pick(&QUEUES));
    let (count, longest, rest) = match rng.below(3) {
        _ if stops_clock => (1, TOLERATED_MS, 0),
        0 => (1, 8000, 0),
        1 => (3, TOLERATED_MS, 1000 + heartbeat * 5),
        _ => (8, lease, heartbeat * 2),
    };
    let mut at = config.quiet_ms() + rng.below(1000);
    let freeze = |_| {
        let (from, ms) = (at, rng.between(longest / 10, longest));
        at += ms + rest + rng.below(rest + 1);
        (at < config.fault_phase_ms).then_some(PlannedFault {
            at: from * MS,
            fault: Fault::Freeze {
                host,
                ms,
                stops_clock,
                queue,
            },
        })
    };
    (0..count).map_while(freeze).collect()
}
