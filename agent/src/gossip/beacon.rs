//! Sends messages as broadcast frames on the service network, so that a single frame delivers a
//! heartbeat to all hosts.
//!
//! The frames also provide a redundant path. Without them, if the gossip network failed while the
//! hosts still shared the client-facing segment, each host would consider the others down and take
//! over their clients. [`onemac_decisions::frames`] encodes and decodes the frames.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use onemac_core::time::Time;
use onemac_decisions::frames::ETHERTYPE;
use onemac_linux::sys::Watched;

use crate::kernel::frames::socket::PacketSocket;

/// Maximum size of a received frame in bytes, which is the Ethernet limit. The frames we send are
/// smaller.
const FRAME_MAX: usize = 1514;
/// Socket buffer size in bytes. It is large enough for all fragments of the largest report body,
/// even from many hosts at once.
const BUFFER: usize = 8 << 20;
/// Maximum number of frames read per batch, and the delay before the next batch if more are
/// pending. These keep a flood from using a whole CPU.
const BATCH_SIZE: usize = 256;
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// Sends and receives broadcast messages on one interface.
pub struct Beacon {
    socket: Arc<PacketSocket>,
    /// The socket's reactor registration while the event loop is waiting for a frame.
    waiting: Option<Watched<PacketSocket>>,
    /// Time of the next scheduled read. Until then, incoming frames do not wake the event loop.
    paused_until: Option<Time>,
    /// Whether the socket has failed.
    failed: bool,
}

impl Beacon {
    /// Opens a beacon on the interface with the given index.
    pub fn open(index: u32) -> io::Result<Self> {
        let socket = PacketSocket::open(index, ETHERTYPE)?;
        socket.set_buffers(BUFFER);
        Ok(Beacon {
            socket: Arc::new(socket),
            waiting: None,
            paused_until: None,
            failed: false,
        })
    }

    /// Returns whether this beacon is bound to the given interface and is still receiving its
    /// frames.
    pub fn is_bound_to(&self, index: u32) -> bool {
        self.socket.is_bound_to(index) && !self.failed
    }

    /// Sends a message as one frame per accepted secret. Succeeds if at least one frame was sent.
    pub fn send(&self, frames: &[Vec<u8>]) -> io::Result<()> {
        let mut result = Err(io::ErrorKind::InvalidInput.into());
        for frame in frames {
            let sent = self.socket.send(frame);
            result = result.or(sent);
        }
        result
    }

    /// Returns the time of the next read, given the caller's batching delay `pause`. Returns `None`
    /// if no read is scheduled and [`Self::wait`] signals new frames instead.
    pub fn next_read(&self, now: Time, pause: Duration) -> Option<Time> {
        Some(self.paused_until?.min(now + pause.max(BATCH_DELAY)))
    }

    /// Waits for a frame. Never completes while a read is already scheduled.
    pub async fn wait(&mut self) {
        if self.paused_until.is_some() || self.failed {
            // Deregister the socket so that frames arriving in the meantime do not wake the event
            // loop.
            self.waiting = None;
            return std::future::pending().await;
        }

        if let Err(error) = self.readable().await {
            self.mark_failed(&error);
        }
    }

    async fn readable(&mut self) -> io::Result<()> {
        if self.waiting.is_none() {
            // Frames that are already queued also trigger readiness.
            self.waiting = Some(Watched::new(Arc::clone(&self.socket))?);
        }

        if let Some(waiting) = &self.waiting {
            waiting.readable().await?.clear_ready();
        }
        Ok(())
    }

    /// Reads a batch of pending frames. If more are expected soon, they are read together after
    /// `pause`, because waking up for each frame costs more than reading it.
    pub fn read(&mut self, now: Time, pause: Duration) -> Vec<Vec<u8>> {
        let mut frames = Vec::new();
        if self.failed {
            return frames;
        }

        let was_paused = self.paused_until.take().is_some();
        match read_batch(&self.socket, &mut frames) {
            Ok(BatchEnd::Drained) if was_paused || pause.is_zero() => {}
            Ok(BatchEnd::Drained) => self.paused_until = Some(now + pause),
            Ok(BatchEnd::Full) => self.paused_until = Some(now + BATCH_DELAY),
            Err(error) => self.mark_failed(&error),
        }
        frames
    }

    /// Cancels the batching delay because no more frames are expected.
    pub fn cancel_delay(&mut self) {
        self.paused_until = None;
    }

    fn mark_failed(&mut self, error: &io::Error) {
        tracing::warn!("layer 2 heartbeats on the VIP interface have stopped: {error}");
        self.failed = true;
    }
}

/// Why a batch has ended.
enum BatchEnd {
    Drained,
    Full,
}

/// Reads pending frames up to the batch limit.
fn read_batch(socket: &PacketSocket, frames: &mut Vec<Vec<u8>>) -> io::Result<BatchEnd> {
    let mut frame = [0; FRAME_MAX];
    while frames.len() < BATCH_SIZE {
        let Some(len) = socket.try_receive(&mut frame)? else {
            return Ok(BatchEnd::Drained);
        };
        frames.push(frame[..len].to_vec());
    }
    Ok(BatchEnd::Full)
}
