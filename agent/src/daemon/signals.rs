//! Signals from an operator or a supervisor to an agent.

use std::time::Duration;

use onemac_core::time::Time;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::util::error::Result;

/// Time within which two signals to end count as one: a supervisor and a process group often send the same signal twice.
const SAME_SIGNAL: Duration = Duration::from_millis(500);

/// Signals that an agent acts on.
pub struct Signals {
    /// SIGTERM and SIGINT, on which the agent leaves the cluster in order.
    pub terminate: Signal,
    pub interrupt: Signal,
    /// SIGHUP, on which the agent reads the definition again.
    pub hangup: Signal,
}

impl Signals {
    /// Catches the signals from now on.
    pub fn open() -> Result<Self> {
        let open = |kind| signal(kind).map_err(cannot!("watch for signals"));
        Ok(Signals {
            terminate: open(SignalKind::terminate())?,
            interrupt: open(SignalKind::interrupt())?,
            hangup: open(SignalKind::hangup())?,
        })
    }
}

/// Meaning of a signal to end.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// The host begins to leave.
    First,
    /// The first signal, sent twice.
    Same,
    /// The agent ends at once.
    Second,
}

/// Time of the signal on which the host began to leave.
#[derive(Default)]
pub struct Ends(Option<Time>);

impl Ends {
    /// Notes a signal to end. `leaves` is false if the operator has asked this host to stay since the last one.
    pub fn note(&mut self, now: Time, leaves: bool) -> End {
        match self.0.filter(|_| leaves) {
            Some(at) if now.since(at) < SAME_SIGNAL => End::Same,
            Some(_) => End::Second,
            None => {
                self.0 = Some(now);
                End::First
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_later_signal_to_a_leaving_host_is_a_second_one() {
        let mut ends = Ends::default();
        let mut at = |ms, leaves| ends.note(Time::from_millis(ms), leaves);
        assert_eq!([at(1000, true), at(1499, true), at(1500, true)], [End::First, End::Same, End::Second]);
        assert_eq!([at(9000, false), at(9001, true)], [End::First, End::Same], "after `resume`");
    }
}
