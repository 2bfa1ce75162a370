//! Sends readiness, watchdog and status notifications to systemd without ever blocking the agent.
//!
//! The message types come from the `sd_notify` crate. Its send functions are not used because they
//! block while systemd is busy.

use std::env;
use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use onemac_core::time::Time;
use sd_notify::NotifyState;

/// Minimum interval between updates of the line in `systemctl status`.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before retrying a message that could not be sent because the socket was full.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Longest `stop_timeout` that the unit's `TimeoutStopSec` covers without the agent requesting an
/// extension.
const MAX_WAIT_WITHOUT_EXTENSION: Duration = Duration::from_mins(10);
/// Timeout extension requested from systemd for longer waits. The request is repeated every third
/// of this period.
const TIMEOUT_EXTENSION: Duration = Duration::from_mins(1);
/// Time after which the agent stops requesting extensions. A reboot is forced after 30 minutes
/// (`JobTimeoutSec` of reboot.target), and other services also need time to stop before then.
const LEAVE_MAX: Duration = Duration::from_mins(25);

/// The systemd notification socket and the pending notifications.
#[derive(Default)]
pub struct Systemd {
    /// Socket and destination address, or `None` if the agent was not started by systemd.
    to: Option<(UnixDatagram, SocketAddr)>,
    /// Interval between watchdog pings, which is a third of the watchdog timeout.
    watchdog_interval: Option<Duration>,
    /// Time of the next watchdog ping.
    watchdog_due: Time,
    /// When to next check for pending notifications.
    due: Time,
    is_ready_due: bool,
    is_stopping_due: bool,
    /// Time at which the agent was told to stop.
    stop_requested_at: Option<Time>,
    /// When to next request a timeout extension, or `None` if the unit's own timeout is sufficient.
    extension_due: Option<Time>,
    last_status: String,
}

impl Systemd {
    /// Opens the socket. The first notification will report that the agent is ready.
    pub fn open(now: Time) -> Self {
        let to = env::var_os("NOTIFY_SOCKET").and_then(|name| match open_notify_socket(&name) {
            Ok(to) => Some(to),
            Err(error) => {
                tracing::warn!("cannot notify systemd at {}: {error}", name.display());
                None
            }
        });
        let watchdog_interval = sd_notify::watchdog_enabled().map(|limit| limit / 3);

        Systemd {
            to,
            watchdog_interval,
            watchdog_due: now,
            due: now,
            is_ready_due: true,
            ..Systemd::default()
        }
    }

    /// Returns whether systemd has started the agent.
    pub fn is_present(&self) -> bool {
        self.to.is_some()
    }

    /// Returns when [`notify`](Self::notify) should next be called, or `None` if it never needs to
    /// be.
    pub fn due(&self) -> Option<Time> {
        self.to.as_ref().map(|_| self.due)
    }

    /// Records that the agent was told to stop and may wait up to `stop_timeout` for its
    /// connections to close.
    pub fn stopping(&mut self, now: Time, stop_timeout: Duration) {
        self.is_stopping_due = true;
        self.stop_requested_at = Some(now);
        self.due = now;
        self.extension_due = (stop_timeout > MAX_WAIT_WITHOUT_EXTENSION).then_some(now);
    }

    /// Returns whether systemd is about to kill the agent because it is still draining connections
    /// long after being told to stop.
    pub fn is_stop_timeout_imminent(&self, now: Time) -> bool {
        self.to.is_some()
            && self
                .stop_requested_at
                .is_some_and(|since| now.since(since) >= LEAVE_MAX)
    }

    /// Sends the notifications that are due, unless the socket is full. `line` is the status line.
    /// While `is_leaving`, a long wait also extends systemd's stop timeout. Schedules the next
    /// call, which retries whatever could not be sent.
    pub fn notify(&mut self, now: Time, line: String, is_leaving: bool) {
        let Some((socket, systemd)) = &self.to else {
            return;
        };

        let is_watchdog_due = self.watchdog_interval.is_some() && now >= self.watchdog_due;
        let has_new_status = line != self.last_status;
        let is_extension_due = is_leaving
            && !self.is_stop_timeout_imminent(now)
            && self.extension_due.is_some_and(|due| now >= due);

        let notifications = [
            self.is_ready_due.then_some(NotifyState::Ready),
            self.is_stopping_due.then_some(NotifyState::Stopping),
            is_extension_due.then_some(NotifyState::ExtendTimeoutUsec(
                TIMEOUT_EXTENSION.as_micros() as u32,
            )),
            is_watchdog_due.then_some(NotifyState::Watchdog),
            has_new_status.then_some(NotifyState::Status(&line)),
        ];
        let message: String = notifications
            .into_iter()
            .flatten()
            .map(|word| format!("{word}\n"))
            .collect();

        if !message.is_empty()
            && let Err(error) = socket.send_to_addr(message.as_bytes(), systemd)
        {
            tracing::debug!("cannot notify systemd: {error}");
            self.due = now + RETRY_INTERVAL;
            return;
        }

        self.is_ready_due = false;
        self.is_stopping_due = false;
        if is_extension_due {
            self.extension_due = Some(now + TIMEOUT_EXTENSION / 3);
        }
        self.last_status = line;
        if is_watchdog_due && let Some(interval) = self.watchdog_interval {
            self.watchdog_due = now + interval;
        }

        let next = now + STATUS_INTERVAL;
        self.due = if self.watchdog_interval.is_some() {
            next.min(self.watchdog_due)
        } else {
            next
        };
    }
}

fn open_notify_socket(name: &OsString) -> io::Result<(UnixDatagram, SocketAddr)> {
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(name)?,
    };

    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    Ok((socket, address))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the notification text that systemd receives at the given time.
    fn received(systemd: &mut Systemd, at: &UnixDatagram, seconds: u64, leaves: bool) -> String {
        systemd.notify(Time::from_millis(seconds * 1000), String::new(), leaves);
        let mut text = [0; 100];
        let length = at.recv(&mut text).unwrap_or(0);
        String::from_utf8_lossy(&text[..length]).into()
    }

    #[test]
    fn extends_stop_timeout_while_draining() {
        let address = SocketAddr::from_abstract_name("onemac-test-leave").unwrap();
        let at = UnixDatagram::bind_addr(&address).unwrap();
        at.set_nonblocking(true).unwrap();
        let mut systemd = Systemd {
            to: open_notify_socket(&"@onemac-test-leave".into()).ok(),
            ..Systemd::default()
        };
        assert_eq!(received(&mut systemd, &at, 1, false), "");
        systemd.stopping(Time::from_millis(2000), Duration::from_hours(1));
        let more = "EXTEND_TIMEOUT_USEC=60000000\n";
        assert_eq!(
            received(&mut systemd, &at, 2, true),
            format!("STOPPING=1\n{more}")
        );
        for (seconds, leaves, expected) in [
            (3, true, ""),
            (22, true, more),
            (50, false, ""),
            (1600, true, ""),
        ] {
            assert_eq!(
                received(&mut systemd, &at, seconds, leaves),
                expected,
                "after {seconds} s"
            );
            assert_eq!(
                systemd.is_stop_timeout_imminent(Time::from_millis(seconds * 1000)),
                seconds == 1600
            );
        }
    }
}
