//! Decides from a run's plan whether [`super::blast_radius`] applies to it.

use onemac_core::node::Partition;

use crate::clock::{MS, SimTime, nanos};
use crate::config::{BUSY_CLIENT_INTERVAL_MS, Config, Router, RunKind};
use crate::fault::{Fault, PlannedFault, all_hosts};
use crate::network::Impairment;

/// The cause of a run's disturbances.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum RunClass {
    /// The run is not checked.
    #[default]
    None,
    /// All faults are on this host.
    SingleHost(usize),
    /// There are no faults, only operator actions.
    Operator,
}

impl RunClass {
    pub(super) fn of(config: &Config, plan: &[PlannedFault]) -> Self {
        if is_exempt(config, plan) {
            return RunClass::None;
        }
        if plan.iter().all(|planned| planned.fault.is_benign()) {
            return RunClass::Operator;
        }
        if config.hosts == 2 && cannot_tell_who_failed(config, plan) {
            return RunClass::None;
        }

        let all = all_hosts(config);
        let culprits = plan
            .iter()
            .fold(all, |hosts, planned| hosts & planned.fault.culprits(all));
        if culprits.count_ones() == 1 {
            RunClass::SingleHost(culprits.trailing_zeros() as usize)
        } else {
            RunClass::None
        }
    }
}

fn is_exempt(config: &Config, plan: &[PlannedFault]) -> bool {
    // Such a host may cost the others their leases once, which `pauses` checks.
    let stops_a_clock = plan.iter().any(|planned| planned.fault.stops_clock());

    plan.is_empty()
        || config.router == Router::RateLimited
        || config.kind == RunKind::Admin
        || stops_a_clock
        || may_lose_quorum(config, plan)
        || has_overlapping_faults(config, plan)
        || has_hidden_uplink_failure(config, plan)
}

/// Returns whether an uplink passes little or nothing to hosts that hear the bystander, but passes
/// their frames. They may begin to take over, which stops their peers: a known outage.
fn has_hidden_uplink_failure(config: &Config, plan: &[PlannedFault]) -> bool {
    let is_one_way = |planned: &PlannedFault| {
        matches!(
            planned.fault,
            Fault::Uplink {
                inbound_loss: 1..,
                blocks_outbound: false,
                ..
            }
        )
    };
    config.has_bystander_behind_uplink() && plan.iter().any(is_one_way)
}

/// Returns whether the plan may stop the cluster by design, which the operator is warned about.
fn may_lose_quorum(config: &Config, plan: &[PlannedFault]) -> bool {
    // In a pair, the first host alone is the quorum.
    let loses_first_of_pair = config.hosts == 2
        && plan.iter().any(|PlannedFault { fault, .. }| {
            let is_on_first_host = fault.culprits(all_hosts(config)) == 1;
            is_on_first_host && (is_leave(fault) || !fault.is_benign())
        });

    config.partition == Partition::Majority && (has_several_leaves(plan) || loses_first_of_pair)
}

pub(super) fn has_several_leaves(plan: &[PlannedFault]) -> bool {
    plan.iter().filter(|it| is_leave(&it.fault)).count() > 1
}

fn is_leave(fault: &Fault) -> bool {
    matches!(fault, Fault::Leave { .. })
}

/// Returns whether one host of a pair stops receiving while there is no dependable machine outside
/// the cluster to show that the fault is local. Its peer then stands by until the host gives up,
/// which `liveness` checks.
fn cannot_tell_who_failed(config: &Config, plan: &[PlannedFault]) -> bool {
    let has_busy_clients = (1..=BUSY_CLIENT_INTERVAL_MS).contains(&config.frames_every_ms);
    if config.router.is_dependable() || has_busy_clients {
        return false;
    }

    plan.iter().any(|planned| match planned.fault {
        Fault::CannotReceive { .. } | Fault::Port { .. } => true,
        Fault::Uplink { inbound_loss, .. } => inbound_loss > 0,
        _ => false,
    })
}

/// Returns whether a host's frames are delayed by more than 0.4 leases in both directions. Its
/// report that it is held down may then arrive after its notice period has ended, so the other
/// hosts may lose their leases once.
pub(super) fn is_late_both_ways(config: &Config, fault: &Fault) -> bool {
    let is_late = |way: &Impairment| {
        (way.late_ms + way.jitter_ms + way.burst_ms) * MS > nanos(config.timing.lease) * 2 / 5
    };
    matches!(fault, Fault::Port { into, out, .. } if is_late(into) && is_late(out))
}

/// Returns whether the plan contains one of two cases that the guarantees do not cover:
/// - Two faults occur within two leases of each other. A host that stops receiving and crashes
///   before it can report that disrupts the others more than either fault alone.
/// - A configuration is staged while the previous one may not have taken effect yet.
fn has_overlapping_faults(config: &Config, plan: &[PlannedFault]) -> bool {
    let min_gap = 2 * nanos(config.timing.lease);
    let mut last_fault_end: Option<SimTime> = None;
    let mut last_reload: Option<(SimTime, u8)> = None;

    plan.iter().any(|planned| match planned.fault {
        Fault::Stage { config: file, .. } => {
            let previous = last_reload.replace((planned.at, file));
            previous.is_some_and(|(at, other_file)| other_file != file && planned.at < at + min_gap)
        }
        Fault::Start { .. } => false,
        _ if planned.fault.is_benign() => false,
        _ => {
            let previous_end = last_fault_end.replace(planned.end());
            previous_end.is_some_and(|end| planned.at < end + min_gap)
        }
    })
}
