//! Monitors whether frames from other machines arrive on the service interface. A host that
//! receives none must not serve.
//!
//! Normally, reports from other hosts on that segment are sufficient evidence. Only when none has
//! arrived for a while does a thread open a packet socket and wait for any frame, because the
//! socket adds overhead to every frame. Interface counters are not suitable. rtnetlink reads them
//! under a lock that can be held for a long time, and they include the host's own frames, which a
//! switch sends back to the idle NIC of a bond.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use onemac_core::time::Time;
use onemac_linux::bpf::Size::{Half, Word};
use onemac_linux::bpf::{
    Instruction, capture, jump_if_any_bit, jump_if_equal, load, load_metadata, reject,
};
use tokio::sync::{mpsc, watch};

use crate::kernel::PathState;
use crate::kernel::frames::socket::PacketSocket;
use crate::observe::conditions::KernelFault;
use crate::observe::conditions::codes::host::LINK_MONITOR_FAILED;
use crate::observe::warnings::Warnings;
use crate::util::clock;
use crate::util::error::Result;

pub struct FrameWatch {
    heartbeat: Duration,
    /// Time of the last frame from another machine. Shared with the listener thread.
    last: Arc<AtomicU64>,
    /// Earliest time at which the next frame is reported.
    due: Time,
    listener: Thread,
}

/// Returns how long the link must be silent before the thread starts listening. Reports arrive once
/// per heartbeat and may be slightly late.
fn silence_threshold(heartbeat: Duration) -> Duration {
    heartbeat * 3 / 2
}

impl FrameWatch {
    /// Returns the time of the last frame from another machine, if any.
    pub fn last_frame_time(&self) -> Option<Time> {
        let time = Time(self.last.load(Ordering::Relaxed));
        (time > Time::default()).then_some(time)
    }

    /// Wakes the listener thread if no frame has arrived for a while. Call this once per heartbeat.
    pub fn wake_if_silent(&self, now: Time) {
        if now.since(Time(self.last.load(Ordering::Relaxed))) >= silence_threshold(self.heartbeat) {
            self.listener.unpark();
        }
    }

    /// Records a frame from another host. Returns whether it should be reported, which is true for
    /// one frame per heartbeat.
    pub fn record_frame(&mut self, now: Time) -> bool {
        self.last.store(now.0, Ordering::Relaxed);
        if now < self.due {
            return false;
        }

        // Advance on a fixed schedule so that a slightly early frame still counts.
        let next = self.due + self.heartbeat;
        self.due = if now < next {
            next
        } else {
            now + self.heartbeat
        };
        true
    }
}

/// Where a received frame came from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sender {
    /// Another machine on the network.
    Machine,
    /// The switch port itself, which sends such frames even while it is blocked.
    SwitchPort,
}

impl Sender {
    /// Classifies a frame by its Ethernet header.
    fn of(header: [u8; 14]) -> Self {
        match header {
            // The link-local group of STP, LACP and LLDP (IEEE 802.1Q); Cisco's for CDP and PVST+;
            // a loopback keepalive.
            [0x01, 0x80, 0xc2, 0, 0, 0x00..=0x0f, ..]
            | [0x01, 0, 0x0c, 0xcc, 0xcc, 0xcc | 0xcd, ..]
            | [.., 0x90, 0] => Sender::SwitchPort,
            _ => Sender::Machine,
        }
    }
}

/// Starts the thread that listens on the service interface given by `path`. The returned channel
/// signals received frames.
pub fn open(
    path: watch::Receiver<PathState>,
    heartbeat: Duration,
    warnings: &Warnings,
) -> Result<(FrameWatch, mpsc::Receiver<Sender>)> {
    let last = Arc::new(AtomicU64::new(0));
    let (notify, frames) = mpsc::channel(2);

    let listener = Listener {
        path,
        heartbeat,
        last: Arc::clone(&last),
        notify,
        warnings: warnings.clone(),
    };
    let listener = crate::util::runtime::realtime_thread("frame-watch", move || listener.listen())?;

    let watch = FrameWatch {
        heartbeat,
        last,
        due: Time::default(),
        listener,
    };
    Ok((watch, frames))
}

struct Listener {
    path: watch::Receiver<PathState>,
    heartbeat: Duration,
    last: Arc<AtomicU64>,
    notify: mpsc::Sender<Sender>,
    warnings: Warnings,
}

impl Listener {
    fn listen(self) {
        while !self.notify.is_closed() {
            let quiet = clock::now().since(Time(self.last.load(Ordering::Relaxed)));
            if quiet < silence_threshold(self.heartbeat) {
                thread::park();
                continue;
            }

            let PathState { index, mac, .. } = self.path.borrow().clone();
            match self.await_frame(index, mac) {
                Ok(heard) => {
                    self.warnings.clear(&LINK_MONITOR_FAILED);
                    if heard {
                        let _ = self.notify.try_send(Sender::Machine);
                    }
                }
                Err(error) if is_interface_down(&error) => {}
                // A failure to listen must not be mistaken for a silent link.
                Err(error) => {
                    self.warnings.raise(KernelFault::FrameMonitorFailed {
                        error: error.to_string(),
                    });
                    let _ = self.notify.try_send(Sender::Machine);
                }
            }

            thread::sleep(self.heartbeat);
        }
    }

    /// Waits for a frame from another machine. Returns `false` if the interface changes or a report
    /// from another host arrives first.
    fn await_frame(&self, index: u32, mac: [u8; 6]) -> io::Result<bool> {
        let socket = PacketSocket::open_with_filter(
            index,
            libc::ETH_P_ALL as u16,
            &incoming_frame_filter(mac),
        )?;
        let started_at = clock::now().0;

        loop {
            let mut header = [0; 14];
            if socket.receive(&mut header, self.heartbeat)?.is_some() {
                if Sender::of(header) == Sender::Machine {
                    return Ok(true);
                }
                let _ = self.notify.try_send(Sender::SwitchPort);
            }

            let path = self.path.borrow().clone();
            let has_interface_changed =
                path.index != index || path.mac != mac || !socket.is_bound_to(index);
            let has_report_arrived = self.last.load(Ordering::Relaxed) > started_at;
            if has_interface_changed || has_report_arrived || self.notify.is_closed() {
                return Ok(false);
            }
        }
    }
}

/// Returns whether the error means that the interface was removed or is down. The packet path
/// reports those conditions.
fn is_interface_down(error: &io::Error) -> bool {
    [Errno::ENODEV, Errno::ENXIO, Errno::ENETDOWN]
        .iter()
        .any(|e| error.raw_os_error() == Some(*e as i32))
}

/// Builds a filter that captures the Ethernet header of each untagged incoming frame. It excludes
/// frames with this host's own source address, which a switch may send back.
fn incoming_frame_filter(mac: [u8; 6]) -> [Instruction; 10] {
    let [a, b, c, d, e, f] = mac;
    [
        // Reject outgoing frames.
        load_metadata(libc::SKF_AD_PKTTYPE),
        jump_if_equal(libc::PACKET_OUTGOING.into(), 7, 0),
        // Reject frames with a VLAN ID.
        load_metadata(libc::SKF_AD_VLAN_TAG),
        jump_if_any_bit(0x0fff, 5, 0),
        // Reject frames from this host's MAC address.
        load(Word, 6),
        jump_if_equal(u32::from_be_bytes([a, b, c, d]), 0, 2),
        load(Half, 10),
        jump_if_equal(u16::from_be_bytes([e, f]).into(), 1, 0),
        capture(14),
        reject(),
    ]
}
