//! Fault plans for [persistent](crate::config::RunKind::Persistent) runs, in which liveness is
//! checked while the faults persist.

use super::{Fault, HostSet, PlannedFault, all_hosts};
use crate::config::Config;
use crate::network::{Impairment, TOTAL_LOSS};
use crate::rng::{SimRng, stream};

/// Duration of a fault that lasts until the end of the run, in milliseconds.
const FOREVER: u64 = 3_600_000;

/// Returns a plan with either a cold boot or one to three faults, which are often simultaneous.
pub(super) fn plan(config: &Config) -> Vec<PlannedFault> {
    let mut rng = SimRng::new(config.seed, stream::PERSISTENT_PLAN);
    let quiet_ms = config.quiet_ms();
    let at_ms = quiet_ms + rng.below(config.fault_phase_ms - quiet_ms) / 2;
    let host = rng.index(config.hosts);

    let mut plan = if rng.chance(200) {
        cold_boot(&mut rng, config, at_ms, host)
    } else {
        lasting_faults(&mut rng, config, at_ms, host)
    };
    if config.local.tracks_link {
        let host = SimRng::new(config.seed, stream::TRACKED_LINK_FAILURES).index(config.hosts);
        let fault = Fault::TrackedLinkDown { host, ms: FOREVER };
        plan.push(PlannedFault::at_ms(at_ms, fault));
    }

    plan.sort_by_key(|planned| planned.at);
    plan
}

/// Plans a power failure on all hosts, after which the `outdated` one boots with an old secret.
fn cold_boot(rng: &mut SimRng, config: &Config, at_ms: u64, outdated: usize) -> Vec<PlannedFault> {
    let lease_ms = config.lease_ms();
    let old_secret = Fault::OldSecret { host: outdated };
    let mut plan = vec![PlannedFault::at_ms(at_ms, old_secret)];

    for host in 0..config.hosts {
        let longest_boot_ms = rng.pick(&[20, lease_ms, lease_ms * 5]);
        let boot_ms = rng.between(1, longest_boot_ms);
        plan.push(PlannedFault::at_ms(at_ms, Fault::PowerCut { host }));
        plan.push(PlannedFault::at_ms(at_ms + boot_ms, Fault::boot(host)));
    }
    plan
}

enum Kind {
    Impairment,
    RouterDown,
    PowerCut,
}

/// Plans one to three faults of different kinds.
fn lasting_faults(
    rng: &mut SimRng,
    config: &Config,
    mut at_ms: u64,
    impaired: usize,
) -> Vec<PlannedFault> {
    let lease_ms = config.lease_ms();
    let mut kinds = vec![Kind::Impairment, Kind::RouterDown, Kind::PowerCut];
    kinds.rotate_left(rng.index(3));
    kinds.truncate(rng.between(1, 3) as usize);

    let mut plan = Vec::new();
    for kind in kinds {
        let fault = match kind {
            Kind::Impairment => impairment(rng, config, impaired),
            Kind::RouterDown => Fault::RouterDown {
                ms: rng.pick(&[lease_ms, lease_ms * 4, FOREVER]),
            },
            Kind::PowerCut => Fault::PowerCut {
                host: rng.index(config.hosts),
            },
        };
        plan.push(PlannedFault::at_ms(at_ms, fault.clone()));

        if let Fault::PowerCut { host } = fault
            && rng.chance(300)
        {
            let boot_ms = rng.between(1, lease_ms * 4);
            plan.push(PlannedFault::at_ms(at_ms + boot_ms, Fault::boot(host)));
        }
        at_ms += rng.pick(&[0, 0, lease_ms / 4, lease_ms, lease_ms * 2]);
    }
    plan
}

/// Returns a permanent fault of a host, or of the links between a group that includes it and the
/// other hosts.
fn impairment(rng: &mut SimRng, config: &Config, host: usize) -> Fault {
    let ms = FOREVER;
    let none = Impairment::default();

    let all = all_hosts(config);
    let other = (host + 1 + rng.index(config.hosts - 1)) % config.hosts;
    let group = (rng.below(all) | 1 << host) & !(1 << other);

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
            into: Impairment::lossy(970),
            out: none,
            ms,
        },
        6 | 7 => Fault::Port {
            host,
            into: none,
            out: Impairment::lossy(700),
            ms,
        },
        8..11 => uplink_fault(rng, config, group),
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
        14 if config.is_dual_stack => Fault::NoIpv6Delivery { host, ms },
        15 => Fault::Unhealthy {
            host,
            service: rng.index(config.services.len()),
            ms,
        },
        // Without a dependable router, a host cannot detect that its replies are being lost.
        16 if config.router.is_dependable() => Fault::lost_replies(rng, config, host, ms),
        _ => agent_or_kernel_fault(rng, host),
    }
}

fn uplink_fault(rng: &mut SimRng, config: &Config, far: HostSet) -> Fault {
    // Only a dependable router shows which side of an uplink is behind a partial loss.
    let detects_partial_loss = config.router.is_dependable();
    let heavy_loss = if detects_partial_loss {
        900
    } else {
        TOTAL_LOSS
    };

    let (inbound_loss, blocks_outbound) = rng.pick(&[
        (TOTAL_LOSS, false),
        (heavy_loss, false),
        (0, true),
        (TOTAL_LOSS, true),
    ]);
    Fault::Uplink {
        far,
        inbound_loss,
        blocks_outbound,
        ms: FOREVER,
    }
}

fn agent_or_kernel_fault(rng: &mut SimRng, host: usize) -> Fault {
    let ms = FOREVER;

    match rng.below(5) {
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
    }
}
