//! The two clocks of a host. No other module of the agent reads them.

use std::io;
use std::os::fd::{AsFd, AsRawFd, RawFd};
use std::time::Duration;

use nix::sys::time::TimeSpec;
use nix::sys::timerfd::{ClockId as TimerClock, Expiration, TimerFd, TimerFlags, TimerSetTimeFlags};
use nix::time::{ClockId, clock_gettime};
use onemac_core::time::Time;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// File descriptor of a timer, to wait for.
struct Timer(TimerFd);

impl AsRawFd for Timer {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_fd().as_raw_fd()
    }
}

/// Timer of the kernel, on the protocol's clock.
///
/// The runtime's own timers wake the loop once more on the way to any time further off than some 60 ms.
pub struct Alarm {
    timer: AsyncFd<Timer>,
    set: Option<Time>,
}

impl Alarm {
    /// Creates a timer that is not set.
    pub fn new() -> io::Result<Self> {
        let flags = TimerFlags::TFD_NONBLOCK | TimerFlags::TFD_CLOEXEC;
        let timer = TimerFd::new(TimerClock::CLOCK_BOOTTIME, flags)?;
        // SAFETY: the descriptor is that of the timer, which `Timer` owns and never changes, so it is the same one and
        // stays open for as long as it is registered.
        let timer = unsafe { AsyncFd::register_with_interest(Timer(timer), Interest::READABLE) };
        Ok(Alarm { timer: timer.map_err(io::Error::from)?, set: None })
    }

    /// Waits until this time.
    pub async fn wait(&mut self, until: Time) {
        while now() < until {
            if self.set != Some(until) && self.set(until).is_err() {
                // The kernel has accepted this timer before, so this is only a fallback.
                return tokio::time::sleep(until.since(now())).await;
            }
            let Ok(mut rung) = self.timer.readable().await else { return };
            rung.clear_ready();
        }
    }

    /// Sets the timer anew, which also clears an earlier expiry.
    fn set(&mut self, until: Time) -> nix::Result<()> {
        let at = Expiration::OneShot(TimeSpec::from(Duration::from_nanos(until.0)));
        self.timer.get_ref().0.set(at, TimerSetTimeFlags::TFD_TIMER_ABSTIME)?;
        self.set = Some(until);
        Ok(())
    }
}

/// Reads the monotonic clock of the protocol: `CLOCK_BOOTTIME`, which goes on while the machine is suspended.
pub fn now() -> Time {
    Time(nanoseconds(ClockId::CLOCK_BOOTTIME))
}

/// Wall clock, in nanoseconds since 1970.
pub fn unix_ns() -> u64 {
    nanoseconds(ClockId::CLOCK_REALTIME)
}

/// Processor time of the calling thread so far.
pub fn worked() -> Duration {
    Duration::from_nanos(nanoseconds(ClockId::CLOCK_THREAD_CPUTIME_ID))
}

fn nanoseconds(clock: ClockId) -> u64 {
    // These clocks exist on every kernel that has the rules; a failure would be a broken libc.
    clock_gettime(clock).map_or(0, |t| t.tv_sec() as u64 * 1_000_000_000 + t.tv_nsec() as u64)
}
