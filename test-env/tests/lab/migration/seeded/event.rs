//! Draws the everyday events of a pair.

use std::collections::BTreeSet;
use std::fmt;

use onemac_test_env::Rng;

use super::config::pick;

/// The number of events after both hosts have started.
const EVENTS: usize = 8;

#[derive(Clone, Copy, Debug)]
pub struct Event {
    /// The index of the host.
    pub host: usize,
    pub action: Action,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Action {
    /// The check with this index begins to fail. A reboot does not mend it.
    Fail(usize),
    Recover(usize),
    PowerCut,
    /// The host returns after a power cut, and starts its daemon.
    Boot,
    Stop,
    Start,
    Restart,
    /// The daemon reads its unchanged config again.
    Reload,
}

/// What the events so far have made of a host.
#[derive(Clone, Debug, Default)]
pub struct HostState {
    pub daemon: Daemon,
    pub failing_checks: BTreeSet<usize>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub enum Daemon {
    #[default]
    Stopped,
    Running,
    PoweredOff,
}

/// Draws the events. The hosts start one after the other, because without preemption a
/// simultaneous start is a race.
pub fn draw(rng: &mut Rng, checks: usize) -> Vec<Event> {
    let mut hosts: [HostState; 2] = Default::default();
    let mut events = Vec::new();

    let first = rng.below(2);
    for host in [first, 1 - first] {
        let action = Action::Start;
        hosts[host].apply(action);
        events.push(Event { host, action });
    }

    for _ in 0..EVENTS {
        let host = rng.below(2);
        let action = pick(rng, &hosts[host].possible_actions(checks));
        hosts[host].apply(action);
        events.push(Event { host, action });
    }
    events
}

impl HostState {
    pub fn apply(&mut self, action: Action) {
        match action {
            Action::Fail(check) => {
                self.failing_checks.insert(check);
            }
            Action::Recover(check) => {
                self.failing_checks.remove(&check);
            }
            Action::PowerCut => self.daemon = Daemon::PoweredOff,
            Action::Stop => self.daemon = Daemon::Stopped,
            Action::Boot | Action::Start => self.daemon = Daemon::Running,
            Action::Restart | Action::Reload => {}
        }
    }

    pub fn is_running(&self) -> bool {
        self.daemon == Daemon::Running
    }

    pub fn is_healthy(&self) -> bool {
        self.failing_checks.is_empty()
    }

    /// Returns what can happen next. An action that is listed several times is more likely.
    fn possible_actions(&self, checks: usize) -> Vec<Action> {
        use Action::{Boot, Fail, PowerCut, Recover, Reload, Restart, Start, Stop};

        let mut actions = match self.daemon {
            Daemon::PoweredOff => return vec![Boot],
            Daemon::Stopped => return vec![Start],
            Daemon::Running => vec![PowerCut, PowerCut, Stop, Restart, Reload],
        };
        for check in 0..checks {
            if self.failing_checks.contains(&check) {
                actions.extend([Recover(check); 5]);
            } else {
                actions.extend([Fail(check); 3]);
            }
        }
        actions
    }
}

impl fmt::Display for Event {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "h{} {:?}", self.host + 1, self.action)
    }
}
