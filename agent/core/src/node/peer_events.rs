//! Derives operator events from the changes between a peer's consecutive reports.

use alloc::vec::Vec;

use super::Event;
use crate::report::{HostState, Report};

/// Returns the events that occurred between two reports from the same host.
pub(super) fn events_between(before: &Report, after: &Report) -> Vec<Event> {
    let host = || Some(after.host.clone());
    let mut events = Vec::new();

    match (before.state, after.state) {
        (a, b) if a == b => {}
        (_, HostState::Leaving) => events.push(Event::Leaving { host: host() }),
        (_, HostState::Left) => events.push(Event::Left { host: host() }),
        (HostState::Leaving, HostState::Serving | HostState::Draining) => {
            events.push(Event::LeaveCancelled { host: host() });
        }
        _ => {}
    }

    // Weights can also change because of a new config or a restart, neither of which is an operator
    // command.
    let same_run =
        before.config == after.config && before.stamp.incarnation == after.stamp.incarnation;
    if same_run && (before.weight, &before.drained) != (after.weight, &after.drained) {
        let drained = after.drained.iter().cloned().collect();
        events.push(Event::AdminChange {
            host: host(),
            weight: after.weight,
            drained,
        });
    }

    // A new reason for an ongoing failure does not produce an event.
    for (service, reason) in &after.health_failures {
        if !before.health_failures.contains_key(service) {
            events.push(Event::Health {
                host: host(),
                service: service.clone(),
                health_failure: Some(reason.clone()),
            });
        }
    }
    for service in before.health_failures.keys() {
        if !after.health_failures.contains_key(service) {
            events.push(Event::Health {
                host: host(),
                service: service.clone(),
                health_failure: None,
            });
        }
    }

    events
}
