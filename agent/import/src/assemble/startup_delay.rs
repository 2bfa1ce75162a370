//! Converts keepalived's delay at startup, which keeps a rebooted node from taking the VIPs back
//! before its server or its network is ready.
//!
//! `preempt_delay` does the same for a service that preempts. It is not worth giving up another
//! setting for, so the other services get a note.

use std::time::Duration;

use onemac_config::{AllFailed, Mode, Service};

use super::{BuiltService, Source};
use crate::notes::Note;

/// The range of `preempt_delay`.
const SHORTEST: Duration = Duration::from_secs(1);
const LONGEST: Duration = Duration::from_hours(1);

/// A `vrrp_startup_delay` or `vrrp_delay_after_boot`.
pub(crate) struct StartupDelay {
    pub(crate) line: usize,
    /// The setting as it is written in the file.
    pub(crate) text: String,
    pub(crate) duration: Duration,
}

/// Adds the longest startup delay of all nodes to each service's `preempt_delay`, or notes why not.
pub(super) fn apply(source: &mut Source, built: &mut [BuiltService]) {
    let Some(delay) = source.startup_delays.iter().max_by_key(|it| it.duration) else {
        return;
    };

    let mut has_converted = false;
    let mut first_obstacle = None;
    for BuiltService { service, .. } in built {
        if !has_own_hosts(service) {
            continue;
        }

        // keepalived waits for one delay after the other.
        let total = delay.duration + service.preempt_delay.unwrap_or_default();
        if let Some(obstacle) = obstacle(service, total) {
            first_obstacle.get_or_insert(format!("the service {} {obstacle}", service.name));
        } else {
            service.preempt_delay = Some(total.max(SHORTEST));
            has_converted = true;
        }
    }

    if has_converted {
        let what = format_args!(
            "`{}` is part of `preempt_delay`. So it also delays the failback after a failed check \
             or a lost link, but does not apply while no other host can serve",
            delay.text
        );
        source.to_review.push(Note::new(delay.line, what));
    }
    if let Some(obstacle) = first_obstacle {
        let what = format_args!(
            "`{}` cannot become a `preempt_delay`, because {obstacle}. A host can get clients as \
             soon as its agent has started and its checks pass, so use a check that fails until \
             the host is ready",
            delay.text
        );
        source.lost.push(Note::new(delay.line, what));
    }
}

/// Whether the service takes clients, on hosts that no other service chooses for it.
fn has_own_hosts(service: &Service) -> bool {
    // Beside one service for each instance, this one gets only what is neither TCP nor UDP.
    let is_remainder = service.ports.is_empty() && service.hosts.is_empty();
    service.follows.is_none() && service.mode != Mode::Off && !is_remainder
}

/// Returns what keeps a service from having this `preempt_delay`.
fn obstacle(service: &Service, delay: Duration) -> Option<&'static str> {
    if service.backends.is_some() {
        Some("has `backends`")
    } else if !service.preempt {
        Some("does not preempt")
    } else if service.all_failed == AllFailed::Silent {
        Some("has `all_failed: silent`, which stands for a tracker without a `weight`")
    } else if delay > LONGEST {
        Some("would wait for more than an hour")
    } else {
        None
    }
}
