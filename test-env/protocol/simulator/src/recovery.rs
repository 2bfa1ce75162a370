//! The time limits that apply once all faults have healed.
//!
//! [`Config::recovery_bound`] runs from the end of the waits that are deliberate: hold-downs, and
//! reduced shares that return in steps. Each of those has a limit of its own.

use std::time::Duration;

use crate::clock::SimTime;
use crate::config::{Config, on_slowest_clock};
use crate::name::name;
use crate::world::{CHECK_INTERVAL, World, max_hold_down};

/// A slow start goes from 10 % to 100 % in steps of ten.
const SLOW_START_STEPS: u64 = 9;
/// `balance: load` skips one sample after a step, and needs five more for the next.
const SAMPLES_PER_RISE: u64 = 6;
/// How often an agent decides about its shares.
const DECISION_INTERVAL: Duration = Duration::from_millis(100);
/// How long the old owner keeps relaying a slice. No share changes until that has ended.
const RELAY_TAIL: Duration = Duration::from_millis(100);

pub(crate) struct Recovery {
    /// When the faults healed, or the last deliberate wait ended.
    pub bound_from: SimTime,
    /// When all hold-downs must have ended.
    pub hold_downs_end_at: SimTime,
    /// When all shares must be full, if any has been reduced since the last hold-down.
    pub shares_due_at: Option<SimTime>,
    /// Whether a limit has been exceeded, so that only a permanent outage is left to find.
    pub is_overdue: bool,
}

impl Recovery {
    pub fn new(world: &World) -> Self {
        Recovery {
            bound_from: world.now,
            hold_downs_end_at: world.now + max_hold_down(),
            shares_due_at: None,
            is_overdue: false,
        }
    }

    /// Returns when the cluster must have converged.
    pub fn deadline(&self, config: &Config) -> SimTime {
        if self.is_overdue {
            self.hold_downs_end_at + max_hold_down()
        } else {
            self.bound_from + config.recovery_bound()
        }
    }

    pub fn waits_for_hold_down(&self, world: &World) -> bool {
        let mut hosts = 0..world.hosts.len();
        world.now < self.hold_downs_end_at && hosts.any(|host| world.is_held_down(host))
    }

    pub fn waits_for_shares(&self, world: &World) -> bool {
        let mut hosts = 0..world.hosts.len();
        !self.is_overdue && hosts.any(|host| world.has_reduced_share(host))
    }
}

/// Returns the time within which all shares must be full again. The hosts first have to agree, and
/// then every step is followed by a handover.
pub(crate) fn share_bound(world: &World) -> SimTime {
    let config = &world.config;
    let step = on_slowest_clock(DECISION_INTERVAL + config.timing.heartbeat * 2 + RELAY_TAIL);

    let ramp = on_slowest_clock(config.shares.slow_start().unwrap_or_default());
    let slow_start = ramp + SLOW_START_STEPS * step;
    let balance = rises_from(lowest_balance(world)) * (SAMPLES_PER_RISE * CHECK_INTERVAL + step);

    config.recovery_bound() + slow_start + balance
}

/// Returns the lowest percentage that `balance: load` has given any host.
fn lowest_balance(world: &World) -> u8 {
    let mut lowest = 100;
    for (host, machine) in world.hosts.iter().enumerate() {
        let Some(agent) = &machine.node else { continue };
        for service in world.cluster.service_names() {
            lowest = lowest.min(agent.load_of(&name(host), service).share.balance);
        }
    }
    lowest
}

/// Returns the number of steps to 100 %. Each adds a tenth, and at least two points.
fn rises_from(mut percent: u8) -> u64 {
    let mut rises = 0;
    while percent < 100 {
        percent += (percent / 10).max(2);
        rises += 1;
    }
    rises
}
