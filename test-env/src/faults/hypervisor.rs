//! Pauses a host as a hypervisor pauses a virtual machine, except that the host's clocks keep
//! running.
//!
//! All of the host's frames pass through two threads, which can hold them back or drop them. The
//! host's kernel cannot be stopped, but it receives nothing during a pause, and nothing that it
//! sends gets out.

use std::io::Read;
use std::sync::{Arc, Weak};
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result};
use nix::libc;
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use socket2::Socket;

use crate::clients::numbered::{PRIORITY_ABOVE_AGENTS, set_realtime_priority};
use crate::faults::slow_link::open;
use crate::host::Host;
use crate::lab::Lab;
use crate::network::capture::Injector;

/// The system call in which an idle agent waits.
#[cfg(target_arch = "x86_64")]
const EPOLL_WAIT: libc::c_long = libc::SYS_epoll_wait;
#[cfg(not(target_arch = "x86_64"))]
const EPOLL_WAIT: libc::c_long = libc::SYS_epoll_pwait;
/// Time for a signal to take effect, and for the frames that the agent sent before it to pass the
/// link.
const STOP_TIME: Duration = Duration::from_millis(20);
/// How often an idle thread checks whether the link still exists.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The number of frames that wait for a paused host. Any further frames are dropped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Queue(pub usize);

impl Queue {
    /// Drops every frame.
    pub const NONE: Self = Self(0);
    /// Keeps every frame.
    pub const UNLIMITED: Self = Self(usize::MAX);
}

/// The link between one host and its switch port. It stops forwarding frames when it is dropped.
#[derive(Debug)]
pub struct Hypervisor {
    /// The direction from the host to the switch, and the opposite one.
    directions: [Arc<Direction>; 2],
    to_host: Injector,
    nic: String,
}

#[derive(Debug)]
struct Direction {
    output: Socket,
    /// The queue's limit and its frames, while the link is held.
    held: Mutex<Option<(Queue, Vec<Vec<u8>>)>>,
}

impl Hypervisor {
    /// Inserts the link. The host briefly loses its carrier, so do this before its agent starts.
    /// The switch port keeps its name.
    ///
    /// # Errors
    /// Returns an error if the host already has such a link.
    pub fn insert(lab: &Lab, host: &Host) -> Result<Self> {
        let (switch, port) = (lab.switch().netns(), host.port());
        let (nic, uplink) = (format!("{port}-nic"), format!("{port}-uplink"));
        switch.ip(&format!(
            "link set {port} down nomaster\nlink set {port} name {nic}\nlink set {nic} up\n\
             link add {port} type veth peer name {uplink}\nlink set {uplink} up\nlink set {port} master br0 up"
        ))?;
        if lab.config().more.contains("link: relay") {
            lab.switch().make_strict(lab.hosts())?;
        }
        let (host_side, switch_side) = switch.within(|| Ok((open(&nic)?, open(&uplink)?)))?;
        for socket in [&host_side, &switch_side] {
            socket.set_read_timeout(Some(EXIT_CHECK_INTERVAL))?;
        }
        let sockets = [
            (host_side.try_clone()?, switch_side.try_clone()?),
            (switch_side, host_side),
        ];
        let directions = sockets.map(|(input, output)| {
            let direction = Arc::new(Direction {
                output,
                held: Mutex::default(),
            });
            let weak = Arc::downgrade(&direction);
            thread::spawn(move || forward(&input, &weak));
            direction
        });
        Ok(Self {
            directions,
            to_host: Injector::open(switch, &nic)?,
            nic,
        })
    }

    /// Returns the interface in the switch's namespace that gives the host its carrier.
    #[must_use]
    pub fn nic(&self) -> &str {
        &self.nic
    }

    /// Stops the host's agent, whatever it is doing, and its link. Returns whether the agent was
    /// idle. If not, a report that it was just sending may arrive after the pause and cost a peer
    /// its lease, because its acknowledgements are outdated and it carries no promise.
    ///
    /// # Errors
    /// Returns an error if the host has no agent.
    pub fn pause(&self, host: &Host, queue: Queue) -> Result<bool> {
        let pid = host
            .agent_pid()
            .with_context(|| format!("{} has no agent", host.name()))?;
        host.signal_agent(Signal::SIGSTOP)?;
        thread::sleep(STOP_TIME);
        self.hold(queue);
        // The first word is the number of the system call in which the event loop's thread has
        // stopped.
        let state = fs::read_to_string(format!("/proc/{pid}/syscall"))?;
        Ok(state
            .split(' ')
            .next()
            .and_then(|number| number.parse().ok())
            == Some(EPOLL_WAIT))
    }

    /// Ends a pause. As in a real guest, the kernel handles the queued frames before the agent
    /// runs.
    ///
    /// # Errors
    /// Returns an error if the host has no agent.
    pub fn resume(&self, host: &Host) -> Result<()> {
        self.release();
        host.signal_agent(Signal::SIGCONT)
    }

    /// Stops forwarding frames in both directions. The host keeps its carrier.
    pub fn hold(&self, queue: Queue) {
        for direction in &self.directions {
            *direction.held.lock() = Some((queue, Vec::new()));
        }
    }

    /// Holds the link for a time, and releases it.
    pub fn hold_for(&self, queue: Queue, length: Duration) {
        self.hold(queue);
        thread::sleep(length);
        self.release();
    }

    /// Delivers the queued frames, and forwards frames again.
    pub fn release(&self) {
        for direction in &self.directions {
            // Keep the lock, so that no new frame overtakes the old ones.
            let mut held = direction.held.lock();
            held.take()
                .into_iter()
                .flat_map(|(_, frames)| frames)
                .for_each(|frame| direction.send(&frame));
        }
    }

    /// Sends a frame of the switch's own to the host, even while the link is held.
    ///
    /// # Errors
    /// Returns an error if the host's interface is down.
    pub fn send_to_host(&self, frame: &[u8]) -> Result<()> {
        self.to_host.send(frame)
    }
}

impl Direction {
    fn send(&self, frame: &[u8]) {
        // If the port is down, the frame is dropped.
        let _ = self.output.send(frame);
    }
}

fn forward(mut input: &Socket, direction: &Weak<Direction>) {
    set_realtime_priority(PRIORITY_ABOVE_AGENTS);
    let mut buffer = vec![0; 1 << 17];
    while let Some(direction) = direction.upgrade() {
        let Ok(length) = input.read(&mut buffer) else {
            continue;
        };
        let frame = &buffer[..length];
        match &mut *direction.held.lock() {
            None => direction.send(frame),
            Some((Queue(limit), frames)) if frames.len() < *limit => frames.push(frame.to_vec()),
            Some(_) => {}
        }
    }
}
