//! Notifications to systemd: ready, the watchdog's beat, the status line. The agent never waits for systemd.
//!
//! The messages are those of the crate `sd_notify`; its own sending would wait for a busy systemd.

use std::env;
use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use onemac_core::time::Time;
use sd_notify::NotifyState;

/// Least time between two changes of the line in `systemctl status`.
const LINE: Duration = Duration::from_secs(1);
/// Time after which a message that found no room is sent again.
const AGAIN: Duration = Duration::from_millis(200);

/// Longest `drain_timeout` for which the unit's own `TimeoutStopSec` is enough, so that the agent does not ask for more time.
const USUAL: Duration = Duration::from_secs(600);
/// Extension requested from systemd for a longer one, three times as often.
const MORE: Duration = Duration::from_secs(60);
/// Time after which the agent stops asking: a reboot is forced after 30 minutes (`JobTimeoutSec` of reboot.target), and other
/// servers have to end by then too.
const LEAVE_MAX: Duration = Duration::from_secs(25 * 60);

/// Socket of systemd, and messages that are still due.
#[derive(Default)]
pub struct Systemd {
    /// Socket and address; none where systemd has not started the agent.
    to: Option<(UnixDatagram, SocketAddr)>,
    /// Interval of beats: a third of the time after which the watchdog would end the agent.
    beat: Option<Duration>,
    /// Time of the next beat.
    beat_due: Time,
    /// Time of the next check whether a message is due.
    due: Time,
    ready: bool,
    stopping: bool,
    /// Time at which the agent was told to end.
    told_to_end: Option<Time>,
    /// Time of the next request for more time; none where the unit's own is enough.
    more_due: Option<Time>,
    told: String,
}

impl Systemd {
    /// Opens the socket; the first message will be that the agent is ready.
    pub fn open(now: Time) -> Self {
        let to = env::var_os("NOTIFY_SOCKET").and_then(|name| match way(&name) {
            Ok(to) => Some(to),
            Err(error) => {
                tracing::warn!("cannot notify systemd at {}: {error}", name.display());
                None
            }
        });
        let beat = sd_notify::watchdog_enabled().map(|limit| limit / 3);
        Systemd { to, beat, beat_due: now, due: now, ready: true, ..Systemd::default() }
    }

    /// Returns the time at which [`speak`](Self::speak) is due; `None`: never.
    pub fn due(&self) -> Option<Time> {
        self.to.as_ref().map(|_| self.due)
    }

    /// Notes that the agent was told to end, and may wait this long for its connections.
    pub fn stopping(&mut self, now: Time, drain_timeout: Duration) {
        (self.stopping, self.told_to_end, self.due) = (true, Some(now), now);
        self.more_due = (drain_timeout > USUAL).then_some(now);
    }

    /// Whether systemd will soon kill the agent, which it has told to end and which still waits for connections.
    pub fn loses_patience(&self, now: Time) -> bool {
        self.to.is_some() && self.told_to_end.is_some_and(|since| now.since(since) >= LEAVE_MAX)
    }

    /// Sends the messages that are due, if systemd has room for them. `line` is the status line.
    pub fn speak(&mut self, now: Time, line: String, leaves: bool) {
        let Some((socket, systemd)) = &self.to else { return };
        let beats = self.beat.is_some() && now >= self.beat_due;
        let changed = line != self.told;
        let asks = leaves && !self.loses_patience(now) && self.more_due.is_some_and(|due| now >= due);
        let words = [
            self.ready.then_some(NotifyState::Ready),
            self.stopping.then_some(NotifyState::Stopping),
            asks.then_some(NotifyState::ExtendTimeoutUsec(MORE.as_micros() as u32)),
            beats.then_some(NotifyState::Watchdog),
            changed.then_some(NotifyState::Status(&line)),
        ];
        let message: String = words.into_iter().flatten().map(|word| format!("{word}\n")).collect();
        if !message.is_empty()
            && let Err(error) = socket.send_to_addr(message.as_bytes(), systemd)
        {
            tracing::debug!("cannot notify systemd: {error}");
            self.due = now + AGAIN;
            return;
        }
        (self.ready, self.stopping) = (false, false);
        if asks {
            self.more_due = Some(now + MORE / 3);
        }
        self.told = line;
        if let Some(beat) = self.beat.filter(|_| beats) {
            self.beat_due = now + beat;
        }
        let next = now + LINE;
        self.due = if self.beat.is_some() { next.min(self.beat_due) } else { next };
    }
}

fn way(name: &OsString) -> io::Result<(UnixDatagram, SocketAddr)> {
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

    /// Returns the text that systemd receives after this time.
    fn heard(systemd: &mut Systemd, at: &UnixDatagram, seconds: u64, leaves: bool) -> String {
        systemd.speak(Time::from_millis(seconds * 1000), String::new(), leaves);
        let mut text = [0; 100];
        let length = at.recv(&mut text).unwrap_or(0);
        String::from_utf8_lossy(&text[..length]).into()
    }

    #[test]
    fn who_leaves_asks_for_time() {
        let address = SocketAddr::from_abstract_name("onemac-test-leave").unwrap();
        let at = UnixDatagram::bind_addr(&address).unwrap();
        at.set_nonblocking(true).unwrap();
        let mut systemd = Systemd { to: way(&"@onemac-test-leave".into()).ok(), ..Systemd::default() };
        assert_eq!(heard(&mut systemd, &at, 1, false), "");
        systemd.stopping(Time::from_millis(2000), Duration::from_secs(3600));
        let more = "EXTEND_TIMEOUT_USEC=60000000\n";
        assert_eq!(heard(&mut systemd, &at, 2, true), format!("STOPPING=1\n{more}"));
        for (seconds, leaves, said) in [(3, true, ""), (22, true, more), (50, false, ""), (1600, true, "")] {
            assert_eq!(heard(&mut systemd, &at, seconds, leaves), said, "after {seconds} s");
            assert_eq!(systemd.loses_patience(Time::from_millis(seconds * 1000)), seconds == 1600);
        }
    }
}
