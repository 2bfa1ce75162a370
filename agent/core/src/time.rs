//! Timestamps and protocol timing. The core never reads a clock, so the caller passes in the
//! current time.

use core::ops::{Add, Sub};
use core::time::Duration;

use serde::{Deserialize, Serialize};

/// An instant on one host's monotonic clock, in nanoseconds since an origin chosen by the caller.
///
/// The daemon uses `CLOCK_BOOTTIME`, which keeps running during suspend, so that a host notices
/// that it was suspended. Instants from different hosts are not comparable and are never sent over
/// the network.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct Time(pub u64);

impl Time {
    /// Returns the instant `ms` milliseconds after the origin.
    pub const fn from_millis(ms: u64) -> Self {
        Time(ms * 1_000_000)
    }

    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: Time) -> Duration {
        Duration::from_nanos(self.0.saturating_sub(earlier.0))
    }
}

impl Add<Duration> for Time {
    type Output = Time;
    fn add(self, duration: Duration) -> Time {
        Time(self.0.saturating_add(saturating_nanos(duration)))
    }
}

impl Sub<Duration> for Time {
    type Output = Time;
    fn sub(self, duration: Duration) -> Time {
        Time(self.0.saturating_sub(saturating_nanos(duration)))
    }
}

fn saturating_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Protocol timing parameters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timing {
    /// Interval between a host's heartbeats.
    pub heartbeat: Duration,
    /// How long a kernel keeps accepting flows after its agent's last acknowledged heartbeat.
    pub lease: Duration,
}

impl Timing {
    /// Returns how long a peer waits beyond the lease before it declares a silent host down.
    ///
    /// The fixed 20 ms covers the granularity of the kernel's timers and the clock reads around
    /// them. A set element can outlive its timeout by one jiffy, which is 10 ms at HZ=100. One
    /// sixteenth of the lease covers clocks whose rates differ by up to 6 %, two orders of
    /// magnitude more than NTP's maximum slew of 500 ppm.
    pub fn margin(&self) -> Duration {
        Duration::from_millis(20) + self.drift()
    }

    fn drift(&self) -> Duration {
        self.lease / 16
    }

    /// Returns how long a host must be silent before it is declared down, which is the lease plus
    /// the margin.
    pub fn expiry(&self) -> Duration {
        self.lease + self.margin()
    }

    /// Returns how long the expiry of a peer with a faster clock lasts on this host's clock.
    pub(crate) fn shortest_expiry(&self) -> Duration {
        self.expiry() - self.drift()
    }

    /// Returns how long a peer must be silent before it is presumed down or unreachable and stops
    /// limiting our lease. A host that receives nothing at all for this long is isolated.
    ///
    /// This is long enough to tolerate two consecutive lost messages with a lease of five
    /// heartbeats, and short enough that our lease, or those of our peers, can still be renewed.
    pub fn silence_timeout(&self) -> Duration {
        self.lease / 2
    }

    /// Returns how long a peer's acknowledgements must be missing before other hosts answer its DNS
    /// queries too. One lost heartbeat in either direction is not enough.
    pub fn doubt_timeout(&self) -> Duration {
        self.heartbeat * 5 / 2
    }

    /// Returns how long a host may receive nothing from outside the cluster, while a peer is
    /// silent, before it stops serving. That peer may be running and waiting for its slices or, if
    /// it is joining, for its vote.
    ///
    /// The timeout is long because the network may simply be idle, in which case the first client
    /// has to wait while this host rejoins.
    pub fn isolation_timeout(&self) -> Duration {
        (self.expiry() * 12).max(Duration::from_secs(10))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn margin_and_expiry_for_default_and_fast_timing() {
        let ms = Duration::from_millis;
        let t = Timing {
            heartbeat: ms(100),
            lease: ms(800),
        };
        assert_eq!((t.margin(), t.expiry()), (ms(70), ms(870)));
        let fast = Timing {
            heartbeat: ms(50),
            lease: ms(250),
        };
        assert_eq!(fast.expiry(), Duration::from_micros(285_625));
    }

    #[test]
    fn instants_saturate_instead_of_wrapping() {
        assert_eq!(Time(5).since(Time(9)), Duration::ZERO);
        assert_eq!(Time(5) - Duration::from_secs(1), Time(0));
        assert_eq!(Time(u64::MAX) + Duration::from_secs(1), Time(u64::MAX));
    }
}
