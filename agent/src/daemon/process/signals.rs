//! Handles signals sent to the agent by an operator or a supervisor.

use std::time::Duration;

use futures_util::FutureExt;
use onemac_core::time::Time;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::util::error::Result;

/// Two termination signals within this time count as one, because the same signal often arrives
/// twice, from the supervisor and through the process group.
const SAME_SIGNAL: Duration = Duration::from_millis(500);

/// The signals that the agent handles.
pub struct Signals {
    /// SIGTERM, which makes the agent leave the cluster gracefully.
    pub terminate: Signal,
    /// SIGINT, which requests a restart under systemd, and is the same as SIGTERM elsewhere.
    pub interrupt: Signal,
    /// SIGHUP, which makes the agent reload the configuration.
    pub hangup: Signal,
}

impl Signals {
    /// Installs the signal handlers.
    pub fn open() -> Result<Self> {
        Ok(Signals {
            terminate: watch(SignalKind::terminate())?,
            interrupt: watch(SignalKind::interrupt())?,
            hangup: watch(SignalKind::hangup())?,
        })
    }
}

fn watch(kind: SignalKind) -> Result<Signal> {
    signal(kind).map_err(cannot!("watch for signals"))
}

/// Tells an agent that is leaving the cluster that systemd will start it again. The unit's
/// `RestartKillSignal` is SIGINT.
#[derive(Default)]
pub struct RestartWatch {
    interrupts: Option<Signal>,
    is_restart: bool,
}

impl RestartWatch {
    pub fn open() -> Result<Self> {
        if std::env::var_os("NOTIFY_SOCKET").is_none() {
            return Ok(RestartWatch::default());
        }
        Ok(RestartWatch {
            interrupts: Some(watch(SignalKind::interrupt())?),
            is_restart: false,
        })
    }

    pub fn is_restart(&mut self) -> bool {
        if let Some(interrupts) = &mut self.interrupts {
            // The runtime would hide the signal from a task that has been busy.
            let received = tokio::task::unconstrained(interrupts.recv()).now_or_never();
            self.is_restart |= received.is_some();
        }
        self.is_restart
    }
}

/// How to interpret a termination signal.
#[derive(Debug, PartialEq, Eq)]
pub enum TerminationSignal {
    /// The first signal, which starts a graceful shutdown.
    First,
    /// A duplicate of the first signal.
    Duplicate,
    /// A second signal, which makes the agent exit without waiting any longer.
    Second,
}

/// Remembers when the signal that started the shutdown arrived.
#[derive(Default)]
pub struct TerminationTracker(Option<Time>);

impl TerminationTracker {
    /// Records a termination signal. `is_leaving` is false if the operator has cancelled the
    /// shutdown since the previous signal.
    pub fn record(&mut self, now: Time, is_leaving: bool) -> TerminationSignal {
        if !is_leaving {
            self.0 = None;
        }

        match self.0 {
            Some(at) if now.since(at) < SAME_SIGNAL => TerminationSignal::Duplicate,
            Some(_) => TerminationSignal::Second,
            None => {
                self.0 = Some(now);
                TerminationSignal::First
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_signal_counts_only_after_delay_while_leaving() {
        let mut ends = TerminationTracker::default();
        let mut at = |ms, leaves| ends.record(Time::from_millis(ms), leaves);
        assert_eq!(
            [at(1000, true), at(1499, true), at(1500, true)],
            [
                TerminationSignal::First,
                TerminationSignal::Duplicate,
                TerminationSignal::Second
            ]
        );
        assert_eq!(
            [at(9000, false), at(9001, true)],
            [TerminationSignal::First, TerminationSignal::Duplicate],
            "after `resume`"
        );
    }
}
