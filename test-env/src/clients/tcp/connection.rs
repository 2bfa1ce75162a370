//! A long-lived client connection that tracks the bytes it sends, their echoes, and how it
//! terminates.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::socket::{self, Info};

/// Maximum number of bytes awaiting an echo. At this limit, the connection stops sending. It must
/// be below 256, the number of distinct byte values.
const MAX_OUTSTANDING: usize = 250;
/// How long to wait for an echo before starting to track the segments that the kernel sends.
const WATCH_AFTER: Duration = Duration::from_millis(30);
/// Maximum number of segment timestamps to keep.
const MAX_SEGMENTS: usize = 64;

/// The reason why a connection terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloseReason {
    /// The client closed the connection, and the server closed its side in response.
    Closed,
    /// The peer reset the connection.
    Reset,
    /// The peer closed the connection unexpectedly.
    Eof,
    /// An echoed byte was out of sequence, so a byte was lost, duplicated or corrupted.
    Garbled,
    /// Any other error, with its errno(3) value.
    Error(i32),
}

/// Describes how and when a connection terminated.
#[derive(Clone, Debug)]
pub struct Termination {
    /// The reason for the termination.
    pub reason: CloseReason,
    /// Time at which the client noticed the termination.
    pub at: Instant,
    /// Times at which the client's kernel sent or retransmitted segments since the last echo. At
    /// most 64 of the most recent are kept. All but the last may have been recorded up to about
    /// 20 ms late.
    pub segments: Vec<Instant>,
    /// Number of bytes that were never echoed.
    pub unanswered: usize,
}

impl Termination {
    /// Returns the time from the first segment sent after `healed` until the connection terminated,
    /// or zero if it terminated before any such segment was sent.
    #[must_use]
    pub fn delay_after(&self, healed: Instant) -> Duration {
        let first = self.segments.iter().find(|sent| **sent >= healed);
        first.map_or(Duration::ZERO, |first| {
            self.at.saturating_duration_since(*first)
        })
    }
}

/// A snapshot of one connection's state.
#[derive(Clone, Debug)]
pub struct ConnectionStats {
    /// The client's address and port.
    pub client: SocketAddr,
    /// Number of the host that serves the connection.
    pub host: Option<u8>,
    /// Longest wait for an echo, including any wait that is still in progress.
    pub longest_gap: Duration,
    /// How long the oldest outstanding byte has been waiting for its echo.
    pub current_wait: Duration,
    /// Number of bytes sent.
    pub sent: u64,
    /// Number of bytes echoed.
    pub answered: u64,
    /// Number of segments that the client's kernel retransmitted.
    pub retransmitted: u32,
    /// How the connection terminated, or `None` if it is still open.
    pub ended: Option<Termination>,
}

impl fmt::Display for ConnectionStats {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} on ", self.client)?;
        match self.host {
            Some(host) => write!(out, "h{host}")?,
            None => out.write_str("no host")?,
        }
        let Self {
            sent,
            answered,
            longest_gap,
            ..
        } = self;
        match &self.ended {
            None => write!(out, " lives")?,
            Some(ended) => write!(
                out,
                " ended by {:?}, {} bytes unanswered",
                ended.reason, ended.unanswered
            )?,
        }
        write!(
            out,
            ", {answered} of {sent} answered, longest gap {longest_gap:?}"
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Connecting,
    /// Connected and waiting for the server's greeting.
    Greeting,
    Established,
    /// The client has shut down its sending side.
    Closing,
    Ended,
}

/// A client connection and its socket.
#[derive(Debug)]
pub(super) struct Connection {
    socket: Option<TcpStream>,
    stage: Stage,
    client: SocketAddr,
    host: Option<u8>,
    sent: u64,
    answered: u64,
    /// Send times of the bytes that are awaiting an echo, oldest first.
    waiting: VecDeque<Instant>,
    longest: Duration,
    /// Longest wait for an echo since the last call to [`Connection::take_longest_gap`].
    longest_lately: Duration,
    segments: VecDeque<Instant>,
    info: Info,
    ended: Option<Termination>,
}

impl Connection {
    /// Starts connecting in the calling thread's namespace.
    pub(super) fn connect(client: IpAddr, server: SocketAddr, now: Instant) -> io::Result<Self> {
        let socket = socket::start_connect(client, server)?;
        let client = socket.local_addr()?;
        Ok(Self {
            socket: Some(socket),
            stage: Stage::Connecting,
            client,
            host: None,
            sent: 0,
            answered: 0,
            // The first entry times the connection setup.
            waiting: VecDeque::from([now]),
            longest: Duration::ZERO,
            longest_lately: Duration::ZERO,
            segments: VecDeque::new(),
            info: Info::default(),
            ended: None,
        })
    }

    pub(super) fn socket(&self) -> Option<&TcpStream> {
        self.socket.as_ref()
    }

    pub(super) fn host(&self) -> Option<u8> {
        self.host
    }

    pub(super) fn is_connecting(&self) -> bool {
        self.stage == Stage::Connecting
    }

    pub(super) fn is_established(&self) -> bool {
        self.stage == Stage::Established
    }

    pub(super) fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// Returns whether the connection is still being established.
    pub(super) fn is_opening(&self) -> bool {
        matches!(self.stage, Stage::Connecting | Stage::Greeting)
    }

    /// Handles a socket that has become writable.
    pub(super) fn connected(&mut self, now: Instant) {
        let Some(socket) = &self.socket else { return };
        match socket.take_error() {
            Ok(None) => self.stage = Stage::Greeting,
            Ok(Some(error)) | Err(error) => self.fail(&error, now),
        }
    }

    /// Sends the next byte.
    pub(super) fn send(&mut self, now: Instant) {
        let Some(socket) = self
            .socket
            .as_mut()
            .filter(|_| self.stage == Stage::Established)
        else {
            return;
        };
        if self.waiting.len() >= MAX_OUTSTANDING {
            return;
        }
        match socket.write(&[number(self.sent)]) {
            Ok(_) => {
                self.sent += 1;
                self.waiting.push_back(now);
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => self.fail(&error, now),
        }
    }

    /// Reads the bytes that have arrived.
    pub(super) fn receive(&mut self, now: Instant) {
        let Some(socket) = &mut self.socket else {
            return;
        };
        let mut buffer = [0; 512];
        match socket.read(&mut buffer) {
            Ok(0) => {
                let asked = self.stage == Stage::Closing && self.waiting.is_empty();
                self.end(
                    if asked {
                        CloseReason::Closed
                    } else {
                        CloseReason::Eof
                    },
                    now,
                );
            }
            Ok(count) => self.take(&buffer[..count], now),
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => self.fail(&error, now),
        }
    }

    fn take(&mut self, bytes: &[u8], now: Instant) {
        let mut bytes = bytes.iter();
        if self.stage == Stage::Greeting {
            self.host = bytes.next().copied();
            self.note_answer(now);
            self.longest = Duration::ZERO;
            self.longest_lately = Duration::ZERO;
            self.stage = Stage::Established;
        }
        for byte in bytes {
            if self.waiting.is_empty() || *byte != number(self.answered) {
                return self.end(CloseReason::Garbled, now);
            }
            self.answered += 1;
            self.note_answer(now);
        }
    }

    fn note_answer(&mut self, now: Instant) {
        if let Some(sent) = self.waiting.pop_front() {
            self.lengthen(now.saturating_duration_since(sent));
        }
        self.segments.clear();
    }

    fn lengthen(&mut self, gap: Duration) {
        self.longest = self.longest.max(gap);
        self.longest_lately = self.longest_lately.max(gap);
    }

    fn waits(&self, now: Instant) -> Duration {
        self.waiting
            .front()
            .map_or(Duration::ZERO, |sent| now.saturating_duration_since(*sent))
    }

    /// Records whether the kernel has sent more segments, once a byte has been waiting for a while.
    pub(super) fn watch(&mut self, now: Instant) {
        if self.stage == Stage::Ended || self.waits(now) < WATCH_AFTER {
            return;
        }
        let Some(info) = self
            .socket
            .as_ref()
            .and_then(|socket| socket::info(socket).ok())
        else {
            return;
        };
        if info.segments_out != self.info.segments_out {
            self.note_segment(now);
        }
        self.info = info;
    }

    fn note_segment(&mut self, at: Instant) {
        if self.segments.len() == MAX_SEGMENTS {
            self.segments.pop_front();
        }
        self.segments.push_back(at);
    }

    /// Shuts down the client's sending side. The server then echoes the remaining bytes and closes
    /// its own side.
    pub(super) fn close(&mut self, now: Instant) {
        let Some(socket) = &self.socket else { return };
        if self.stage == Stage::Established {
            match socket.shutdown(Shutdown::Write) {
                Ok(()) => self.stage = Stage::Closing,
                Err(error) => self.fail(&error, now),
            }
        }
    }

    fn fail(&mut self, error: &io::Error, now: Instant) {
        let how = match error.kind() {
            ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => CloseReason::Reset,
            _ => CloseReason::Error(error.raw_os_error().unwrap_or(0)),
        };
        self.end(how, now);
    }

    fn end(&mut self, reason: CloseReason, now: Instant) {
        self.lengthen(self.waits(now));
        if let Some(info) = self
            .socket
            .take()
            .and_then(|socket| socket::info(&socket).ok())
        {
            let ago = Duration::from_millis(info.last_data_sent_ms.into());
            if let Some(last) = now.checked_sub(ago)
                && self.segments.back().is_none_or(|seen| *seen < last)
            {
                self.note_segment(last);
            }
            self.info = info;
        }
        self.stage = Stage::Ended;
        let segments = std::mem::take(&mut self.segments).into();
        self.ended = Some(Termination {
            reason,
            at: now,
            segments,
            unanswered: self.waiting.len(),
        });
        self.waiting.clear();
    }

    /// Returns the longest wait for an echo since the last call, including any wait that is still
    /// in progress.
    pub(super) fn take_longest_gap(&mut self, now: Instant) -> Duration {
        std::mem::take(&mut self.longest_lately).max(self.waits(now))
    }

    pub(super) fn stats(&self, now: Instant) -> ConnectionStats {
        let latest = self
            .socket
            .as_ref()
            .and_then(|socket| socket::info(socket).ok());
        let current_wait = self.waits(now);
        ConnectionStats {
            client: self.client,
            host: self.host,
            longest_gap: self.longest.max(current_wait),
            current_wait,
            sent: self.sent,
            answered: self.answered,
            retransmitted: latest.unwrap_or(self.info).retransmitted,
            ended: self.ended.clone(),
        }
    }
}

/// Returns the value of the `n`th byte sent on a connection.
fn number(n: u64) -> u8 {
    // Truncating to the low byte is intentional.
    n as u8
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_delay_starts_at_first_segment_after_failover() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let ended = Termination {
            reason: CloseReason::Reset,
            at: at(1405),
            segments: vec![at(200), at(600), at(1400)],
            unanswered: 3,
        };
        assert_eq!(ended.delay_after(at(500)), Duration::from_millis(805));
        assert_eq!(ended.delay_after(at(1000)), Duration::from_millis(5));
        assert_eq!(ended.delay_after(at(1500)), Duration::ZERO);
    }
}
