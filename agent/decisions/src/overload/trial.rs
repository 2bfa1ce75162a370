//! Finds out whether the other hosts need a busy one.
//!
//! A server that is broken or very slow looks just like one that has too many clients, and the
//! peers do not know how much room they have. So a host that alone is in trouble leaves on trial.
//! If that overloads a peer, it returns, and waits longer before each further trial.
//!
//! A host leaves by becoming unhealthy, with a reason that starts with `overloaded:`. It must have
//! been overloaded for several seconds, its last `fall` checks must have timed out, and its peers
//! must be calm in all services that `follows` links. If the peers cope, the host returns when its
//! check passes and its hold-down ends. With fixed shares, `fall` timeouts then take it out again.
//! A later surge also ends the trial, provided that the server still passes the check or the retry.

use std::time::Duration;

use onemac_core::time::Time;

use super::hosts::Peers;

/// The wait after the first trial that has failed. It doubles with each further one.
pub const FIRST_TRIAL_WAIT: Duration = Duration::from_mins(1);
const MAX_WAIT: Duration = Duration::from_hours(1);

/// The wait is longer by this factor for a host with a heavy client, which would most likely
/// overload its next host again.
const HEAVY_CLIENT_WAIT_FACTOR: u32 = 5;

/// For this long after the host has left, any trouble of a peer is put down to that.
const OBSERVATION: Duration = Duration::from_mins(1);

/// Earlier trials are forgotten once the server has kept up for this long.
const RECOVERY: Duration = Duration::from_mins(5);

/// The trials of one service on this host.
#[derive(Debug, Default)]
pub(super) struct Trials {
    /// When the host last left, unless the peers have needed it since.
    left_at: Option<Time>,
    failed_at: Time,
    wait: Duration,
    last_trouble_at: Time,
}

impl Trials {
    /// Returns whether the peers have coped without this host so far.
    pub(super) fn is_dispensable(&self) -> bool {
        self.left_at.is_some()
    }

    pub(super) fn is_due(&self, now: Time, has_heavy_client: bool) -> bool {
        let wait = if has_heavy_client {
            MAX_WAIT.min(self.wait * HEAVY_CLIENT_WAIT_FACTOR)
        } else {
            self.wait
        };
        now.since(self.failed_at) >= wait
    }

    pub(super) fn begin(&mut self, now: Time) {
        self.left_at = Some(now);
        self.last_trouble_at = now;
    }

    /// Ends the trial if the peers do not cope, and returns whether it has done so.
    pub(super) fn end_if_failed(&mut self, now: Time, peers: Peers) -> bool {
        let Some(left_at) = self.left_at else {
            return false;
        };
        let has_failed = match peers {
            Peers::Calm | Peers::Uncertain => false,
            Peers::Troubled => now.since(left_at) < OBSERVATION,
            Peers::Strained => true,
        };

        if has_failed {
            self.left_at = None;
            self.failed_at = now;
            self.wait = (self.wait * 2).clamp(FIRST_TRIAL_WAIT, MAX_WAIT);
        }
        has_failed
    }

    /// Records whether this host is unhealthy or overloaded.
    pub(super) fn record_own_state(&mut self, now: Time, is_in_trouble: bool) {
        if is_in_trouble {
            self.last_trouble_at = now;
        } else if now.since(self.last_trouble_at) >= RECOVERY {
            *self = Trials::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_doubles_up_to_an_hour_until_the_server_recovers() {
        let mut trials = Trials::default();
        let mut now = Time::default();
        for minutes in [1, 2, 4, 8, 16, 32, 60, 60] {
            trials.begin(now);
            assert!(trials.end_if_failed(now, Peers::Troubled));

            let wait = Duration::from_mins(minutes);
            assert!(!trials.is_due(now + (wait - Duration::from_secs(1)), false));
            now = now + wait;
            assert!(trials.is_due(now, false));
        }

        trials.begin(now);
        trials.end_if_failed(now, Peers::Troubled);
        trials.record_own_state(now + RECOVERY, false);
        assert!(trials.is_due(now + RECOVERY, false));
    }
}
