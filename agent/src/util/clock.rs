//! Access to the monotonic and wall clocks. No other agent module reads them directly.

use std::io;
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{
    ClockId as TimerClock, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags,
};
use nix::time::{ClockId, clock_gettime};
use onemac_core::time::Time;
use onemac_linux::sys::{Watched, thread_cpu_clock};

/// A kernel timer on the protocol clock.
///
/// The runtime's own timers cause an extra wakeup for any deadline that is more than about 60 ms
/// away.
pub struct Alarm {
    timer: Watched<TimerFd>,
    armed_for: Option<Time>,
}

impl Alarm {
    /// Creates a disarmed timer.
    pub fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(TimerClock::CLOCK_BOOTTIME, flags)?;
        Ok(Alarm {
            timer: Watched::new(timer)?,
            armed_for: None,
        })
    }

    /// Waits until the given time.
    pub async fn wait(&mut self, until: Time) {
        while now() < until {
            if self.armed_for != Some(until) && self.arm(until).is_err() {
                // This is only a fallback. Arming should not fail, since the kernel has already
                // accepted this timer.
                tokio::time::sleep(until.since(now())).await;
                return;
            }

            let Ok(mut readiness) = self.timer.readable().await else {
                return;
            };
            readiness.clear_ready();
        }
    }

    /// Rearms the timer, which also clears any earlier expiry.
    fn arm(&mut self, until: Time) -> nix::Result<()> {
        let expiration = Expiration::OneShot(TimeSpec::from(Duration::from_nanos(until.0)));
        let timer = self.timer.file();
        timer.set(expiration, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        self.armed_for = Some(until);
        Ok(())
    }
}

/// The CPU time of one thread, which other threads can read.
#[derive(Clone, Copy, Debug)]
pub struct ThreadClock(Option<ClockId>);

impl ThreadClock {
    /// Returns the calling thread's clock.
    pub fn current() -> Self {
        ThreadClock(thread_cpu_clock())
    }

    /// Returns the CPU time that the thread has used so far, or zero once it has ended.
    pub fn cpu_time(self) -> Duration {
        Duration::from_nanos(self.0.map_or(0, nanoseconds))
    }
}

/// Reads the protocol's monotonic clock, `CLOCK_BOOTTIME`, which keeps running while the machine is
/// suspended.
pub fn now() -> Time {
    Time(nanoseconds(ClockId::CLOCK_BOOTTIME))
}

/// Returns the wall-clock time in nanoseconds since the Unix epoch.
pub fn unix_ns() -> u64 {
    nanoseconds(ClockId::CLOCK_REALTIME)
}

/// Returns the CPU time that the calling thread has used so far.
pub fn thread_cpu_time() -> Duration {
    Duration::from_nanos(nanoseconds(ClockId::CLOCK_THREAD_CPUTIME_ID))
}

fn nanoseconds(clock: ClockId) -> u64 {
    // Every supported kernel has these clocks, so a failure would indicate a broken libc.
    clock_gettime(clock).map_or(0, |t| {
        t.tv_sec() as u64 * 1_000_000_000 + t.tv_nsec() as u64
    })
}
