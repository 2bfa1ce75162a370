//! Signals from an operator or a supervisor to an agent.

use std::time::Duration;

use onemac_core::time::Time;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::clock;
use crate::failure::Result;

/// Time within which two signals to end count as one: a supervisor and a process group often send the same signal twice.
const SAME_SIGNAL: Duration = Duration::from_millis(500);

/// Signals that an agent acts on.
pub struct Signals {
    /// SIGTERM and SIGINT, on which the agent leaves the cluster in order.
    pub end: End,
    /// SIGHUP, on which the agent reads the definition again.
    pub hangup: Signal,
}

/// Signals that end an agent.
pub struct End {
    terminate: Signal,
    interrupt: Signal,
    /// Time of the signal on which the host began to leave.
    first: Option<Time>,
}

impl Signals {
    /// Catches the signals from now on.
    pub fn open() -> Result<Self> {
        let open = |kind| signal(kind).map_err(cannot!("watch for signals"));
        let end = End {
            terminate: open(SignalKind::terminate())?,
            interrupt: open(SignalKind::interrupt())?,
            first: None,
        };
        Ok(Signals { end, hangup: open(SignalKind::hangup())? })
    }
}

impl End {
    /// Waits for one of the signals; returns whether it is a second one. `leaves` is false if the operator has asked this host to stay
    /// in between.
    pub async fn received(&mut self, leaves: bool) -> bool {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => {},
                _ = self.interrupt.recv() => {},
            }
            match self.first.filter(|_| leaves) {
                Some(at) if clock::now().since(at) < SAME_SIGNAL => {}
                Some(_) => return true,
                None => {
                    self.first = Some(clock::now());
                    return false;
                }
            }
        }
    }
}
