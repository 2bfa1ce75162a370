//! Messages as broadcast frames on the service wire, so that one frame brings a heartbeat to all hosts.
//!
//! The frames are also a second path: if the gossip network is cut while the hosts still share the wire that their clients are
//! on, each would think the others gone, and take their clients.
//! [`onemac_decisions::frames`] makes and reads them.

use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_decisions::frames::ETHERTYPE;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::kernel::packet::PacketSocket;

/// Size of the largest frame received, in bytes: Ethernet's limit. Sent frames are smaller.
const FRAME_MAX: usize = 1514;
/// Size of the socket's buffers, in bytes: room for the pieces of the largest body, and for those of many hosts at once.
const BUFFER: usize = 8 << 20;
/// Limit of frames read in one turn, and pause before the next if more are waiting: a flood must not take all of a processor.
const TURN: usize = 256;
const REST: Duration = Duration::from_millis(1);

/// Path for messages on one device.
pub struct Beacon {
    socket: Arc<PacketSocket>,
    /// Registration of the socket while the loop waits for the next frame.
    waiting: Option<AsyncFd<Readable>>,
    /// Time at which the next frames are read; until then none wakes the loop.
    rest: Option<Time>,
    /// Whether the socket has failed.
    ended: bool,
}

impl Beacon {
    /// Opens the path on a device.
    pub fn open(index: u32) -> io::Result<Self> {
        let socket = PacketSocket::open(index, ETHERTYPE)?;
        socket.set_buffers(BUFFER);
        Ok(Beacon { socket: Arc::new(socket), waiting: None, rest: None, ended: false })
    }

    /// Whether this path is on that device, and receives all its frames.
    pub fn is_on(&self, index: u32) -> bool {
        self.socket.is_on(index) && !self.ended
    }

    /// Sends the frames of a message, one under each accepted secret. Succeeds if one of them has left.
    pub fn send(&self, frames: &[Vec<u8>]) -> io::Result<()> {
        let sent = frames.iter().map(|frame| self.socket.send(frame)).reduce(io::Result::or);
        sent.unwrap_or_else(|| Err(io::ErrorKind::InvalidInput.into()))
    }

    /// Returns the time for the next reading, if the caller pauses for `pause`; none if [`Self::wait`] reports frames.
    pub fn due(&self, now: Time, pause: Duration) -> Option<Time> {
        Some(self.rest?.min(now + pause.max(REST)))
    }

    /// Waits for a frame, unless the next reading has a fixed time.
    pub async fn wait(&mut self) {
        if self.rest.is_some() || self.ended {
            // Frames that come meanwhile do not wake the loop.
            self.waiting = None;
            return std::future::pending().await;
        }
        if let Err(error) = self.frame().await {
            self.end(&error);
        }
    }

    async fn frame(&mut self) -> io::Result<()> {
        if self.waiting.is_none() {
            let readable = Readable(Arc::clone(&self.socket));
            // SAFETY: the descriptor is that of the socket, which `Readable` keeps and never changes, so it is the same one
            // and stays open for as long as it is registered.
            let waiting = unsafe { AsyncFd::register_with_interest(readable, Interest::READABLE) };
            // Frames that are there already count as new.
            self.waiting = Some(waiting.map_err(io::Error::from)?);
        }
        if let Some(waiting) = &self.waiting {
            waiting.readable().await?.clear_ready();
        }
        Ok(())
    }

    /// Reads the waiting frames, up to a limit. Where others are to follow soon, they are read together after a `pause`: waking up
    /// for each costs more than reading it.
    pub fn read(&mut self, now: Time, pause: Duration) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        if self.ended {
            return frames;
        }
        let has_rested = self.rest.take().is_some();
        match turn(&self.socket, &mut frames) {
            Ok(true) if has_rested || pause.is_zero() => {}
            Ok(true) => self.rest = Some(now + pause),
            Ok(false) => self.rest = Some(now + REST),
            Err(error) => self.end(&error),
        }
        frames
    }

    /// Ends the pause, as no more frames are expected.
    pub fn end_pause(&mut self) {
        self.rest = None;
    }

    fn end(&mut self, error: &io::Error) {
        tracing::warn!("layer 2 heartbeats on the VIP interface have stopped: {error}");
        self.ended = true;
    }
}

/// Socket as an object to wait for.
struct Readable(Arc<PacketSocket>);

impl AsRawFd for Readable {
    fn as_raw_fd(&self) -> RawFd {
        self.0.as_raw_fd()
    }
}

/// Reads the waiting frames, up to a limit; returns whether that was all.
fn turn(socket: &PacketSocket, frames: &mut Vec<Vec<u8>>) -> io::Result<bool> {
    let mut frame = [0; FRAME_MAX];
    while frames.len() < TURN {
        let Some(len) = socket.receive_now(&mut frame)? else { return Ok(true) };
        frames.push(frame[..len].to_vec());
    }
    Ok(false)
}
