//! Scales the weights while a server is in slow start. Weights are integers, so a server of weight
//! 1 can only get a tenth of its share if the other servers' weights are multiplied by ten.

use onemac_config::{Backends, Engine, Scheduler};
use onemac_core::delivery::IpVersion;

use crate::pool::{self, SLOW_START_COMPLETE, Server, Target};
use crate::server_health::STEPS;

/// Number of slots of the IPVS scheduler `sh`, which gives each server as many as its weight.
const SH_SLOTS: u32 = 256;

/// Like [`pool::targets`], but with scaled weights for as long as a server is ramping up.
pub fn targets(backends: &Backends, servers: &[Server]) -> Vec<Target> {
    let is_ramping = servers
        .iter()
        .any(|server| server.is_available() && server.slow_start_progress < SLOW_START_COMPLETE);
    // To these schedulers, a weight is not a share.
    let has_shares = !matches!(
        backends.scheduler,
        Scheduler::Dh | Scheduler::Fo | Scheduler::Ovf
    );
    if !is_ramping || !has_shares {
        return pool::targets(backends, servers);
    }

    let mut targets = final_targets(backends, servers);
    let scale = scale(backends, &targets);

    for (target, server) in targets.iter_mut().zip(servers) {
        target.is_scaled = true;
        target.usual_weight *= scale;
        for version in IpVersion::BOTH {
            let weight = target.weight.get_mut(version);
            *weight = ramped(*weight * scale, server.slow_start_progress);
        }
    }
    targets
}

/// Returns the scheduler to use for these targets. One that ignores weights is replaced by its
/// weighted form during a ramp.
pub fn scheduler(backends: &Backends, targets: &[Target]) -> Scheduler {
    let is_ramping = targets.iter().any(|target| target.is_scaled);
    match backends.scheduler {
        Scheduler::Rr if is_ramping => Scheduler::Wrr,
        Scheduler::Lc if is_ramping => Scheduler::Wlc,
        configured => configured,
    }
}

/// Returns the shares that the servers will have when the ramps have ended.
fn final_targets(backends: &Backends, servers: &[Server]) -> Vec<Target> {
    let mut servers = servers.to_vec();
    for server in &mut servers {
        server.slow_start_progress = SLOW_START_COMPLETE;
    }

    let mut targets = pool::targets(backends, &servers);
    if matches!(backends.scheduler, Scheduler::Rr | Scheduler::Lc) {
        for target in &mut targets {
            target.usual_weight = target.usual_weight.min(1);
            target.weight.v4 = target.weight.v4.min(1);
            target.weight.v6 = target.weight.v6.min(1);
        }
    }
    targets
}

/// Returns the largest useful factor that the engine has room for.
fn scale(backends: &Backends, targets: &[Target]) -> u16 {
    let weights = targets.iter().map(|target| u32::from(target.usual_weight));
    let is_ipvs = backends.effective_engine() == Engine::Ipvs;

    let room = if is_ipvs && backends.scheduler == Scheduler::Sh {
        SH_SLOTS / weights.sum::<u32>().max(1)
    } else {
        u32::from(u16::MAX) / weights.fold(1, u32::max)
    };
    u16::try_from(room).unwrap_or(STEPS).clamp(1, STEPS)
}

fn ramped(weight: u16, progress: u16) -> u16 {
    let progress = progress.max(SLOW_START_COMPLETE / STEPS);
    let ramped = (u32::from(weight) * u32::from(progress)).div_ceil(SLOW_START_COMPLETE.into());
    u16::try_from(ramped).unwrap_or(weight)
}
