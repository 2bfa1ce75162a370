//! Converts between UTC and the local time, which the C library takes from `TZ` or /etc/localtime.

use std::mem::MaybeUninit;
use std::time::{Duration, SystemTime};

use nix::libc;

/// A time zone, as a function that gives the seconds by which it is ahead of UTC at an instant.
#[derive(Clone, Copy)]
pub struct TimeZone(pub fn(SystemTime) -> i64);

impl TimeZone {
    pub const UTC: Self = Self(|_| 0);
    pub const LOCAL: Self = Self(local_offset_s);

    /// Returns what the zone's clocks show at an instant.
    pub fn wall_time(self, instant: SystemTime) -> SystemTime {
        shift(instant, self.0(instant))
    }

    /// Returns the instant at which the zone's clocks show a time.
    pub fn instant(self, wall_time: SystemTime) -> SystemTime {
        // The first estimate is wrong shortly before or after a change to daylight saving time.
        let estimate = shift(wall_time, -self.0(wall_time));
        shift(wall_time, -self.0(estimate))
    }
}

fn shift(time: SystemTime, offset_s: i64) -> SystemTime {
    let offset = Duration::from_secs(offset_s.unsigned_abs());
    if offset_s < 0 {
        time - offset
    } else {
        time + offset
    }
}

fn local_offset_s(instant: SystemTime) -> i64 {
    let since_epoch = instant.duration_since(SystemTime::UNIX_EPOCH);
    let seconds = since_epoch.unwrap_or_default().as_secs() as libc::time_t;

    let mut buffer = MaybeUninit::uninit();
    // SAFETY: Both pointers are valid. The result is null, or points to the filled buffer.
    let fields = unsafe { libc::localtime_r(&seconds, buffer.as_mut_ptr()).as_ref() };
    fields.map_or(0, |fields| fields.tm_gmtoff)
}
