//! The frame watch: whether frames of other machines arrive on the service device. A host that receives none must not serve.
//!
//! Reports of other hosts on that wire prove it. Only after a while without one does a thread open a tap and wait for any frame:
//! a tap costs time for each frame that passes. Counters of the device would not do: rtnetlink reads them under a lock that
//! others may hold for long, and they also count a host's own frames, which a switch sends back to the idle card of a bond.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use nix::errno::Errno;
use nix::libc;
use onemac_core::time::Time;
use socket2::SockFilter;
use tokio::sync::{mpsc, watch};

use super::PathState;
use super::packet::PacketSocket;
use super::packet_filter::{is, load, take};
use crate::observe::warnings::Warnings;
use crate::util::clock;
use crate::util::error::Result;

/// Key of the warning that the thread cannot receive frames.
const WARNING: &str = "frames";

pub struct FrameWatch {
    heartbeat: Duration,
    /// Time of the last frame of another machine, shared with the thread.
    last: Arc<AtomicU64>,
    /// Time from which on the next frame counts as news.
    due: Time,
    listener: Thread,
}

/// Silence after which the thread listens. Reports come once a heartbeat and may be a little late.
fn patience(heartbeat: Duration) -> Duration {
    heartbeat * 3 / 2
}

impl FrameWatch {
    /// Time of the last frame of another machine, if there was one.
    pub fn heard(&self) -> Option<Time> {
        Some(Time(self.last.load(Ordering::Relaxed))).filter(|at| *at > Time::default())
    }

    /// Lets the thread listen if no frame has arrived for a while. Call it once a heartbeat.
    pub fn look(&self, now: Time) {
        if now.since(Time(self.last.load(Ordering::Relaxed))) >= patience(self.heartbeat) {
            self.listener.unpark();
        }
    }

    /// Notes a frame of another host; returns whether it counts as news, as one a heartbeat does.
    pub fn is_news(&mut self, now: Time) -> bool {
        self.last.store(now.0, Ordering::Relaxed);
        if now < self.due {
            return false;
        }
        // On a fixed grid: a frame that comes a little early still counts.
        self.due = if now < self.due + self.heartbeat { self.due } else { now } + self.heartbeat;
        true
    }
}

/// Starts the thread that listens on the service device, which `path` names; the queue reports frames.
pub fn open(
    path: watch::Receiver<PathState>,
    heartbeat: Duration,
    warnings: &Warnings,
) -> Result<(FrameWatch, mpsc::Receiver<()>)> {
    let last = Arc::new(AtomicU64::new(0));
    let (tell, frames) = mpsc::channel(1);
    let listener = Listener { path, heartbeat, last: Arc::clone(&last), tell, warnings: warnings.clone() };
    let listener = crate::util::runtime::thread("frame-watch", move || listener.listen())?;
    Ok((FrameWatch { heartbeat, last, due: Time::default(), listener }, frames))
}

struct Listener {
    path: watch::Receiver<PathState>,
    heartbeat: Duration,
    last: Arc<AtomicU64>,
    tell: mpsc::Sender<()>,
    warnings: Warnings,
}

impl Listener {
    fn listen(self) {
        while !self.tell.is_closed() {
            let quiet = clock::now().since(Time(self.last.load(Ordering::Relaxed)));
            if quiet < patience(self.heartbeat) {
                thread::park();
                continue;
            }
            let PathState { index, mac, .. } = self.path.borrow().clone();
            match self.await_frame(index, mac) {
                Ok(heard) => {
                    self.warnings.clear(WARNING);
                    if heard {
                        let _ = self.tell.try_send(());
                    }
                }
                Err(error) if is_gone(&error) => {}
                // An agent that cannot listen must not conclude that the wire is silent.
                Err(error) => {
                    self.warnings.raise(
                        WARNING,
                        format!("cannot monitor incoming frames on the VIP interface: {error}"),
                        "make sure that the agent has CAP_NET_RAW and the host has free memory; until then it cannot \
                         detect a link that receives nothing",
                    );
                    let _ = self.tell.try_send(());
                }
            }
            thread::sleep(self.heartbeat);
        }
    }

    /// Waits for a frame of another machine, until the device changes or a report of another host arrives.
    fn await_frame(&self, index: u32, mac: [u8; 6]) -> io::Result<bool> {
        let socket = PacketSocket::open_for(index, libc::ETH_P_ALL as u16, &of_others(mac))?;
        let began = clock::now().0;
        loop {
            if socket.receive(&mut [0], self.heartbeat)?.is_some() {
                return Ok(true);
            }
            let PathState { index: now, mac: own, .. } = self.path.borrow().clone();
            let elsewhere = (now, own) != (index, mac) || !socket.is_on(index);
            if elsewhere || self.last.load(Ordering::Relaxed) > began || self.tell.is_closed() {
                return Ok(false);
            }
        }
    }
}

/// Whether the device has gone or is down, which the packet path reports.
fn is_gone(error: &io::Error) -> bool {
    [Errno::ENODEV, Errno::ENXIO, Errno::ENETDOWN].iter().any(|e| error.raw_os_error() == Some(*e as i32))
}

/// Filter that takes one byte of each untagged incoming frame, except those with this host's own source address: a switch may
/// send them back.
fn of_others(mac: [u8; 6]) -> [SockFilter; 10] {
    let [a, b, c, d, e, f] = mac;
    [
        load(4, (libc::SKF_AD_OFF + libc::SKF_AD_PKTTYPE) as u32),
        is(libc::PACKET_OUTGOING.into(), 7, 0),
        load(4, (libc::SKF_AD_OFF + libc::SKF_AD_VLAN_TAG) as u32),
        SockFilter::new((libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K) as u16, 5, 0, 0x0fff),
        load(4, 6),
        is(u32::from_be_bytes([a, b, c, d]), 0, 2),
        load(2, 10),
        is(u16::from_be_bytes([e, f]).into(), 1, 0),
        take(1),
        take(0),
    ]
}
