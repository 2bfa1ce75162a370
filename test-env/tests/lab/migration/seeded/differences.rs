//! The differences between keepalived and an imported pair that this lab meets.
//!
//! These are not compared at all:
//!
//! - The fourth argument of `notify`. All hosts share one config, so each passes the priority of the
//!   preferred node.
//! - How long a recovered host takes to get the clients back from a healthy one. onemac holds a
//!   flapping check down, but the clients are served meanwhile.
//! - A master that loses its lease or its link while the backup is down. The backup may have started
//!   and taken over meanwhile, so the master listens for two leases, as after a start.

use std::time::Duration;

use super::config::{Config, MASTER_DOWN, Pace};
use super::event::{Action, Event, HostState};
use super::scripts::Run;

/// How long a starting agent makes sure that no other machine has the VIP.
const CONFLICT_PROBE: Duration = Duration::from_millis(1200);
/// The `timeout` that the import gives to each `stopped` hook.
const STOP_HOOK_TIMEOUT: Duration = Duration::from_secs(1);

/// An event, and what can make the programs differ after it.
pub struct Situation<'a> {
    pub config: &'a Config,
    pub event: Event,
    /// The hosts after the event.
    pub hosts: [HostState; 2],
    /// The host that answered before the event.
    pub last_answer: Option<usize>,
}

impl Situation<'_> {
    /// Returns whether the event is played as `onemac restart`, instead of a stop and a start.
    ///
    /// That command keeps the clients where they are, whereas a restart of keepalived's master is a
    /// failover. Without preemption, the pairs would differ from then on.
    pub fn restarts_in_place(&self) -> bool {
        let is_active = self.last_answer == Some(self.event.host);
        self.event.action == Action::Restart && (self.config.preempts() || !is_active)
    }

    /// Returns how much longer than under keepalived the clients may wait.
    pub fn extra_wait(&self) -> Duration {
        let peer = &self.hosts[1 - self.event.host];

        // An agent that starts alone listens for two leases, so that the lease of a peer that it
        // cannot hear yet has expired. keepalived listens for about one.
        if self.starts_agent(self.event.host) && !peer.is_running() {
            return MASTER_DOWN + CONFLICT_PROBE;
        }

        // The successor of a stopping host gets the clients at once, but its `active` hooks wait
        // for that host's `stopped` hooks to end or time out. keepalived waits for no script.
        let stops = matches!(self.event.action, Action::Stop | Action::Restart);
        if stops && !self.restarts_in_place() && self.last_answer == Some(self.event.host) {
            let lasting = self.config.notifiers.iter().filter(|notifier| {
                matches!(notifier.keyword, "notify_stop" | "notify") && notifier.pace != Pace::Quick
            });
            return lasting.map(|_| STOP_HOOK_TIMEOUT).sum();
        }

        Duration::ZERO
    }

    /// Returns whether a host shows the VIP on the right interfaces, given those under keepalived.
    pub fn are_interfaces_right(
        &self,
        host: usize,
        keepalived: &[String],
        onemac: &[String],
    ) -> bool {
        // A pair without a check keeps `vips`, so that its connections survive a drain.
        if self.config.checks.is_empty() && self.hosts[host].is_running() {
            return onemac == ["onemac0"];
        }

        onemac == keepalived
    }

    /// Returns whether a host has run the right scripts, given those that it ran under keepalived.
    pub fn are_runs_right(&self, host: usize, keepalived: &[Run], onemac: &[Run]) -> bool {
        // No role changes, so there is nothing to tell the scripts.
        if self.restarts_in_place() {
            return onemac.is_empty();
        }

        // An agent is a standby until its check has a result, whereas keepalived waits for that
        // result before it runs any script.
        if self.starts_agent(host) && self.has_fault(host) {
            return without_backup(onemac) == keepalived;
        }

        // A stopping host that has no successor serves until its lease expires. An agent that starts
        // meanwhile continues to serve, and so is never a standby.
        let has_successor = self.hosts[1 - host].is_running() && !self.has_fault(1 - host);
        if self.starts_agent(host) && self.event.action == Action::Restart && !has_successor {
            return onemac == keepalived || onemac == without_backup(keepalived);
        }

        onemac == keepalived
    }

    fn starts_agent(&self, host: usize) -> bool {
        let starts = match self.event.action {
            Action::Boot | Action::Start => true,
            Action::Restart => !self.restarts_in_place(),
            _ => false,
        };
        starts && self.event.host == host
    }

    /// Returns whether keepalived is in the state `FAULT`.
    fn has_fault(&self, host: usize) -> bool {
        !self.hosts[host].is_healthy() && !self.config.has_weight()
    }
}

fn without_backup(runs: &[Run]) -> Vec<Run> {
    let others = runs.iter().filter(|run| run.state != "BACKUP");
    others.cloned().collect()
}
