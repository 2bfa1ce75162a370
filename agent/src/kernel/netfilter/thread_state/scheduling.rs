//! Decides which ruleset updates are too long for real-time priority. That priority keeps a
//! failover fast on a busy host, but takes the CPU from the servers.
//!
//! An update runs at normal priority if the services have very many slices, or if their first
//! installation took 2 s of CPU time. Before Linux 6.5 or RHEL 9.3, so does a long step of a
//! handover, including one after failed health checks. A takeover keeps its priority, because it is
//! shorter and clients are waiting for it. So do a release without relaying and the updates of
//! relay mode's routes.
//!
//! Busy processes can slow down a step at normal priority, and whatever waits behind it, such as a
//! takeover, an update of routes or the revocation of the lease. The new owner can then miss the
//! handover timeout.

use std::collections::BTreeSet;

use onemac_linux::release::{Feature, Release};
use onemac_rules::SliceState::{
    Foreign, Incoming, Moving, Own, Relaying, Shared, Successor, Taking,
};
use onemac_rules::{DesiredState, Service, SliceState};

/// Total slice count across all services above which no update has real-time priority.
const MANY_SLICES: usize = 16_384;

/// Number of changed slices above which a step of a handover is long. It costs about three times
/// as much per slice as a takeover.
const MANY_MOVING_SLICES: usize = 2_048;

/// Whether every update of these rules is too long.
pub(super) fn has_many_slices(state: &DesiredState) -> bool {
    state.services.len() * state.slices as usize > MANY_SLICES
}

/// Whether this change of slice states could cost the lease at real-time priority, and is not
/// urgent. The lists have the same services in the same order.
///
/// On older kernels, a CPU receives no packets while its `ksoftirqd` thread is waiting to run. That
/// thread has normal priority, so a real-time update can hold back the other hosts' heartbeats.
pub(super) fn would_delay_heartbeats(before: &[Service], after: &[Service]) -> bool {
    !Release::running().has(Feature::PromptSoftirqs) && is_long_handover(before, after)
}

fn is_long_handover(before: &[Service], after: &[Service]) -> bool {
    let services = before.iter().zip(after);
    let changes: Vec<_> = services
        .flat_map(|(before, after)| changes(before, after))
        .collect();
    let is_urgent = |&change| is_takeover(change) || is_immediate_release(change);

    changes.len() > MANY_MOVING_SLICES && !changes.iter().any(is_urgent)
}

/// Returns the old and the new state of each slice that changes.
fn changes(before: &Service, after: &Service) -> Vec<(SliceState, SliceState)> {
    let slices: BTreeSet<_> = before.slices.keys().chain(after.slices.keys()).collect();

    slices
        .into_iter()
        .map(|&slice| (before.state(slice), after.state(slice)))
        .filter(|(old, new)| old != new)
        .collect()
}

/// Whether a slice starts to accept clients without passing through `Taking`, as it does in a
/// handover.
fn is_takeover((old, new): (SliceState, SliceState)) -> bool {
    matches!(old, Foreign | Incoming | Moving | Relaying(_))
        && matches!(new, Own | Shared | Successor)
}

/// Whether a slice stops accepting clients without being relayed, for example because another host
/// serves it too.
fn is_immediate_release((old, new): (SliceState, SliceState)) -> bool {
    matches!(old, Own | Shared | Successor | Taking) && matches!(new, Foreign | Incoming | Moving)
}

#[cfg(test)]
mod tests {
    use onemac_rules::MacAddr;

    use super::*;

    const RELAYING: SliceState = Relaying(MacAddr([2; 6]));

    fn service(count: usize, state: SliceState) -> Service {
        let listed = (0..count as u32).filter(|_| state != Foreign);
        Service {
            slices: listed.map(|slice| (slice, state)).collect(),
            ..Service::catch_all("default", true)
        }
    }

    /// Each entry is a service, with a number of slices and their old and new state.
    fn is_long(services: &[(usize, SliceState, SliceState)]) -> bool {
        let (before, after): (Vec<_>, Vec<_>) = services
            .iter()
            .map(|&(count, old, new)| (service(count, old), service(count, new)))
            .unzip();
        is_long_handover(&before, &after)
    }

    #[test]
    fn step_of_a_handover_is_long_if_many_slices_change_in_total() {
        let old_owner = [Own, RELAYING, Moving, Foreign];
        let new_owner = [Foreign, Incoming, Taking, Shared, Own];

        for step @ &[from, to] in old_owner.array_windows().chain(new_owner.array_windows()) {
            let at_limit = (MANY_MOVING_SLICES, from, to);
            assert!(is_long(&[at_limit, (1, from, to)]), "{step:?}");
            assert!(!is_long(&[at_limit, (1, Own, Own)]), "{step:?}");
        }
    }

    #[test]
    fn takeover_of_one_slice_makes_the_change_urgent() {
        let handover = (MANY_MOVING_SLICES + 1, Own, RELAYING);

        for old in [Foreign, Incoming, Moving, RELAYING] {
            for new in [Own, Shared, Successor] {
                assert!(!is_long(&[handover, (1, old, new)]), "{old:?} to {new:?}");
            }
        }
    }

    #[test]
    fn immediate_release_of_one_slice_makes_the_change_urgent() {
        let handover = (MANY_MOVING_SLICES + 1, Own, RELAYING);

        for old in [Own, Shared, Successor, Taking] {
            for new in [Foreign, Incoming, Moving] {
                assert!(!is_long(&[handover, (1, old, new)]), "{old:?} to {new:?}");
            }
        }
    }
}
