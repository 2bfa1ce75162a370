//! Parses the heartbeat interval, the lease duration and the timeouts for open connections.

use std::time::Duration;

use crate::duration::print;
use crate::fields::Fields;
use crate::model::Timing;
use crate::problem::Sink;
use crate::schema;
use crate::slot::Slot;

/// Minimum lease duration, in heartbeats. It must take four consecutive lost heartbeats, not just
/// one, for a live host to appear down.
const LEASE_HEARTBEATS: u32 = 5;
/// Default lease duration, in heartbeats.
const DEFAULT_LEASE_HEARTBEATS: u32 = 8;

/// Reads `timing`; every value has a default.
pub(super) fn read(slot: Option<&Slot<'_>>, sink: &mut Sink) -> Option<Timing> {
    let default = Timing::default();
    let Some(slot) = slot else {
        return Some(default);
    };

    let fields = Fields::open(slot, &schema::TIMING, sink)?;
    let heartbeat = fields.optional("heartbeat", |slot| slot.duration(sink));
    // The lower bound depends on the heartbeat, so it is checked below with its own explanation.
    let lease = fields.optional("lease", |slot| slot.duration(sink));
    let drain_timeout = fields.duration_or("drain_timeout", default.drain_timeout, sink);
    let reset_after = fields.duration_or("reset_after", default.reset_after, sink);
    let stop_timeout = fields.optional("stop_timeout", |slot| slot.duration(sink));

    let (heartbeat, lease) = heartbeat_and_lease(heartbeat?, lease?, &default);
    let min_lease = heartbeat * LEASE_HEARTBEATS;
    if lease < min_lease
        && let Some(slot) = fields.get("lease")
    {
        slot.report_invalid(sink, format_args!("is {}", print(lease)))
            .expected(format!(
                "at least {} (five heartbeats), so that a few lost heartbeats do not make a \
                 running host appear down",
                print(min_lease)
            ));
    }

    let mut timing = Timing {
        heartbeat,
        lease,
        drain_timeout: drain_timeout?,
        reset_after: reset_after?,
        stop_timeout: None,
    };
    // Writing out the default must not change the config's ID.
    timing.stop_timeout = stop_timeout?.filter(|value| *value != timing.default_stop_timeout());
    Some(timing)
}

/// Returns the heartbeat and the lease. A missing value gets its default, or is derived from the
/// other value if the default is incompatible with it.
fn heartbeat_and_lease(
    heartbeat: Option<Duration>,
    lease: Option<Duration>,
    default: &Timing,
) -> (Duration, Duration) {
    match (heartbeat, lease) {
        (Some(heartbeat), None) if heartbeat * LEASE_HEARTBEATS > default.lease => {
            let max_lease = Duration::from_millis(schema::MAX_LEASE_MS);
            let lease = (heartbeat * DEFAULT_LEASE_HEARTBEATS).min(max_lease);
            (heartbeat, lease)
        }
        (None, Some(lease)) if default.heartbeat * LEASE_HEARTBEATS > lease => {
            let heartbeat_ms = (lease / DEFAULT_LEASE_HEARTBEATS).as_millis() as u64;
            let heartbeat = Duration::from_millis(heartbeat_ms.max(schema::MIN_HEARTBEAT_MS));
            (heartbeat, lease)
        }
        _ => (
            heartbeat.unwrap_or(default.heartbeat),
            lease.unwrap_or(default.lease),
        ),
    }
}
