//! The rule for `slow_start`: a host that comes into service raises its percentage in equal steps.
//!
//! A host publishes the first percentage while it is still out of service, so there is no view in
//! which it has its full share too early.
//!
//! A reload or a restart of the agent starts no ramp, and continues one that is under way. Stopping
//! the agent and starting it again does start one, and so does a crash that outlasts the lease.

use std::time::Duration;

use onemac_core::time::Time;

/// The percentage with which a host comes into service.
pub const FIRST_PERCENT: u8 = 10;
const STEP_PERCENT: u8 = 10;
const STEPS: u32 = ((100 - FIRST_PERCENT) / STEP_PERCENT) as u32;

/// The longest interval between steps while the other hosts are overloaded and this one is not.
const HURRIED_STEP: Duration = Duration::from_secs(2);
/// How long the first host in service waits for others, so that they count as starting together.
const COLD_START_WAIT: Duration = Duration::from_secs(5);
/// How long a restarted agent may take to get back into service without a slow start.
const RESTART_WAIT: Duration = Duration::from_secs(30);

/// What a ramp depends on, for one service.
#[derive(Clone, Copy, Debug, Default)]
pub struct Situation {
    pub is_in_service: bool,
    /// Whether another host is in service and past its first percentage.
    pub has_warm_peer: bool,
    /// Whether another host is joining, or does not pass its check yet.
    pub has_starting_peer: bool,
    /// Whether all warm peers are overloaded, and this host is not.
    pub is_needed: bool,
}

/// The progress of a slow start.
#[derive(Debug)]
pub struct Ramp {
    percent: u8,
    phase: Phase,
}

#[derive(Clone, Copy, Debug)]
enum Phase {
    OutOfService,
    /// The agent is rejoining, but the server has kept running.
    Restarting {
        until: Time,
    },
    /// No host was in service before this one. Hosts that start together have nobody to leave
    /// clients with, so they go to their full weights together, which moves no slice.
    ColdStart {
        until: Time,
    },
    InService {
        stepped_at: Time,
    },
}

impl Ramp {
    /// Creates the ramp of a host that is in service with this percentage.
    pub fn new(now: Time, percent: u8) -> Self {
        Ramp {
            percent: percent.clamp(FIRST_PERCENT, 100),
            phase: Phase::InService { stepped_at: now },
        }
    }

    /// Creates the ramp of a host that is about to come back with this percentage.
    pub fn after_restart(now: Time, percent: u8) -> Self {
        let until = now + RESTART_WAIT;
        Ramp {
            phase: Phase::Restarting { until },
            ..Ramp::new(now, percent)
        }
    }

    pub fn percent(&self) -> u8 {
        self.percent
    }

    /// Advances a ramp that takes `duration`. `may_step` is asked only when a step is due.
    /// Going out of service resets the ramp, except briefly after a restart of the agent. If no
    /// peer is warm, there is no host to leave the clients with, so the ramp jumps to 100 % after
    /// waiting for the hosts that are starting too.
    pub fn update(
        &mut self,
        now: Time,
        duration: Duration,
        situation: Situation,
        may_step: impl Fn() -> bool,
    ) {
        if !situation.is_in_service {
            if !matches!(self.phase, Phase::Restarting { until } if now < until) {
                self.percent = FIRST_PERCENT;
                self.phase = Phase::OutOfService;
            }
            return;
        }

        match self.phase {
            Phase::OutOfService if !situation.has_warm_peer => {
                let until = now + COLD_START_WAIT.min(duration);
                self.phase = Phase::ColdStart { until };
            }
            Phase::OutOfService | Phase::Restarting { .. } => {
                self.phase = Phase::InService { stepped_at: now };
            }
            Phase::ColdStart { until } => {
                // Follow the first host at once, before the hosts can agree on unequal shares.
                let has_waited = now >= until || !situation.has_starting_peer;
                if situation.has_warm_peer || (has_waited && may_step()) {
                    *self = Ramp::new(now, 100);
                }
            }
            Phase::InService { stepped_at } => {
                let interval = step_interval(duration, situation);
                let due = stepped_at + interval;
                if self.percent < 100 && now >= due && may_step() {
                    // Small delays must not add up, and a long one must not cause a burst of steps.
                    let stepped_at = if now < due + interval { due } else { now };
                    *self = Ramp::new(stepped_at, self.percent + STEP_PERCENT);
                }
            }
        }
    }
}

fn step_interval(duration: Duration, situation: Situation) -> Duration {
    let interval = duration / STEPS;
    if situation.is_needed {
        interval.min(HURRIED_STEP)
    } else {
        interval
    }
}

#[cfg(test)]
mod tests {
    use std::ops::RangeInclusive;

    use super::*;

    const DURATION: Duration = Duration::from_secs(90);
    const BESIDE_WARM_PEER: Situation = Situation {
        is_in_service: true,
        has_warm_peer: true,
        has_starting_peer: false,
        is_needed: false,
    };

    /// Updates the ramp in each of these seconds, and returns its final percentage.
    fn run(ramp: &mut Ramp, seconds: RangeInclusive<u64>, situation: Situation) -> u8 {
        for second in seconds {
            ramp.update(
                Time::from_millis(second * 1000),
                DURATION,
                situation,
                || true,
            );
        }
        ramp.percent()
    }

    fn out_of_service() -> Ramp {
        let mut ramp = Ramp::new(Time(0), 100);
        run(&mut ramp, 0..=0, Situation::default());
        ramp
    }

    #[test]
    fn reaches_the_full_weight_after_the_duration() {
        let mut ramp = out_of_service();
        assert_eq!(run(&mut ramp, 0..=9, BESIDE_WARM_PEER), 10);
        assert_eq!(run(&mut ramp, 10..=89, BESIDE_WARM_PEER), 90);
        assert_eq!(run(&mut ramp, 90..=90, BESIDE_WARM_PEER), 100);
    }

    #[test]
    fn waits_for_the_handover_and_skips_no_step() {
        let mut ramp = out_of_service();
        run(&mut ramp, 0..=0, BESIDE_WARM_PEER);

        ramp.update(
            Time::from_millis(60_000),
            DURATION,
            BESIDE_WARM_PEER,
            || false,
        );
        assert_eq!(ramp.percent(), 10);
        assert_eq!(run(&mut ramp, 61..=65, BESIDE_WARM_PEER), 20);
    }

    #[test]
    fn hurries_while_the_other_hosts_are_overloaded() {
        let needed = Situation {
            is_needed: true,
            ..BESIDE_WARM_PEER
        };
        assert_eq!(run(&mut out_of_service(), 0..=18, needed), 100);
    }

    #[test]
    fn first_host_waits_briefly_for_the_others() {
        let first = Situation {
            has_warm_peer: false,
            has_starting_peer: true,
            ..BESIDE_WARM_PEER
        };
        let mut ramp = out_of_service();
        assert_eq!(run(&mut ramp, 0..=4, first), 10);
        assert_eq!(run(&mut ramp, 5..=5, first), 100);
    }

    #[test]
    fn restart_keeps_the_percentage_unless_the_host_stays_out() {
        for (back_at, expected) in [(5, 100), (40, 10)] {
            let mut ramp = Ramp::after_restart(Time(0), 100);
            run(&mut ramp, 0..=back_at, Situation::default());
            assert_eq!(
                run(&mut ramp, back_at..=back_at, BESIDE_WARM_PEER),
                expected
            );
        }
    }
}
