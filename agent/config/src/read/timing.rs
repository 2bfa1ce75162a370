//! Parses the heartbeat interval, the lease duration and the timeouts for open connections.

use std::time::Duration;

use crate::duration::print;
use crate::fields::Fields;
use crate::model::Timing;
use crate::problem::Sink;
use crate::read::optional;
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
    let timing = Fields::open(slot, &schema::TIMING, sink)?;
    let (heartbeat, lease) = (timing.get("heartbeat"), timing.get("lease"));
    let heartbeat_value = optional(heartbeat, None, |slot| slot.duration(sink).map(Some));
    // The lower bound depends on the heartbeat, so it is checked below with its own explanation.
    let lease_value = optional(lease, None, |slot| slot.duration(sink).map(Some));
    let drain_timeout = optional(timing.get("drain_timeout"), default.drain_timeout, |slot| {
        slot.duration(sink)
    });
    let reset_after = optional(timing.get("reset_after"), default.reset_after, |slot| {
        slot.duration(sink)
    });
    let stop_timeout = optional(timing.get("stop_timeout"), None, |slot| {
        slot.duration(sink).map(Some)
    });
    let (heartbeat_value, lease_value) = fitting(heartbeat_value?, lease_value?, &default);
    let least = heartbeat_value * LEASE_HEARTBEATS;
    if let Some(lease) = lease.filter(|_| lease_value < least) {
        lease
            .report_invalid(sink, format_args!("is {}", print(lease_value)))
            .expected(format!(
                "at least {} (five heartbeats), so that a few lost heartbeats do not make a \
                 running host appear down",
                print(least)
            ));
    }
    let mut timing = Timing {
        heartbeat: heartbeat_value,
        lease: lease_value,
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
fn fitting(
    heartbeat: Option<Duration>,
    lease: Option<Duration>,
    default: &Timing,
) -> (Duration, Duration) {
    let fits = |heartbeat: Duration, lease: Duration| heartbeat * LEASE_HEARTBEATS <= lease;
    match (heartbeat, lease) {
        (Some(heartbeat), None) if !fits(heartbeat, default.lease) => (
            heartbeat,
            (heartbeat * DEFAULT_LEASE_HEARTBEATS).min(Duration::from_millis(schema::MAX_LEASE_MS)),
        ),
        (None, Some(lease)) if !fits(default.heartbeat, lease) => {
            let whole =
                Duration::from_millis((lease / DEFAULT_LEASE_HEARTBEATS).as_millis() as u64);
            (
                whole.max(Duration::from_millis(schema::MIN_HEARTBEAT_MS)),
                lease,
            )
        }
        _ => (
            heartbeat.unwrap_or(default.heartbeat),
            lease.unwrap_or(default.lease),
        ),
    }
}
