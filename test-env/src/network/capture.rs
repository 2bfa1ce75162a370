//! Packet capture on one network interface.

use std::io::{self, IoSliceMut};
use std::mem::size_of;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use nix::errno::Errno;
use nix::libc;
use nix::sys::socket::{self as sys, ControlMessageOwned, LinkAddr, MsgFlags, setsockopt, sockopt};
use nix::sys::time::TimeSpec;
pub use onemac_testkit::Injector;
use onemac_testkit::inject::packet_socket;
use parking_lot::Mutex;

use crate::network::netns::Netns;

/// Socket buffer size in bytes. It holds about ten thousand small frames between two reads.
const BUFFER: usize = 32 << 20;
/// A capture that is being stopped still records the frames in flight, until the link is silent for
/// this long.
const SILENCE: Duration = Duration::from_millis(20);
/// For how long it waits for that silence, which steady traffic never allows.
const MAX_WAIT_FOR_SILENCE: Duration = Duration::from_secs(1);

/// A captured frame.
#[derive(Clone, Debug)]
pub struct Frame {
    /// Time at which the frame passed the interface, according to the kernel.
    pub at: Instant,
    /// Whether this machine sent the frame.
    pub outgoing: bool,
    /// The contents of the frame, starting at the destination MAC address.
    pub data: Vec<u8>,
}

/// A running packet capture. It sees incoming frames before the interface's filters, and outgoing
/// frames after them.
#[derive(Debug)]
pub struct Capture {
    frames: Arc<Mutex<Vec<Frame>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<Result<()>>>,
}

impl Capture {
    /// Starts capturing every frame on an interface in a namespace. The capture is active by the
    /// time this returns.
    ///
    /// # Errors
    /// Returns an error if the interface does not exist or the caller is not root.
    pub fn start(netns: &Netns, device: &str) -> Result<Self> {
        let started = (Instant::now(), SystemTime::now());
        let socket = netns.within(|| packet_socket(device, libc::ETH_P_ALL))?;
        setsockopt(&socket, sockopt::RcvBufForce, &BUFFER)
            .context("could not enlarge the tap's buffer")?;
        setsockopt(&socket, sockopt::ReceiveTimestampns, &true)?;
        socket.set_read_timeout(Some(SILENCE))?;
        let frames = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let thread = {
            let (frames, stop) = (Arc::clone(&frames), Arc::clone(&stop));
            thread::spawn(move || record(&socket.into(), started, &frames, &stop))
        };
        Ok(Self {
            frames,
            stop,
            thread: Some(thread),
        })
    }

    /// Returns the number of frames captured so far that match `condition`.
    pub fn count(&self, mut condition: impl FnMut(&Frame) -> bool) -> usize {
        self.frames
            .lock()
            .iter()
            .filter(|frame| condition(frame))
            .count()
    }

    /// Discards the frames recorded so far.
    pub fn clear(&self) {
        self.frames.lock().clear();
    }

    /// Stops the capture and returns the frames. During steady traffic, it records for another
    /// second.
    ///
    /// # Errors
    /// Returns an error if frames were dropped because the buffer was full, since any count would
    /// then be unreliable.
    pub fn stop(mut self) -> Result<Vec<Frame>> {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            thread
                .join()
                .map_err(|_| anyhow::anyhow!("the tap's reader panicked"))??;
        }
        let frames = std::mem::take(&mut *self.frames.lock());
        Ok(frames)
    }
}

impl Drop for Capture {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

/// Reads frames until `stop` is set, and then those that are queued or in flight.
fn record(
    socket: &OwnedFd,
    started: (Instant, SystemTime),
    frames: &Mutex<Vec<Frame>>,
    stop: &AtomicBool,
) -> Result<()> {
    let mut buffer = vec![0; 1 << 16];
    let mut end = None;
    loop {
        if end.is_none() && stop.load(Ordering::Relaxed) {
            end = Some(Instant::now() + MAX_WAIT_FOR_SILENCE);
        }

        match receive(socket, &mut buffer, started) {
            Ok(frame) if end.is_some_and(|end| frame.at > end) => break,
            Ok(frame) => frames.lock().push(frame),
            Err(Errno::EAGAIN | Errno::EINTR) if end.is_some() => break,
            Err(Errno::EAGAIN | Errno::EINTR) => {}
            // The interface went down, for example in a power cut, and may come back up.
            Err(Errno::ENETDOWN) => {}
            Err(error) => return Err(error).context("the tap cannot read"),
        }
    }

    let lost = lost_frames(socket)?;
    ensure!(
        lost == 0,
        "the tap lost {lost} frames: its counts prove nothing"
    );
    Ok(())
}

/// Reads one frame. The kernel stamps it with the wall clock, which `started` relates to the
/// monotonic clock.
fn receive(
    socket: &OwnedFd,
    buffer: &mut [u8],
    started: (Instant, SystemTime),
) -> nix::Result<Frame> {
    let (mut data, mut control) = ([IoSliceMut::new(buffer)], nix::cmsg_space!(TimeSpec));
    let message = sys::recvmsg::<LinkAddr>(
        socket.as_raw_fd(),
        &mut data,
        Some(&mut control),
        MsgFlags::empty(),
    )?;
    let elapsed = message.cmsgs()?.find_map(|control| match control {
        ControlMessageOwned::ScmTimestampns(time) => Some(
            (UNIX_EPOCH + Duration::from(time))
                .duration_since(started.1)
                .unwrap_or_default(),
        ),
        _ => None,
    });
    let outgoing = message
        .address
        .is_some_and(|from| from.pkttype() == libc::PACKET_OUTGOING);
    let (length, at) = (
        message.bytes,
        elapsed.map_or_else(Instant::now, |elapsed| started.0 + elapsed),
    );
    Ok(Frame {
        at,
        outgoing,
        data: buffer[..length].to_vec(),
    })
}

/// Returns the number of frames that the kernel has dropped on this socket since it was opened. See
/// `PACKET_STATISTICS` in packet(7).
fn lost_frames(socket: &impl AsFd) -> Result<u32> {
    let mut statistics = libc::tpacket_stats {
        tp_packets: 0,
        tp_drops: 0,
    };
    let mut length = size_of::<libc::tpacket_stats>() as libc::socklen_t;
    // SAFETY: Both pointers refer to live local variables, and `length` is the size of the struct.
    let status = unsafe {
        libc::getsockopt(
            socket.as_fd().as_raw_fd(),
            libc::SOL_PACKET,
            libc::PACKET_STATISTICS,
            (&raw mut statistics).cast(),
            &raw mut length,
        )
    };
    if status != 0 {
        return Err(io::Error::last_os_error()).context("could not read the tap's statistics");
    }
    Ok(statistics.tp_drops)
}
